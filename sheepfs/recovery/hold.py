"""From a restore of metadata until it is settled: holding leader, writers and collection.

Always holds:
- No leader decides, and so no node serves, until all that are up in the newest map have checked
  in (admission.py); or those of most hosts, after the peer wait (I8). From then on no saved map
  counts.
- The hold ends by itself only if all nodes are up, and none has seen more than the metadata knows.
"""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import replace

from sheepfs.core.clustermap import ClusterMap, NodeState
from sheepfs.core.keys import Keys
from sheepfs.core.kv import Put, Transaction
from sheepfs.core.records import AliveRecord
from sheepfs.core.votes import count_votes
from sheepfs.metadata.store import Store
from sheepfs.metadata.stored_map import read_map, write_map


async def update_addresses(store: Store, keys: Keys) -> None:
    """Put the addresses of the running nodes into a map that still awaits others.

    No leader does that yet. But reinstalled nodes may have new addresses, and the awaited hosts
    need one of them for their certificates. Raises SheepError; safe to repeat.
    """
    while found := await read_map(store, keys):
        current = found.map
        if current.restore is None or not current.awaits_saved_maps:
            return
        nodes = dict(current.nodes)
        for alive in await running_nodes(store, keys):
            if alive.id in nodes:
                nodes[alive.id] = replace(nodes[alive.id], address=alive.address)
        if nodes == current.nodes:
            return
        epoch = current.epoch + 1
        restore = current.restore._replace(open_in=epoch)
        await write_map(
            store, keys, found, replace(current, epoch=epoch, nodes=nodes, restore=restore)
        )


async def running_nodes(store: Store, keys: Keys) -> list[AliveRecord]:
    """Return the nodes that have checked in and run. A restored map calls others up too."""
    found, _ = await store.list(keys.alive)
    return [AliveRecord.decode(kv.value) for kv in found]


async def require_adoption(store: Store, keys: Keys) -> None:
    """Have writers and schedules wait for the adoption. Raises SheepError; safe to repeat."""
    found = await read_map(store, keys)
    if found and (restore := found.map.restore):
        # The key may outlive this restore, in etcd or in an export, and must not bind a later one.
        await store.commit(Transaction([], [Put(keys.unadopted, b"%d" % restore.epoch)]))


async def unadopted(store: Store, keys: Keys) -> ClusterMap | None:
    """Return the cluster map if no adoption has succeeded since its restore."""
    if (mark := await store.get(keys.unadopted)) is None:
        return None
    found = await read_map(store, keys)
    if found and found.map.restore and mark.value == b"%d" % found.map.restore.epoch:
        return found.map
    return None


async def awaits_adoption(store: Store, keys: Keys) -> bool:
    """Return whether writers and backups must wait, because a disk may have a later map.

    Each map has a layer of its own. So there is no such map if no drive has a later layer.
    """
    found = await unadopted(store, keys)
    if found is None or found.restore is None:
        return False
    return found.awaits_saved_maps or found.restore.seen.layer > found.restore.known.layer


def awaited(cluster_map: ClusterMap, alive: Collection[int], *, is_late: bool = False) -> list[int]:
    """Return the nodes that may have a newer map, if the leader must wait for them."""
    if not cluster_map.awaits_saved_maps:
        return []
    up = {node.id for node in cluster_map.nodes.values() if node.state is not NodeState.DOWN}
    absent = sorted(up.difference(alive))
    votes = count_votes((cluster_map.nodes[node].zone, node in alive) for node in up)
    return [] if is_late and votes.is_majority else absent


def reasons_to_hold(cluster_map: ClusterMap) -> list[str]:
    """Say why the hold does not end by itself."""
    if cluster_map.restore is None:
        return []
    found = cluster_map.restore.doubts()
    if cluster_map.awaits_saved_maps:
        return ["nothing is served until the nodes have started and compared their maps", *found]
    if down := [n.id for n in cluster_map.nodes.values() if n.state is NodeState.DOWN]:
        found.insert(0, f"node {', '.join(map(str, down))} must be started, or removed")
    return found


async def release(store: Store, keys: Keys, accepted: Collection[str] | None = None) -> bool:
    """End the hold, unless it has reasons beyond those `accepted`; return whether it has ended.

    Raises SheepError; safe to repeat.
    """
    while found := await read_map(store, keys):
        current = found.map
        if current.restore is None:
            break
        if accepted is not None and set(reasons_to_hold(current)).difference(accepted):
            return False
        await write_map(store, keys, found, replace(current, restore=None).with_changes())
    return True


async def release_if_settled(store: Store, keys: Keys, cluster_map: ClusterMap) -> None:
    """End a hold that has no reason. Raises SheepError."""
    if reasons_to_hold(cluster_map):
        return
    # The map calls an absent node up until the leader votes it out. One with a key has checked in.
    alive, _ = await store.list(keys.alive)
    if {kv.key for kv in alive}.issuperset(map(keys.alive_node, cluster_map.nodes)):
        await release(store, keys, accepted=())


async def stop_waiting(store: Store, keys: Keys) -> None:
    """Let the leader go on with the newest map so far; the hold stays. Raises SheepError."""
    while found := await read_map(store, keys):
        current = found.map
        if not current.awaits_saved_maps:
            return
        await write_map(store, keys, found, current.with_changes())


def unheard(cluster_map: ClusterMap) -> list[int]:
    """Return the nodes that may have writes which an unfinished recovery knows nothing of."""
    nodes = cluster_map.nodes.values() if cluster_map.restore else ()
    return sorted(node.id for node in nodes if node.state is NodeState.DOWN)
