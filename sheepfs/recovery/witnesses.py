"""Whether an etcd has the newest metadata, according to the nodes that remember its last change."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextlib import AbstractAsyncContextManager, suppress
from typing import NamedTuple

from sheepfs.core.clustermap import ClusterMap, Node
from sheepfs.core.errors import SheepError, UsageError
from sheepfs.core.keys import Keys
from sheepfs.core.seen import EtcdMemory, HighestSeen
from sheepfs.metadata.restored import refuse_lost_write, refuse_restored
from sheepfs.metadata.store import Store
from sheepfs.metadata.stored_map import read_map
from sheepfs.net.link import Link
from sheepfs.runtime.tasks import gather


class Testimony(NamedTuple):
    """What one node has seen. `timeline` is None if the node does not tell."""

    seen: HighestSeen
    memory: EtcdMemory
    timeline: str | None
    is_running: bool = False


class Witnesses(NamedTuple):
    """The nodes, by what they say about an etcd.

    Attributes:
        ahead: they have seen changes that it lacks, on its own timeline or on another.
        revision: of etcd's last write.
        elsewhere: (node, timeline), for those of `ahead` that run on another timeline.
    """

    agreeing: tuple[int, ...] = ()
    ahead: tuple[int, ...] = ()
    silent: tuple[int, ...] = ()
    revision: int = 0
    elsewhere: tuple[tuple[int, str], ...] = ()

    @property
    def all_agree(self) -> bool:
        """Whether every node was heard, and none knows anything newer."""
        return bool(self.agreeing) and not (self.ahead or self.silent)

    def describe(self) -> list[str]:
        """Return a line for each group."""
        groups = {
            "Nodes that have seen nothing that this etcd lacks": self.agreeing,
            "Nodes that have seen changes that this etcd LACKS": self.ahead,
            "Nodes that do not answer, and may have seen more": self.silent,
        }
        return [f"{what}: {', '.join(map(str, nodes))}" for what, nodes in groups.items() if nodes]


async def ask(
    store: Store,
    keys: Keys,
    connect: Callable[[str, str], AbstractAsyncContextManager[Link]],
    at_rest: Mapping[int, Testimony],
) -> Witnesses:
    """Ask all running nodes. Raises SheepError: etcd fails.

    Args:
        connect: takes a daemon's address and the cluster's id.
        at_rest: what the caller has read from data directories. After a blackout no node runs,
            because none starts without etcd.
    """
    found = await read_map(store, keys)
    current = found.map if found else ClusterMap(0, "")
    heard = dict(at_rest)

    async def greet(node: Node) -> None:
        with suppress(SheepError):
            async with connect(node.address, current.cluster) as link:
                heard[link.node] = Testimony(link.seen, link.etcd_memory, link.timeline, True)

    await gather(greet, list(current.nodes.values()))
    ahead = [node for node in sorted(heard) if await _is_ahead(store, keys, current, heard[node])]
    agreeing = sorted(heard.keys() - set(ahead))
    silent = sorted(current.nodes.keys() - heard.keys())
    elsewhere = [
        (node, timeline)
        for node in ahead
        if heard[node].is_running
        and (timeline := heard[node].timeline) is not None
        and timeline != current.timeline
    ]
    last_write = await store.last_write()
    if last_write and last_write.revision:
        revision = last_write.revision
    else:
        _, revision = await store.list(keys.config)
    return Witnesses(tuple(agreeing), tuple(ahead), tuple(silent), revision, tuple(elsewhere))


async def _is_ahead(store: Store, keys: Keys, current: ClusterMap, node: Testimony) -> bool:
    if node.timeline is not None and node.timeline != current.timeline:
        stays_away = node.is_running and node.memory.is_refused
        return stays_away or not current.includes(node.timeline, node.seen.epoch)
    try:
        await refuse_restored(store, keys, [("a node", node.seen)])
        await refuse_lost_write(store, keys, "a node", node.memory)
    except UsageError:
        return True
    return False
