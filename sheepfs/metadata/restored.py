"""Detecting an etcd restored from older data by comparing it with what others have seen.

Such an etcd would reissue numbers (tokens, epochs, layers), and data unknown to it would count as
free. A running program notices that by itself (`history.py`). These checks are for programs that
are just starting.

Always holds:
- The witnesses are read before etcd, so the delay can only make etcd look newer.
- No disk is created until a node has vouched for etcd. A disk with a reissued id would return
  another disk's bytes, and no recovery could tell (I19).
"""

from __future__ import annotations

from collections.abc import Collection, Iterable

import trio

from sheepfs.core.clustermap import ClusterMap
from sheepfs.core.errors import ProtocolError, UnreachableError, UsageError
from sheepfs.core.keys import Keys
from sheepfs.core.map_log import epoch_of
from sheepfs.core.pools import copies_in
from sheepfs.core.records import FencingRecord
from sheepfs.core.restore import COMPARE
from sheepfs.core.seen import EtcdMemory, HighestSeen
from sheepfs.core.timeline import Chain, id_of
from sheepfs.metadata.store import Store
from sheepfs.metadata.transactions import Records

STALE_LEASES_S = 15
"""By then, a restored etcd has ended the nodes' leases that its backup had."""


async def numbers_of(store: Store, keys: Keys) -> HighestSeen:
    """Read what etcd knows.

    Raises:
        UnreachableError: etcd does not answer.
        ProtocolError: what it holds cannot be read.
    """
    fencing = await Records(store, keys).get(keys.fencing, FencingRecord) or FencingRecord()
    found, revision = await store.list(keys.map)
    epochs = [epoch_of(kv.value) for kv in found if kv.key == keys.map]
    counter = await store.get(keys.counter("layer"))
    try:
        layer = 0 if counter is None else int(counter.value)
    except ValueError as error:
        raise ProtocolError(f"{keys.counter('layer')} in etcd is not a number") from error
    return HighestSeen(max(epochs, default=0), fencing.token(revision), layer)


async def stay_on_timeline(store: Store, keys: Keys, chain: Chain) -> None:
    """Bind a program to the timeline of the map that it starts with (`Store.stay_on`)."""
    fencing = await Records(store, keys).get(keys.fencing, FencingRecord) if chain else None
    # A recovery by an earlier release keeps the map's timeline, but drops the one in `fencing`.
    store.stay_on(id_of(chain) if fencing and fencing.timeline else "")


async def refuse_restored(
    store: Store, keys: Keys, witnesses: Iterable[tuple[str, HighestSeen]]
) -> None:
    """Compare what etcd knows with what others have seen before this call.

    Args:
        witnesses: (who, what they have seen).

    Raises:
        UsageError: etcd knows less.
        UnreachableError: etcd does not answer.
        ProtocolError: what it holds cannot be read.
    """
    known = await numbers_of(store, keys)
    for who, seen in witnesses:
        for kind, there, here in zip(("epoch", "token", "layer"), known, seen, strict=True):
            if there < here:
                raise refusal(who, f"the last {kind} there is {there}, here {here}")


async def refuse_lost_write(store: Store, keys: Keys, who: str, memory: EtcdMemory) -> None:
    """Check that etcd has the last write that somebody has seen. Raises as `refuse_restored`."""
    seen = memory.last_write
    latest = await store.last_write() if seen.number else None
    if latest is None or latest == seen:
        return
    if then := await store.last_write(seen.revision):
        is_there = then == seen
    else:
        # Writes to a restored etcd raise its count again, so only proof ends a refusal.
        is_there = latest.may_follow(seen) and not memory.is_refused
    if not is_there:
        fencing = await Records(store, keys).get(keys.fencing, FencingRecord) or FencingRecord()
        if fencing.base == memory.base:
            doubt = (
                ""
                if then or not latest.may_follow(seen)
                else ", or has compacted the history that would show it"
            )
            raise refusal(who, f"it has lost the write of revision {seen.revision}{doubt}")


def vouchers(cluster_map: ClusterMap) -> set[int]:
    """Return the nodes that would have noticed a rollback to this map.

    A node that was already off by then has noticed nothing. It is no `sync` member, except of
    groups with one copy. If it went off later, the terms show the fork (`timeline.seen_from`).
    """
    pools = (groups for pool, groups in cluster_map.pools.items() if copies_in(pool) > 1)
    current = {node for groups in pools for group in groups for node in group.sync}
    return current.intersection(cluster_map.nodes) or set(cluster_map.nodes)


async def renews_lease(store: Store, keys: Keys, nodes: Collection[int]) -> bool:
    """Return whether one of some nodes keeps its lease, which shows that it trusts etcd.

    This is slow, and serves programs that reach etcd but not the storage network.
    """
    wanted = set(map(keys.alive_node, nodes))
    for _ in range(STALE_LEASES_S):
        await trio.sleep(1)
        found, _ = await store.list(keys.alive)
        if wanted.isdisjoint(kv.key for kv in found):
            return False
    return True


def nobody_vouches() -> UnreachableError:
    """Return the error of a program that must create no disk, since it hears no voucher."""
    return UnreachableError(
        "no disk can be created or changed now: no storage daemon with current data answers, so"
        " nothing confirms that etcd is up to date. See: sheepctl cluster status"
    )


def refusal(who: str, finding: str) -> UsageError:
    """Return the error of a program that finds etcd rolled back."""
    return UsageError(
        f"etcd knows less than {who}: {finding}. It was restored from older data, or belongs to"
        f" another cluster. {COMPARE}"
    )
