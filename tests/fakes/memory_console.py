"""The console of a cluster whose etcd is in memory, and whose nodes say what a test wants."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Iterable
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from typing import Any, cast

import trio

from console.changes import Desk
from console.jobs import Jobs
from console.logins import Logins
from console.outlook import Outlook
from console.uploads import Uploads
from console.web import Web
from fakes.browser import Browser
from fakes.memory_etcd import FakeEtcd
from fakes.snapshot_taker import KEYS, put
from fakes.waiting import DEADLINE_S
from sheepfs.admin.base.session import Answers, Session
from sheepfs.admin.platforms.console_users import UserBook, create_user
from sheepfs.admin.transfer.access import Access
from sheepfs.core.clustermap import ClusterMap, Node, NodeState, PlacementGroup
from sheepfs.core.records import ClusterConfig
from sheepfs.core.wire import Op
from sheepfs.metadata.catalog import Catalog
from sheepfs.metadata.etcd import Etcd

CLUSTER = "ab" * 16
PASSWORD = "correct horse"
MIB = 1 << 20
IDLE: dict[str, dict[str, Any]] = {kind: {} for kind in ("read", "write", "flush")}


MAP = ClusterMap(
    7,
    CLUSTER,
    {n: Node(n, NodeState.ACTIVE, f"10.0.0.{n}:7000", n, f"zone{n}", 1.0) for n in (1, 2, 3)},
    {3: (PlacementGroup(7, (1, 2, 3), ()),) * 4},
)


def status(node: int, **fields: Any) -> dict[str, Any]:
    """Return what a node says that has nothing to tell."""
    space = {"total": 1000 * MIB, "free": 600 * MIB, "used": 400 * MIB, "objects": 1234}
    scrub = {
        "enabled": True, "passes": {"deep": {"running": False, "progress": 0.0}},
        "checked_bytes": 5 * MIB, "found": 3, "repaired": 2, "unrepairable": 0,
    }  # fmt: skip
    return {
        "host": f"host{node}",
        "incarnation": node,
        **space,
        "corrupt_blocks": 0,
        "repaired_blocks": 0,
        "scrub": scrub,
        **fields,
    }


class ToldSession(Session):
    """A session whose nodes say `statuses`; those without one do not answer."""

    statuses_told: dict[int, dict[str, Any]]

    async def refuse_restored(self, **_):
        """The nodes have seen nothing that etcd lacks."""

    async def ask(
        self, nodes: Iterable[Node], op: Op, question: dict[str, Any] | None = None
    ) -> Answers:
        """See Session."""
        told = type(self).statuses_told
        if op is Op.TRAFFIC:
            now = trio.current_time()
            return {
                node.id: {"node": node.id, "incarnation": 1, "at": now, "mounts": [], **IDLE}
                for node in nodes
                if node.id in told
            }
        return {node.id: told.get(node.id, "refused") for node in nodes}


class MemoryConsole:
    """A console, and what is behind it.

    Attributes:
        statuses: what nodes say, by number.
    """

    def __init__(self, session: Session, web: Web, outlook: Outlook, jobs: Jobs) -> None:
        self.jobs = jobs
        self.session = session
        self.catalog = session.catalog
        self.etcd = cast("FakeEtcd", session.store)
        self.outlook = outlook
        self.app = web.application()
        self.statuses = ToldSession.statuses_told

    def browser(self, address: str = "10.0.0.9") -> Browser:
        """Return somebody who is not logged in."""
        return Browser(self.app, address)

    async def refreshed(self) -> None:
        """Wait until the views have all that a test has changed behind the console."""
        see = self.outlook
        see.changed()
        for view in (see.state, see.disks, see.last_backups, see.backups, see.hosts):
            view.changed()  # Again, because the later views are made from the earlier ones.
            with trio.fail_after(DEADLINE_S):
                while not view.is_current:
                    await view.get()
                    await trio.lowlevel.checkpoint()

    async def user(self, *, is_read_only: bool = False) -> Browser:
        """Return a user who is logged in and looks at the overview."""
        name = "wall" if is_read_only else "alice"
        browser = self.browser()
        assert (await browser.log_in(name, PASSWORD)).status == 200
        return browser


def no_cluster() -> AbstractAsyncContextManager[Any]:
    """Stand in for a connection that the changes of a test do not need."""
    raise AssertionError("nothing here needs a mount")


@asynccontextmanager
async def memory_console(
    *,
    is_secure: bool = False,
    connect: Callable[[], AbstractAsyncContextManager[Access]] = no_cluster,
) -> AsyncIterator[MemoryConsole]:
    """Run a console; `alice` may do everything, `wall` may look.

    Args:
        connect: connects for disks that are sent here, or fetched.
    """
    etcd = FakeEtcd()
    await put(etcd, KEYS.config, ClusterConfig(CLUSTER).encode())
    await put(etcd, KEYS.map, MAP.encoded)
    catalog = Catalog(etcd, KEYS)
    for name, is_read_only in (("alice", False), ("wall", True)):
        await create_user(catalog, name, is_read_only=is_read_only, password=PASSWORD)
    ToldSession.statuses_told = {n: status(n) for n in MAP.nodes}
    session = ToldSession(cast("Etcd", etcd), KEYS, catalog, ClusterConfig(CLUSTER))
    users, outlook = UserBook(catalog), Outlook(session, "test", no_cluster)
    desk, jobs = Desk(session, no_cluster, connect), Jobs(outlook.changed)
    web = Web(outlook, desk, Logins(users), jobs, Uploads(connect), is_secure=is_secure)
    async with trio.open_nursery() as nursery:
        await nursery.start(users.run)
        await nursery.start(jobs.run)
        nursery.start_soon(outlook.run)
        yield MemoryConsole(session, web, outlook, jobs)
        nursery.cancel_scope.cancel()
