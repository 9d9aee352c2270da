"""The parts of a `Client`: etcd, the map, the daemons that answer, and how each is opened."""

from __future__ import annotations

import os
import socket
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Mapping
from contextlib import AbstractAsyncContextManager, asynccontextmanager, suppress
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any, NamedTuple, Protocol, TypeVar, cast

import trio

from sheepfs.core import heartbeat
from sheepfs.core.clustermap import ClusterMap, Node, NodeState
from sheepfs.core.ebs_ids import Ids
from sheepfs.core.errors import SheepError, UnreachableError
from sheepfs.core.keys import Keys
from sheepfs.core.node_status import NO_ANSWER, NodeReport, reports_of
from sheepfs.core.records import ClusterConfig, Record
from sheepfs.core.wire import Op
from sheepfs.metadata import clocks
from sheepfs.metadata.catalog import Catalog
from sheepfs.metadata.claims import mark_if_partial
from sheepfs.metadata.etcd import Etcd
from sheepfs.metadata.restored import (
    nobody_vouches,
    refuse_lost_write,
    refuse_restored,
    renews_lease,
    vouchers,
)
from sheepfs.metadata.stored_map import read_map
from sheepfs.metadata.transactions import Draft
from sheepfs.net.link import Link, connect_node
from sheepfs.net.router import MANY_LINKS
from sheepfs.runtime.service import raise_open_files
from sheepfs.runtime.tasks import gather, plain_errors

if TYPE_CHECKING:
    from sheepfs.cluster.cluster import Cluster

NODE_TIMEOUT_S = 3.0
ASK_ALL_AFTER_S = 0.5
"""Where one answer is enough, a few nodes get this long before all are dialled."""
Setting = TypeVar("Setting", bound=Record)
Answer = TypeVar("Answer")
Connect = Callable[..., AbstractAsyncContextManager[Link]]
"""Connects to a daemon, given its address, the cluster id and options of `connect_node`."""
Answers = dict[int, dict[str, Any] | str]
"""Node -> its answer, or why it gave none."""


class Where(Protocol):
    """Names a cluster: an `Address`, parsed options, a join token."""

    @property
    def etcd(self) -> str:
        """`HOST:PORT[,HOST:PORT]`."""

    @property
    def cluster(self) -> str:
        """Its name in that etcd."""


class Address(NamedTuple):
    """The plain `Where`."""

    etcd: str
    cluster: str


@dataclass(frozen=True, slots=True)
class Session:
    """An open connection to the metadata of one cluster."""

    store: Etcd
    keys: Keys
    catalog: Catalog
    config: ClusterConfig
    connect: Connect = connect_node
    """Opens a link to a node for one request."""

    @classmethod
    def over(cls, catalog: Catalog, config: ClusterConfig) -> Session:
        """Return a session on a catalog's connection to etcd."""
        return cls(cast(Etcd, catalog.store), catalog.keys, catalog, config)

    @property
    def ids(self) -> Ids:
        """The ids of VDIs and snapshots in the Amazon EBS API."""
        return Ids(self.config.cluster)

    async def cluster_map(self) -> ClusterMap:
        """Read the map; epoch 0 when no leader has made one yet."""
        found = await read_map(self.store, self.keys)
        return await self._map_of(found.map) if found else ClusterMap(0, self.config.cluster)

    async def known_map(self) -> tuple[ClusterMap, int]:
        """Read the map and its mod_revision. Raises UnreachableError: there is none yet."""
        found = await read_map(self.store, self.keys)
        if found is None:
            raise UnreachableError("the cluster has no map yet: no storage daemon has joined")
        return await self._map_of(found.map), found.revision

    async def _map_of(self, found: ClusterMap) -> ClusterMap:
        """Count a pool from its first disk on, before any leader says so."""
        if not found.retired:
            return found
        wanted = {kv.key for kv in (await self.store.list(self.keys.pools))[0]}
        unused = (n for n in found.retired if self.keys.pool(n) not in wanted)
        return replace(found, retired=frozenset(unused))

    async def setting(self, name: str, default: Setting) -> Setting:
        """Read a cluster-wide setting."""
        return await self.catalog.records.get(self.keys.setting(name), type(default)) or default

    async def change_setting(self, name: str, default: Setting, **changes: Any) -> Setting:
        """Change fields of a setting and return it; concurrent changes are preserved."""
        key = self.keys.setting(name)

        async def decide(draft: Draft) -> Setting:
            old = await draft.get(key, type(default)) or default
            new = replace(old, **changes)
            if new != old:
                draft.put(key, new)
            return new

        return await self.catalog.records.commit(decide)

    async def refuse_restored(self, *, needs_voucher: bool = False) -> None:
        """Refuse an etcd that a storage daemon shows to be restored from older data.

        One daemon's answer is enough. If none answers, etcd is trusted, unless `needs_voucher`.

        Raises:
            UsageError: a daemon has seen more than etcd knows.
            UnreachableError: none of the `vouchers` runs, and one is needed.
        """
        links: dict[str, Link] = {}
        cluster_map = await self.cluster_map()
        credible = vouchers(cluster_map)

        async def ask(node: Node, nursery: trio.Nursery) -> None:
            with suppress(SheepError):
                async with self.connect(node.address, self.config.cluster) as link:
                    links[f"node {node.id}"] = link
                    if link.node in credible:
                        nursery.cancel_scope.cancel()

        nodes = cluster_map.nodes.values()
        async with trio.open_nursery() as nursery:
            by_state = sorted(nodes, key=lambda node: node.state is NodeState.DOWN)
            for count, node in enumerate(by_state, 1):
                nursery.start_soon(ask, node, nursery)
                if count == heartbeat.PEERS:
                    await trio.sleep(ASK_ALL_AFTER_S)
        await refuse_restored(self.store, self.keys, [(who, links[who].seen) for who in links])
        for who, link in links.items():
            await refuse_lost_write(self.store, self.keys, who, link.etcd_memory)
        if not needs_voucher or any(link.node in credible for link in links.values()):
            return
        if credible and not await renews_lease(self.store, self.keys, credible):
            raise nobody_vouches()

    async def reports(self, cluster_map: ClusterMap) -> dict[int, NodeReport]:
        """Ask all nodes for their status. Each has a report, even if it does not answer."""
        return reports_of(await self.statuses(cluster_map))

    async def statuses(self, cluster_map: ClusterMap) -> Answers:
        """Like `reports`, as the nodes sent them, with `clock_offset_s` added to each."""
        asked = time.time()
        answers = await self.ask(cluster_map.nodes.values(), Op.STATUS)
        if _none_answered_in_time(answers):
            # If this host is too busy to run us, all requests time out together.
            # One such moment must not make a working cluster count as down.
            answers = await self.ask(cluster_map.nodes.values(), Op.STATUS)
        answered = time.time()
        for status in answers.values():
            if not isinstance(status, str) and isinstance(told := status.get("time"), int):
                # The least that is certain, so that a slow answer is not taken for skew.
                status["clock_offset_s"] = told - min(max(told, asked), answered)
        for node, status in answers.items():
            if isinstance(status, str) or status.get("node", node) == node:
                continue
            # No leader updates the addresses yet, so a new drive would pass for the dead one.
            if cluster_map.awaits_saved_maps:
                answers[node] = f"node {status['node']} answers at its address"
        return answers

    async def compare_clocks(self) -> str:
        """Ask all nodes for their time, and return the `clocks.disagreement`."""
        reports = await self.reports(await self.cluster_map())
        offsets_s = {
            node: (report.clock_offset_s or 0.0) if report.answers else None
            for node, report in reports.items()
        }
        return clocks.disagreement(offsets_s)

    async def ask_of_client(self, question: dict[str, Any]) -> list[Mapping[str, Any]]:
        """Ask a mount's witnesses about it (sheepfs.metadata.claims)."""
        known = await self.cluster_map()
        nodes = [known.nodes[n] for n in heartbeat.witnesses(known, question.get("client", ""))]
        replies = await self.ask(nodes, Op.STATUS, question)
        answers = {node: reply for node, reply in replies.items() if not isinstance(reply, str)}
        return mark_if_partial(answers, nodes)

    async def ask(
        self, nodes: Iterable[Node], op: Op, question: dict[str, Any] | None = None
    ) -> Answers:
        """Send a JSON request to several nodes concurrently."""

        async def ask(node: Node) -> dict[str, Any] | str:
            cluster = self.config.cluster
            return await ask_node(
                node.address, cluster, lambda link: link.call_json(op, question), self.connect
            )

        asked = list(nodes)
        if len(asked) >= MANY_LINKS:
            raise_open_files()
        return {node.id: answer for node, answer in await gather(ask, asked)}


def _none_answered_in_time(answers: Answers) -> bool:
    """Return whether all requests failed, and at least one of them by a timeout."""
    problems = [answer for answer in answers.values() if isinstance(answer, str)]
    return len(problems) == len(answers) and any(NO_ANSWER in problem for problem in problems)


async def ask_node(
    address: str,
    cluster: str,
    question: Callable[[Link], Awaitable[Answer]],
    connect: Connect = connect_node,
) -> Answer | str:
    """Return what a storage daemon answers, or why it does not."""
    try:
        with trio.fail_after(NODE_TIMEOUT_S), plain_errors():
            async with connect(address, cluster) as link:
                return await question(link)
    except SheepError as error:
        return str(error)
    except trio.TooSlowError:
        return f"{NO_ANSWER} within {NODE_TIMEOUT_S:g} s"


@asynccontextmanager
async def open_store(arguments: Where) -> AsyncIterator[tuple[Etcd, Keys]]:
    """Connect to etcd alone for as long as the block runs."""
    async with Etcd(arguments.etcd) as store:
        keys = Keys(arguments.cluster)
        # Each connection first reads this key, so a user needs no right outside of the cluster.
        store.trust(keys.fencing)
        yield store, keys


@asynccontextmanager
async def open_session(arguments: Where) -> AsyncIterator[Session]:
    """Connect to etcd for as long as the block runs.

    Raises:
        UnreachableError: etcd does not answer.
        UsageError: there is no such cluster.
    """
    async with open_store(arguments) as (store, keys):
        catalog = Catalog(store, keys)
        session = Session.over(catalog, await catalog.config())
        catalog.claims.ask = session.ask_of_client
        catalog.records.compare_clocks = session.compare_clocks
        yield session


def open_cluster(
    arguments: Where, program: str = "sheepctl"
) -> AbstractAsyncContextManager[Cluster]:
    """Connect as a mount does, with a lease in etcd and links to all nodes.

    Args:
        program: see `owner_name`.
    """
    # Imported late: many commands need etcd alone, and are fast without it.
    from sheepfs.cluster.connecting import connect

    return connect(arguments.etcd, arguments.cluster, owner_name(program))


def owner_name(program: str) -> str:
    """Return what others see as the holder of the disks that this process attaches."""
    return f"{socket.gethostname()}:{os.getpid()}:{program}"
