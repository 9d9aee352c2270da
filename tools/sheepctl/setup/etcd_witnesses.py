"""Whether an etcd has the newest metadata, according to the nodes that remember its last change."""

from __future__ import annotations

from contextlib import suppress
from typing import NamedTuple

from sheepctl.setup.drive_content import content_of
from sheepctl.setup.host_disks import all_places
from sheepfs.api.session import Session
from sheepfs.core.clustermap import Node
from sheepfs.core.errors import SheepError, UsageError
from sheepfs.core.seen import EtcdMemory, HighestSeen
from sheepfs.metadata.restored import refuse_lost_write, refuse_restored
from sheepfs.tasks import gather
from storaged.membership.etcd_witness import NOTE, decode_note

_Memories = dict[int, tuple[HighestSeen, EtcdMemory]]


class Witnesses(NamedTuple):
    """The nodes, by what they say about an etcd.

    Attributes:
        ahead: they have seen changes that it lacks.
    """

    agreeing: tuple[int, ...] = ()
    ahead: tuple[int, ...] = ()
    silent: tuple[int, ...] = ()

    def describe(self) -> list[str]:
        """Return a line for each group."""
        groups = {
            "Nodes that have seen no newer metadata": self.agreeing,
            "Nodes that have seen NEWER metadata": self.ahead,
            "Nodes that do not answer, and may have seen newer metadata": self.silent,
        }
        return [f"{what}: {', '.join(map(str, nodes))}" for what, nodes in groups.items() if nodes]


async def ask_witnesses(session: Session) -> Witnesses:
    """Ask all running nodes, and the drives of this host. Raises SheepError: etcd fails."""
    nodes = (await session.cluster_map()).nodes
    # After a blackout no node runs, because none starts without etcd.
    memories = _on_own_drives(session.config.cluster)

    async def ask(node: Node) -> None:
        with suppress(SheepError):
            async with session.connect(node.address, session.config.cluster) as link:
                memories[node.id] = link.seen, link.etcd_memory

    await gather(ask, list(nodes.values()))
    agreeing, ahead = [], []
    for number, (seen, memory) in sorted(memories.items()):
        try:
            await refuse_restored(session.store, session.keys, [("a node", seen)])
            await refuse_lost_write(session.store, session.keys, "a node", memory)
            agreeing.append(number)
        except UsageError:
            ahead.append(number)
    return Witnesses(tuple(agreeing), tuple(ahead), tuple(sorted(nodes.keys() - memories.keys())))


def _on_own_drives(cluster: str) -> _Memories:
    memories = {}
    for place in all_places():
        with suppress(SheepError, OSError):  # A failed drive is no witness.
            found = content_of(place)
            if found and found.node and found.cluster == cluster:
                memory = decode_note((place / NOTE).read_bytes())
                memories[found.node] = HighestSeen(found.epoch, 0, 0), memory
    return memories
