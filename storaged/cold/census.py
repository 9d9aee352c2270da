"""The census: finding the packs of a group that nothing names, and removing their shards (C5).

Always holds:
- Shards are listed first, so a pack that is made later is no candidate.
- A large cluster lists all nodes only if a stripe, or a node with strays, shows a candidate (I16).
- A node answers with what it named at one instant, and only once its disk names nothing more.
- It refuses while a name may be on its way to it. All are asked a second time, and none may have
  begun to learn a name since, nor have restarted: else a name could slip past the questions.
- Members and those that are expected back must answer, and all other nodes that are up: what they
  have in quarantine keeps its packs. So must nodes that were given up, if the group has gone on
  without all its members: they may have what it lacks (I4).
- A group removes only packs of its own stripe. One from before a split may be named by any child of
  the group that made it, so all of the above applies to all those children together.
"""

from __future__ import annotations

import json
from collections import defaultdict
from collections.abc import Collection
from contextlib import suppress
from typing import NamedTuple

from sheepfs.core.clustermap import ClusterMap, NodeState
from sheepfs.core.errors import MALFORMED, ProtocolError, RetryableError, UsageError
from sheepfs.core.geometry import pg_of, pool_of
from sheepfs.core.heartbeat import is_full_mesh
from sheepfs.core.node_status import REMOVAL_AWAITS
from sheepfs.core.restore import HELD
from sheepfs.core.splitting import ancestors, children, count_of_pack, stripe_of
from sheepfs.core.wire import Buffer, Header, Op
from sheepfs.runtime.tasks import gather
from sheepfs.runtime.turns import Turn
from storaged.cold.pack_format import copies_of_pack, pool_of_pack
from storaged.cold.shard_client import ShardClient
from storaged.cold.shard_count import ShardCount, Shards
from storaged.cold.shards import ShardName
from storaged.net.server import Client
from storaged.replica.replica import Replica

TIMEOUT_S = 30.0
AT_ONCE = 2_000
"""The most candidates in one question."""

Group = tuple[int, int]


class Answer(NamedTuple):
    """`stamp` changes whenever the node may learn a name; `named`: of the packs asked about."""

    stamp: tuple[int, ...]
    named: frozenset[int]


class Census:
    """One node's part. `count` learns from its listings what the named packs lack."""

    def __init__(self, replica: Replica, client: ShardClient) -> None:
        self.dropped = 0
        self.count = ShardCount(replica.local, client)
        self._replica = replica
        self._gate = replica.gate
        self._groups = replica.store.groups
        self._client = client
        self.strays: dict[Group, set[int]] = {}
        """The nodes that have reported strays of a group's stripe, until they list nothing."""

    async def take(self, group: Group) -> bool:
        """Remove the unnamed packs of a group; return whether there is no candidate left.

        Raises SheepError: it cannot be taken now.
        """
        cluster_map = self._gate.map
        before = set(self._groups.packs(*group))
        everywhere = is_full_mesh(cluster_map, self._gate.node)
        shards, silent = await self._list(cluster_map, group, before, everywhere)
        named = set(self._groups.packs(*group))
        if not everywhere and _candidates(cluster_map, group, shards, named):
            # Strays that outlived their pack would be offered to the stripe again.
            shards, silent = await self._list(cluster_map, group, before, everywhere=True)
            named = set(self._groups.packs(*group))
        is_counted = False
        if not silent:
            with suppress(RetryableError):  # Freeing space must not wait for it.
                await self.count.take(cluster_map, group, before & named, shards)
                is_counted = True
        candidates = _candidates(cluster_map, group, shards, named)
        # The youngest first: they need not wait for other groups.
        for _, packs in sorted(candidates.items(), reverse=True):
            for first in range(0, len(packs), AT_ONCE):
                garbage = await self._unnamed(cluster_map, group, packs[first : first + AT_ONCE])
                await self._drop([shard for pack in sorted(garbage) for shard in shards[pack]])
                self.dropped += len(garbage)
        return is_counted and not candidates

    async def _unnamed(self, cluster_map: ClusterMap, group: Group, packs: list[int]) -> set[int]:
        """Return the garbage among packs that were made between the same two splits."""
        count = count_of_pack(cluster_map, packs[0])
        for pool, pg in children(cluster_map, group, count):
            members = cluster_map.pools[pool][pg]
            expected = members.members + members.away + cluster_map.mark(pool, pg).nodes
            _check_up(cluster_map, cluster_map.nodes if members.lost else expected)
        nodes, epoch = _up(cluster_map), cluster_map.epoch
        first = await gather(lambda node: self._ask(node, group, epoch, packs, count), nodes)
        second = await gather(lambda node: self._ask(node, group, epoch, (), count), nodes)
        if [answer.stamp for _, answer in first] != [answer.stamp for _, answer in second]:
            raise RetryableError("packs were being adopted")
        return set(packs).difference(*(answer.named for _, answer in first))

    async def _list(
        self, cluster_map: ClusterMap, group: Group, named: Collection[int], everywhere: bool
    ) -> tuple[Shards, set[int]]:
        """Return the shards of a group's packs, and the nodes that are up and did not answer.

        Unless `everywhere`, only the nodes of its stripes are asked, and those with strays.
        """
        copies, own = group
        stripes = {(pool, own) for pool in cluster_map.cold}
        for pack in named if cluster_map.splits else ():
            if pool_of_pack(pack) in cluster_map.cold:
                stripes.add((pool_of_pack(pack), stripe_of(cluster_map, own, pack)))
        shards: Shards = defaultdict(list)
        silent: set[int] = set()
        keepers: set[int] = set()

        async def ask(node: int) -> None:
            try:
                for pool, pg in sorted(stripes):
                    names, turn = (
                        await self._client.names(node, pool, pg, cluster_map.epoch),
                        Turn(),
                    )
                    if names:
                        keepers.add(node)
                    for name in names:
                        await turn.give_way()
                        if copies_of_pack(name.pack) == copies:
                            shards[name.pack].append((node, name))
            except RetryableError:
                silent.add(node)

        reported = set(self.strays.get(group, ()))
        near = reported.union(*(cluster_map.cold[pool].stripes[pg].nodes for pool, pg in stripes))
        await gather(ask, [node for node in _up(cluster_map) if everywhere or node in near])
        if left := self.strays.pop(group, set()) - (reported - keepers - silent):
            self.strays[group] = left
        return dict(shards), silent

    async def _drop(self, shards: Collection[tuple[int, ShardName]]) -> None:
        for node in sorted({node for node, _ in shards}):
            with suppress(RetryableError):  # The next census finds them again.
                await self._client.drop(node, [name for at, name in shards if at == node])

    async def _ask(
        self, node: int, group: Group, epoch: int, packs: Collection[int], count: int
    ) -> Answer:
        if node == self._gate.node:
            return await self._answer(group, epoch, packs, count)
        reply = await self._replica.peers.link(node).call_json(
            Op.CENSUS, list(packs), pool=group[0], pg=group[1], epoch=epoch, span=count,
            timeout_s=TIMEOUT_S,
        )  # fmt: skip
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
        answer = await self._answer((header.pool, header.pg), header.epoch, packs, header.span)
        client.reply_json(header, [answer.stamp, sorted(answer.named)])

    async def _answer(
        self, group: Group, epoch: int, packs: Collection[int], count: int = 0
    ) -> Answer:
        """Answer for all children of one of `count` groups; 0: of as many as there are."""
        replica, gate, access = self._replica, self._gate, self._replica.local.packs
        pool = gate.map.pools.get(group[0], ())
        count = count or len(pool)
        groups = {(group[0], pg): pool[pg] for pg in range(group[1], len(pool), count or 1)}
        changed = max((members.changed for members in groups.values()), default=0)
        if not (gate.is_known and groups and changed <= epoch <= gate.map.epoch):
            raise RetryableError(f"node {gate.node} has another map")
        if gate.map.restore:
            raise RetryableError(HELD)
        if groups.keys() & gate.peering:
            raise RetryableError(f"node {gate.node} is comparing its copies")
        # What began before a split is on record under the group of that time.
        related = {*groups, *ancestors(gate.map, group)}
        if any(access.under_way[each] for each in related):
            raise RetryableError(f"node {gate.node} is adopting packs")
        stamp = gate.incarnation, sum(access.begun[child] for child in groups)
        if not packs:
            return Answer(stamp, frozenset())
        named = set[int]().union(*(self._groups.packs(*child) for child in groups))
        is_member = any(gate.node in (*each.members, *each.away) for each in groups.values())
        if is_member and not named.issuperset(packs):
            await replica.durability.flush()
        # After the catalog: objects move from there to here.
        named |= await replica.store.quarantined_packs(
            lambda oid: (pool_of(oid), pg_of(oid, count)) == group
        )
        return Answer(stamp, frozenset(named.intersection(packs)))


def _candidates(
    cluster_map: ClusterMap, group: Group, shards: Shards, named: set[int]
) -> dict[int, list[int]]:
    """Return the unnamed packs of a group's own stripe, by the count of groups in their ids."""
    found: dict[int, list[int]] = defaultdict(list)
    for pack in sorted(shards.keys() - named):
        count, (_, shard) = count_of_pack(cluster_map, pack), shards[pack][0]
        if shard.pg == group[1] and count <= len(cluster_map.pools[group[0]]):
            found[count].append(pack)
    return found


def _up(cluster_map: ClusterMap) -> list[int]:
    return [node.id for node in cluster_map.nodes.values() if node.state is not NodeState.DOWN]


def _check_up(cluster_map: ClusterMap, nodes: Collection[int]) -> None:
    if down := (cluster_map.nodes.keys() & nodes).difference(_up(cluster_map)):
        raise RetryableError(
            f"{REMOVAL_AWAITS.format(min(down))}: start it, or remove it if it never comes back"
        )
