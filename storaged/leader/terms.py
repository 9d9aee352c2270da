"""A leader signs its maps, so that a rolled-back etcd cannot pass others off as the same (I19)."""

from __future__ import annotations

from dataclasses import replace

from sheepfs.core.clustermap import ClusterMap
from sheepfs.core.keys import Keys
from sheepfs.core.timeline import KEPT_TERMS, Term
from sheepfs.metadata.history import fencing_of
from sheepfs.metadata.store import Store


async def in_term(store: Store, keys: Keys, following: ClusterMap, leader: int) -> ClusterMap:
    """Return the next map, with a new term if it is this incarnation's first. Raises SheepError."""
    if following.terms and following.terms[-1].leader == leader:
        return following
    counter = keys.counter("layer")
    found, _, revision, _ = await store.read([keys.fencing, counter], (), 0)
    token = fencing_of(kv for kv in found if kv.key == keys.fencing).token(revision)
    layer = next((int(kv.value) for kv in found if kv.key == counter and kv.value.isdigit()), 0)
    terms = (*following.terms, Term(following.epoch, leader, token, layer))
    return replace(following, terms=terms[-KEPT_TERMS:])
