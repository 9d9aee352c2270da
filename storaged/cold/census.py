"""The census: finding the packs of a group that nothing names, and removing their shards (C5).

Always holds:
- Shards are listed first, so a pack that is made later is no candidate.
- A node answers with what it named at one instant, and only once its disk names nothing more.
- It refuses while a name may be on its way to it. All are asked a second time, and none may have
  begun to learn a name since, nor have restarted: else a name could slip past the questions.
- Members and those that are expected back must answer, and all other nodes that are up: what they
  have in quarantine keeps its packs. After a total outage, nodes that were given up must too.
"""

from __future__ import annotations

import json
import logging
from collections import defaultdict
from collections.abc import Collection
from contextlib import suppress
from typing import NamedTuple

from sheepfs.core.clustermap import ClusterMap, NodeState
from sheepfs.core.errors import MALFORMED, ProtocolError, RetryableError, UsageError
from sheepfs.core.wire import Buffer, Header, Op
from sheepfs.tasks import gather
from sheepfs.turns import Turn
from storaged.cold.pack_format import copies_of_pack, pool_of_pack
from storaged.cold.shard_client import ShardClient
from storaged.cold.shards import ShardName
from storaged.replica.replica import Replica
from storaged.server import Client
from storaged.store.packed import UNKNOWN_PACK

log = logging.getLogger(__name__)

TIMEOUT_S = 30.0
AT_ONCE = 2_000
"""The most candidates of one census."""

Group = tuple[int, int]
Shards = dict[int, list[tuple[int, ShardName]]]
"""Pack -> its shards, each with its node."""


class Answer(NamedTuple):
    """`stamp` changes whenever the node may learn a name; `named`: of the packs asked about."""

    stamp: tuple[int, ...]
    named: frozenset[int]


class Census:
    """One node's part. `lost`: group -> how many named packs had fewer than k shards."""

    def __init__(self, replica: Replica, client: ShardClient) -> None:
        self.dropped = 0
        self.lost: dict[Group, int] = {}
        self._replica = replica
        self._gate = replica.gate
        self._catalog = replica.store.directory.catalog
        self._client = client

    async def take(self, group: Group) -> bool:
        """Remove the unnamed packs of a group; return whether there is no candidate left.

        Raises SheepError: it cannot be taken now.
        """
        cluster_map = self._gate.map
        before = set(self._catalog.packs_of_group(*group))
        shards, is_complete = await self._list(cluster_map, group)
        named = set(self._catalog.packs_of_group(*group))
        if is_complete:
            self._note_lost(cluster_map, group, (before & named) - {UNKNOWN_PACK}, shards)
        candidates = sorted(shards.keys() - named)[:AT_ONCE]
        if not candidates:
            return is_complete
        nodes = self._witnesses(cluster_map, group)
        first = await gather(lambda n: self._ask(n, group, cluster_map.epoch, candidates), nodes)
        second = await gather(lambda n: self._ask(n, group, cluster_map.epoch, ()), nodes)
        if [answer.stamp for _, answer in first] != [answer.stamp for _, answer in second]:
            raise RetryableError("packs were being adopted")
        garbage = set(candidates).difference(*(answer.named for _, answer in first))
        await self._drop([shard for pack in sorted(garbage) for shard in shards[pack]])
        self.dropped += len(garbage)
        return False

    async def _list(self, cluster_map: ClusterMap, group: Group) -> tuple[Shards, bool]:
        """Return the shards of a group's packs, and whether all nodes that have any answered."""
        copies, pg = group
        shards: Shards = defaultdict(list)
        is_complete, turn = True, Turn()
        for number, pool in cluster_map.cold.items():
            for node in sorted(pool.stripes[pg].nodes & cluster_map.nodes.keys()):
                try:
                    names = await self._client.names(node, number, pg, cluster_map.epoch)
                except RetryableError:
                    is_complete = False
                    continue
                for name in names:
                    await turn.give_way()
                    if copies_of_pack(name.pack) == copies:
                        shards[name.pack].append((node, name))
        return dict(shards), is_complete

    def _note_lost(
        self, cluster_map: ClusterMap, group: Group, named: set[int], shards: Shards
    ) -> None:
        if self._gate.map.epoch != cluster_map.epoch or any(
            not slot.is_filled
            for pool in cluster_map.cold.values()
            for slot in pool.stripes[group[1]].slots
        ):
            return  # Shards that move may be missed at both nodes.
        needed = {number: pool.code.data for number, pool in cluster_map.cold.items()}
        lost = [
            pack
            for pack in named
            if len({name.slot for _, name in shards.get(pack, ())})
            < needed.get(pool_of_pack(pack), 1)
        ]
        if len(lost) > self.lost.get(group, 0):
            log.error("%d packs have too few shards to be read, such as %016x", len(lost), lost[0])
        self.lost[group] = len(lost)

    def _witnesses(self, cluster_map: ClusterMap, group: Group) -> list[int]:
        members = cluster_map.pools[group[0]][group[1]]
        expected = {*members.members, *members.away}
        nodes = []
        for node in cluster_map.nodes.values():
            if node.state is not NodeState.DOWN:
                nodes.append(node.id)
            elif node.id in expected or members.lost:
                raise RetryableError(
                    f"node {node.id} may still use them: start it, or remove it if it never"
                    " comes back"
                )
        return nodes

    async def _drop(self, shards: Collection[tuple[int, ShardName]]) -> None:
        for node in sorted({node for node, _ in shards}):
            with suppress(RetryableError):  # The next census finds them again.
                await self._client.drop(node, [name for at, name in shards if at == node])

    async def _ask(self, node: int, group: Group, epoch: int, packs: Collection[int]) -> Answer:
        if node == self._gate.node:
            return await self._answer(group, epoch, packs)
        reply = await self._replica.peers.link(node).call_json(
            Op.CENSUS, list(packs), pool=group[0], pg=group[1], epoch=epoch, timeout_s=TIMEOUT_S
        )
        try:
            stamp, named = reply
            return Answer(tuple(map(int, stamp)), frozenset(map(int, named)))
        except MALFORMED as error:
            raise ProtocolError(f"node {node} sent a bad reply to CENSUS: {error}") from error

    def handle(self, client: Client, header: Header, payload: Buffer) -> None:
        """CENSUS: which of some packs this node names."""
        try:
            packs = [int(pack) for pack in json.loads(bytes(payload))]
        except MALFORMED as error:
            raise UsageError(f"CENSUS carries a list of packs: {error}") from error
        self._replica.requests.answer(client, header, self._reply, packs)

    async def _reply(self, client: Client, header: Header, packs: list[int]) -> None:
        answer = await self._answer((header.pool, header.pg), header.epoch, packs)
        client.reply_json(header, [answer.stamp, sorted(answer.named)])

    async def _answer(self, group: Group, epoch: int, packs: Collection[int]) -> Answer:
        replica, gate, access = self._replica, self._gate, self._replica.local.packs
        groups = gate.map.pools.get(group[0], ())[group[1] :]
        if not (gate.is_known and groups and groups[0].changed <= epoch <= gate.map.epoch):
            raise RetryableError(f"node {gate.node} has another map")
        if access.under_way[group]:
            raise RetryableError(f"node {gate.node} is adopting packs")
        stamp = gate.incarnation, access.begun[group]
        if not packs:
            return Answer(stamp, frozenset())
        named = set(self._catalog.packs_of_group(*group))
        if gate.node in (*groups[0].members, *groups[0].away):
            if UNKNOWN_PACK in named:
                raise RetryableError(f"node {gate.node} has an object whose header is damaged")
            if not named.issuperset(packs):
                await replica.durability.flush()
        # After the catalog: objects move from there to here.
        named |= await replica.local.disk.read(
            replica.store.packs_put_aside, lambda oid: gate.place_of(oid) == group
        )
        return Answer(stamp, frozenset(named.intersection(packs)))
