"""Does each pack of a VDI have all its shards? Asks the nodes that should have them.

Always holds:
- Packs are replaced and shards move during a check, so only what two consecutive scans find is
  reported.
- As with replicas, a node that is voted out is no finding, if the pack is readable and all its
  other shards are good.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Collection

from sheepfs.admin.base.session import Session
from sheepfs.admin.cold.survey import ask_running, take_survey
from sheepfs.core.clustermap import NodeState
from sheepfs.core.records import VdiRecord
from sheepfs.core.splitting import stripe_of
from sheepfs.core.stripes import POOL_SHIFT
from sheepfs.net.pack_usage import good_shards


async def check_shards(
    session: Session, vdi: VdiRecord, oids: Collection[int], deep: bool
) -> dict[str, list[str]]:
    """Return pack -> what is wrong with its shards, for some objects; `deep` reads every byte."""
    found = await _scan(session, vdi, oids, deep, None)
    if found:
        found = await _scan(session, vdi, oids, deep, found.keys())
    return {f"{pack:016x}": sorted(problems) for pack, problems in sorted(found.items())}


async def _scan(
    session: Session,
    vdi: VdiRecord,
    oids: Collection[int],
    deep: bool,
    only: Collection[int] | None,
) -> dict[int, list[str]]:
    survey = await take_survey(session, vdi)
    packs = {pack for oid in oids for copy in survey.copies.get(oid, ()) for pack in copy.packed}
    problems: dict[int, list[str]] = defaultdict(list)
    expected: dict[int, list[tuple[int, int, int]]] = defaultdict(list)
    for pack in sorted(packs if only is None else packs.intersection(only)):
        if (pool := survey.map.cold.get(pack >> POOL_SHIFT)) is None:
            problems[pack].append("its cold pool is not in the cluster map")
            continue
        pg = stripe_of(survey.map, survey.map.place(survey.deciders[pack])[1], pack)
        for index, slot in enumerate(pool.stripes[pg].slots):
            if (node := slot.holder or slot.node) is None:
                problems[pack].append(f"shard {index} has no node")
            else:
                expected[node].append((pg, pack, index))
    good = await ask_running(session, survey.map, lambda n, to: good_shards(to, expected[n], deep))
    for node, shards in expected.items():
        why = "is missing or damaged" if node in good else "is out of reach"
        for _, pack, index in shards:
            if pack not in good.get(node, ()):
                problems[pack].append(f"shard {index} on node {node} {why}")
    down = (node.id for node in survey.map.nodes.values() if node.state is NodeState.DOWN)
    away = Counter(pack for node in down for _, pack, _ in expected.get(node, ()))
    for pack, count in away.items():
        if len(problems[pack]) == count <= survey.map.cold[pack >> POOL_SHIFT].code.parity:
            del problems[pack]
    return problems
