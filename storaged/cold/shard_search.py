"""Finding a pack's shards wherever they lie: in another slot, outside the stripe, in quarantine.

Always holds:
- It is used only when the nodes that the map names do not have enough.
- All nodes are asked about a stripe, never about a pack, and at most once in `REMEMBERED_S` while
  none starts. Only those that have anything of the stripe are asked about its packs (I16).
- A node that is up and does not answer is reported: it may have a shard (C6).
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import NamedTuple

import trio

from sheepfs.core.clustermap import ClusterMap, NodeState
from sheepfs.core.errors import DiskError, ObjectNotFoundError, SheepError
from sheepfs.core.stripes import Stripe
from sheepfs.runtime.tasks import for_each
from storaged.cold.isal import fastest_coder
from storaged.cold.pack_format import pool_of_pack
from storaged.cold.page_decoder import PageDecoder, decoder_of
from storaged.cold.shard_client import ShardClient
from storaged.cold.shards import ShardName
from storaged.replica.local import Local

REMEMBERED_S = 30.0
AT_ONCE = 32


class Place(NamedTuple):
    """A node that has a file for one slot of a pack."""

    slot: int
    node: int


@dataclass(slots=True)
class Salvage:
    """What has been found of one pack.

    Attributes:
        files: unchecked.
        silent: nodes that may have more.
    """

    pg: int
    pack: int
    places: set[Place] = field(default_factory=set)
    files: dict[Place, bytes] = field(default_factory=dict)
    silent: set[int] = field(default_factory=set)


@dataclass(slots=True)
class _Poll:
    """Who has shards of a stripe. It outlives a caller that is cancelled halfway."""

    until: float
    answered: dict[int, int] = field(default_factory=dict)
    """Node -> its incarnation then."""
    keepers: set[int] = field(default_factory=set)
    lock: trio.Lock = field(default_factory=trio.Lock)


class ShardSearch:
    """Searches for one node. No method raises for what another node does."""

    def __init__(self, local: Local, client: ShardClient) -> None:
        self._local = local
        self._gate = local.gate
        self._client = client
        self._polls: dict[tuple[int, int], _Poll] = {}

    async def locate(self, found: Salvage, stripe: Stripe) -> None:
        """Add the places of a pack on all nodes that are up."""

        async def ask(node: int) -> None:
            try:
                slots = await self._client.slots(node, found.pg, found.pack, stripe.changed)
                found.places.update(Place(slot, node) for slot in slots)
            except SheepError as error:
                self._no_answer(found, node, error)

        nodes = await self._keepers(found, stripe) & up_nodes(self._gate.map)
        await for_each(ask, sorted(nodes), min(AT_ONCE, len(nodes)))

    async def _keepers(self, found: Salvage, stripe: Stripe) -> set[int]:
        now, group = trio.current_time(), (pool_of_pack(found.pack), found.pg)
        self._polls = {key: poll for key, poll in self._polls.items() if now < poll.until}
        poll = self._polls.setdefault(group, _Poll(now + REMEMBERED_S))
        poll.keepers |= stripe.nodes
        cluster_map = self._gate.map

        async def ask(node: int) -> None:
            try:
                if await self._client.has_any(node, *group, stripe.changed):
                    poll.keepers.add(node)
                poll.answered[node] = cluster_map.nodes[node].incarnation
            except SheepError as error:
                self._no_answer(found, node, error)

        async with poll.lock:
            others = sorted(up_nodes(cluster_map) - poll.keepers)
            due = [n for n in others if poll.answered.get(n) != cluster_map.nodes[n].incarnation]
            await for_each(ask, due, min(AT_ONCE, len(due)))
        return poll.keepers

    async def fetch(self, found: Salvage, place: Place) -> None:
        """Add one file, if it is there."""
        name = ShardName(found.pg, found.pack, place.slot)
        try:
            found.files[place] = await self._client.salvage(place.node, name)
        except ObjectNotFoundError:
            found.places.discard(place)
        except SheepError as error:
            self._no_answer(found, place.node, error)

    async def decode(
        self, found: Salvage, prepare: Callable[[PageDecoder], object] = lambda decoder: None
    ) -> PageDecoder | None:
        """Return a decoder of the files; None without a good header. `prepare` runs in a thread."""
        files = [(place.slot, data) for place, data in sorted(found.files.items())]

        def work() -> PageDecoder | None:
            if decoder := decoder_of(self._client.cluster, found.pack, files, fastest_coder()):
                prepare(decoder)
            return decoder

        return await trio.to_thread.run_sync(work) if files else None

    def _no_answer(self, found: Salvage, node: int, error: SheepError) -> None:
        if isinstance(error, DiskError):
            self._local.disk.failed(error)
        found.silent.add(node)


def up_nodes(cluster_map: ClusterMap) -> set[int]:
    """Return the nodes that are expected to answer."""
    return {node.id for node in cluster_map.nodes.values() if node.state is not NodeState.DOWN}
