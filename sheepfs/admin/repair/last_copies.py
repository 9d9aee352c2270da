"""Before the copies of nodes are given up: verifying the data that is left without redundancy.

The cluster map says where copies should be. Only a read shows that they are there and good.

Always holds:
- `verify` returns only if all that is exposed by the newest map has been read and found good.
- A group in which something was found bad counts as exposed from then on. A rebuild copies damage
  too, so the redundancy that it brings proves nothing.
- Each finished group is noted in etcd, so that a later command resumes. The note expires.
- What cannot be read or repaired within PATIENCE_S is a refusal, whatever the reason.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Collection
from functools import partial
from math import inf

import trio

from sheepfs.admin.base.session import Session
from sheepfs.admin.nodes.exposure import Exposure, Part, exposure, present_holder
from sheepfs.admin.nodes.shard_gaps import ShardGaps
from sheepfs.admin.repair.copy_proof import Checked, CopyProver, UnprovenError, open_prover
from sheepfs.admin.repair.files import all_files
from sheepfs.core.clustermap import ClusterMap, NodeState
from sheepfs.core.errors import RetryableError, SheepError, TerminalError, UnreachableError
from sheepfs.core.kv import Put, Transaction
from sheepfs.runtime.feedback import note, steps
from sheepfs.runtime.tasks import gather, plain_errors

COUNTS_FOR_S = 3 * 86_400
"""How long a group that was verified need not be read again."""
LEASE_SHARED_S = 3600.0
"""The notes of so long a time share one lease."""
PATIENCE_S = 40.0
"""How long a problem may last while nothing else is verified. A node's own repair takes less."""
ROUND_S = 600.0
"""How often the map is read again. A node that returns, or a rebuild, may end an exposure."""
RETRY_S = 1.0
NOTE_EVERY_S = 60.0
_READING = "reading the data that will have no redundancy: {} of {} groups done"
_CHECKING = "checking that none of that data is missing: {} of {} groups and maps done"


class UnverifiedError(TerminalError):
    """Data that would have no redundancy could not be shown to be good."""


class LastCopies:
    """The verification for one procedure. A second `verify` reads only what is newly exposed.

    Args:
        leaving: the nodes whose copies are given up. They may run, be stopped, or be removed.
        purpose: a word for the procedure. Only the same one, for the same nodes, resumes.
    """

    def __init__(self, leaving: Collection[int], purpose: str) -> None:
        self._leaving = sorted(leaving)
        self._name = "-".join([purpose, *map(str, self._leaving)])
        self._done: set[str] = set()
        self._good: dict[Part, set[int]] = defaultdict(set)
        """What has been read of the parts that are not done yet."""
        self._unproven: set[Part] = set()
        self._checked = Checked()
        self._lease = 0
        self._next_lease_at = self._next_note_at = -inf

    async def verify(self, session: Session) -> None:
        """Read, and repair where that is needed. Raises UnverifiedError."""
        self._checked = Checked()  # Disks were written since an earlier call.
        progress, give_up_at = self._progress(), None
        with steps("groups verified") as on_progress:
            while True:
                try:
                    with plain_errors():
                        if await self._round(session, on_progress):
                            self._unproven.clear()
                            return
                except RetryableError as error:
                    if isinstance(error, UnprovenError):
                        self._unproven.add(error.part)
                    if give_up_at is None or self._progress() != progress:
                        progress, give_up_at = self._progress(), trio.current_time() + PATIENCE_S
                    if trio.current_time() > give_up_at:
                        raise UnverifiedError(self._explain(error)) from error
                    await trio.sleep(RETRY_S)
                except SheepError as error:
                    raise UnverifiedError(self._explain(error)) from error

    def _progress(self) -> tuple[int, int, int]:
        return len(self._done), sum(map(len, self._good.values())), self._checked.steps

    def _explain(self, error: SheepError) -> str:
        nodes = " and ".join(f"node {node}" for node in self._leaving)
        advice = "cluster damage" if isinstance(error, UnprovenError) else "cluster status"
        return (
            f"the data of {nodes} may still be needed, because other copies could not be verified:"
            f" {error}. See `sheepctl {advice}`"
        )

    async def _look(self, session: Session) -> tuple[ClusterMap, set[int], Exposure]:
        """Return the map, the nodes that run, and what is exposed."""
        found = await session.cluster_map()
        reports = await session.reports(found)
        running = {
            node
            for node, report in reports.items()
            if report.answers and found.nodes[node].state is not NodeState.DOWN
        }
        real = ShardGaps.of(reports).applied_to(found)
        exposed = exposure(real, self._leaving, running)
        return found, running, self._with_unproven(exposed, found, running)

    def _with_unproven(self, exposed: Exposure, found: ClusterMap, running: set[int]) -> Exposure:
        parts, unreadable = list(exposed.parts), exposed.unreadable
        in_use = {*found.used_pools, *found.cold}
        for earlier in sorted(part for part in self._unproven if part.pool in in_use):
            part = present_holder(found, earlier, running.difference(self._leaving))
            if part is None:
                unreadable += 1
            elif not any(part._replace(node=other.node) == other for other in parts):
                parts.append(part)
        return Exposure(parts, unreadable)

    async def _round(self, session: Session, on_progress: Callable[[int, int], None]) -> bool:
        """Verify what is exposed now. Returns False if more may be exposed by the end of that."""
        found, running, exposed = await self._look(session)
        if not (exposed.parts or exposed.unreadable):
            return True
        if not (found.restore or await all_files(session.catalog)):
            return True  # The cluster has no data.
        if exposed.unreadable:
            raise UnreachableError(
                f"{exposed.unreadable} groups or stripes cannot be read from the other nodes"
            )
        notes, _ = await session.store.list(self._prefix(session))
        self._done |= {each.key for each in notes}
        pending = [part for part in exposed.parts if self._key(session, part) not in self._done]

        def show_progress() -> None:
            count = sum(self._key(session, part) in self._done for part in exposed.parts)
            self._show(_READING, on_progress, count, len(exposed.parts))

        async with open_prover(session, found, running) as prover:
            if pending:
                show_progress()
                read = partial(self._read_node, session, prover, pending, show_progress)
                await gather(read, sorted({part.node for part in pending}))
                return False
            copies = [part for part in exposed.parts if part.slot is None]
            with steps("groups and maps checked") as on_checked:
                show = partial(self._show, _CHECKING, on_checked)
                await prover.check_complete(copies, self._checked, show)
        return True

    async def _read_node(
        self,
        session: Session,
        prover: CopyProver,
        parts: list[Part],
        on_done: Callable[[], None],
        node: int,
    ) -> None:
        """Read one object at a time, which leaves most of the drive's time to the VMs."""
        ends_at = trio.current_time() + ROUND_S
        for part in parts:
            if part.node == node and trio.current_time() < ends_at:
                await prover.read(part, self._good[part])
                await self._note_done(session, part)
                on_done()

    def _show(
        self, text: str, on_progress: Callable[[int, int], None], count: int, total: int
    ) -> None:
        on_progress(count, total)
        if trio.current_time() >= self._next_note_at:
            self._next_note_at = trio.current_time() + NOTE_EVERY_S
            note(text.format(count, total))

    def _prefix(self, session: Session) -> str:
        return f"{session.keys.verified}{self._name}/"

    def _key(self, session: Session, part: Part) -> str:
        slot = "" if part.slot is None else f"/{part.slot}"
        return f"{self._prefix(session)}{part.node}/{part.pool}/{part.pg}{slot}"

    async def _note_done(self, session: Session, part: Part) -> None:
        if trio.current_time() > self._next_lease_at:
            self._lease = await session.store.grant(COUNTS_FOR_S)
            self._next_lease_at = trio.current_time() + LEASE_SHARED_S
        key = self._key(session, part)
        await session.store.commit(Transaction([], [Put(key, b"", self._lease)]))
        self._done.add(key)
        del self._good[part]
