"""Continuing without nodes that will never come back: what it costs, and the decision.

Always holds:
- The operator's decision is one record in etcd, written only if the same groups and stripes wait
  for the same nodes as when the losses were assessed. The leader applies it at most once.
- The same transaction records the loss, so that it is not forgotten once the groups go on.
  The leader deletes that record if no group does.
- Before that, the surviving nodes fence every holder that any node knows to be replaced (I6). They
  cannot learn this from the groups' former members, which are gone.
"""

from __future__ import annotations

import math
import secrets
from collections.abc import AsyncIterator, Callable, Collection, Iterable
from contextlib import suppress
from dataclasses import replace

import trio

from sheepfs.admin.base.client import Client, with_catalog
from sheepfs.admin.base.session import Session
from sheepfs.admin.nodes.loss_assessment import (
    Assessment,
    Damage,
    Survivor,
    assess,
    choose,
    covered_by,
    group_of,
    waiting_groups,
    waiting_stripes,
)
from sheepfs.admin.repair.damage import all_files
from sheepfs.cluster.cluster import Cluster
from sheepfs.core.clustermap import ClusterMap, NodeState
from sheepfs.core.errors import (
    CorruptError,
    FencedError,
    ObjectNotFoundError,
    SnapshotNotFoundError,
    TerminalError,
    UnreachableError,
)
from sheepfs.core.fence_table import FenceTable, ids_of
from sheepfs.core.geometry import data_object, layer_of, map_object
from sheepfs.core.kv import KeyValue, Put, Transaction, Unchanged
from sheepfs.core.names import DIGEST, LOSS
from sheepfs.core.records import AcceptedLoss, FencingRecord, LockRecord, SnapshotRecord
from sheepfs.core.runs import set_bits
from sheepfs.core.splitting import groups_of_stripe, stripe_of
from sheepfs.core.stored_map import stored_entries
from sheepfs.core.stripes import POOL_SHIFT
from sheepfs.core.wire import Op
from sheepfs.metadata.catalog import Catalog
from sheepfs.metadata.roots import RootMap
from sheepfs.metadata.snapshot_records import Snapshot
from sheepfs.net.object_lists import learn_fences
from sheepfs.net.pack_usage import objects_of
from sheepfs.net.router import Router
from sheepfs.replication.inventory import Inventory, list_group, take_inventory
from sheepfs.replication.object_reader import ObjectReader

LEADER_ACTS_S = 15.0
CALL_TIMEOUT_S = 10.0
LINKS_S = 5.0


async def assess_loss(client: Client) -> tuple[ClusterMap, Assessment]:
    """Return the map, and what is lost if the nodes that it waits for never return.

    Raises SheepError: a node that is up, or etcd, does not answer.
    """
    cluster_map, _ = await client.session.known_map()
    if not (waiting_groups(cluster_map) or waiting_stripes(cluster_map)):
        return cluster_map, Assessment()
    async with client.connect() as cluster:
        return cluster_map, await _scan(cluster, cluster_map)


async def accept_loss(client: Client, cluster_map: ClusterMap, losses: Assessment) -> None:
    """Give up what `assess_loss` returned, and wait until its groups and stripes go on.

    Raises:
        TerminalError: nodes came or went meanwhile.
        UnreachableError: no node is up, or no leader acts.
    """
    session, assessed = client.session, _situation(cluster_map)
    if all(node.state is NodeState.DOWN for node in cluster_map.nodes.values()):
        raise UnreachableError("no node is up that could take over: start one, or add one")
    chosen = {
        (s.pool, s.pg): (s.node, cluster_map.nodes[s.node].incarnation) for s in losses.survivors
    }
    # A stripe goes on with all its other nodes. Older leaders skip these rows.
    chosen |= {(stripe.pool, stripe.pg): (0, 0) for stripe in losses.stripes}
    async with client.connect() as cluster:
        await _fence(session, cluster, losses.survivors)
    await _forget_digests(client, losses)
    while True:
        # Other groups may be recovering, with a new map each second.
        now, revision = await session.known_map()
        if _situation(now) != assessed:
            raise TerminalError(
                "the cluster changed meanwhile, and nothing was given up: run the command again"
            )
        put = Put(session.keys.accepted_loss, AcceptedLoss.of(now.epoch, chosen).encode())
        unchanged = Unchanged(session.keys.map, revision)
        groups = [(s.pool, s.pg) for s in losses.survivors]
        waited_for = {node for s in losses.survivors for node in s.waits_for}
        down = [node for node in waited_for if now.nodes[node].state is NodeState.DOWN]
        record = await client.catalog.losses.as_change(now, groups, losses.families, down)
        if await session.store.commit(Transaction([unchanged], [put, *record])) is not None:
            break
    if left := await _wait(session):
        raise TerminalError(
            f"{left} groups or stripes still wait, as a node changed meanwhile or the leader runs"
            " an older version: look again with sheepctl cluster recover"
        )


async def _forget_digests(client: Client, losses: Assessment) -> None:
    """Have backups compare anew the snapshots whose contents stale replicas may change."""
    stale = {
        losses.names.get(what) for what, hit in losses.damage.items() if hit.old + hit.maps_old
    }
    if stale:
        await _stamp(client.catalog, lambda each: each.file in stale)


@with_catalog
async def note_restored(catalog: Catalog, oids: Collection[int]) -> None:
    """Have backups compare anew the snapshots that may name objects restored from quarantine."""
    families = {await catalog.layers.family_of(layer) for layer in set(map(layer_of, oids))}
    await _stamp(catalog, lambda each: each.record.family in families)


async def _stamp(catalog: Catalog, is_changed: Callable[[Snapshot], bool]) -> None:
    """Remove the digests of snapshots, and stamp them.

    The stamp keeps a backup that is running from noting what it has computed before.
    """
    stamp = {LOSS: secrets.token_hex(4)}

    def edit(record: SnapshotRecord) -> SnapshotRecord:
        rest = {key: text for key, text in record.attributes.items() if key != DIGEST}
        return replace(record, attributes=rest | stamp)

    done: set[int] = set()
    while True:
        # Also a disk's later ones, even if they are taken meanwhile: they may inherit a digest.
        found = sorted(await catalog.snapshots.all(), key=lambda each: each.record.id)
        first = {each.record.vdi: each.record.id for each in found[::-1] if is_changed(each)}
        hit = [each for each in found if each.record.id >= first.get(each.record.vdi, math.inf)]
        if not (due := [each for each in hit if each.record.id not in done]):
            return
        for each in due:
            done.add(each.record.id)
            with suppress(SnapshotNotFoundError):
                await catalog.snapshots.update(each.record.vdi, each.tag, edit)


def _situation(cluster_map: ClusterMap) -> object:
    """Return all that an assessment depends on."""
    runs = {n.id: (n.incarnation, n.state is NodeState.DOWN) for n in cluster_map.nodes.values()}
    return runs, cluster_map.splits, waiting_groups(cluster_map), waiting_stripes(cluster_map)


async def _scan(cluster: Cluster, cluster_map: ClusterMap) -> Assessment:
    await cluster.router.wait_links(LINKS_S)
    found = await take_inventory(cluster.router) if waiting_groups(cluster_map) else Inventory()
    for node in cluster_map.nodes.values():
        if node.state is not NodeState.DOWN and node.id in found.unanswered:
            raise UnreachableError(
                f"node {node.id} did not list its objects ({found.unanswered[node.id]}): cannot "
                "assess the loss"
            )
    packed = await _in_waiting_stripes(cluster.router, cluster_map, found)
    named: list[tuple[str, int]] = []
    unreadable: list[tuple[str, int]] = []
    reader = ObjectReader(cluster.router, 0)
    files = {each.record.map: each.file for each in await cluster.catalog.snapshots.all()}
    size_of = {each.record.map: each.record.size for each in await all_files(cluster.catalog)}
    names: dict[str, str] = {}
    sizes: dict[str, int] = {}
    families: dict[int, list[str]] = {}
    for roots in (await cluster.catalog.roots.all()).values():
        families[roots.family] = [root.what for root in roots.maps]
        for root in roots.maps:
            if root.map in size_of:
                sizes[root.what] = max(size_of[root.map], sizes.get(root.what, 0))
            if root.map in files:
                names[root.what] = files[root.map]
            touched = _touched(cluster_map, reader, root, packed, unreadable)
            named += [(root.what, oid) async for oid in touched]
    losses = assess(cluster_map, found.replicas, named, packed, sizes)
    for family, whats in families.items():
        if hit := [losses.damage[what] for what in whats if what in losses.damage]:
            losses.families[family] = any(each.maps_old or each.maps_lost for each in hit)
    for what, oid in unreadable:
        losses.damage.setdefault(what, Damage()).unknown += covered_by(oid, sizes.get(what))
    losses.unreadable = sorted({what for what, _ in unreadable})
    losses.names = {what: name for what, name in names.items() if what in losses.damage}
    return losses


async def _in_waiting_stripes(
    router: Router, cluster_map: ClusterMap, found: Inventory
) -> set[int]:
    """Return the objects that name a pack of a stripe that waits."""
    stripes = {(stripe.pool, stripe.pg) for stripe in waiting_stripes(cluster_map)}
    pools = cluster_map.used_pools
    groups = {g for _, pg in stripes for g in groups_of_stripe(cluster_map, pg) if g[0] in pools}

    def is_hit(oid: int, packs: Iterable[int]) -> bool:
        pg = group_of(cluster_map, oid)[1]
        return any((p >> POOL_SHIFT, stripe_of(cluster_map, pg, p)) in stripes for p in packs)

    hit: set[int] = set()
    for group in sorted(groups - waiting_groups(cluster_map).keys()):
        hit |= {row.oid for row in await list_group(router, *group) if is_hit(row.oid, row.packs)}
    # A group that waits has no member that would answer LIST.
    survivors = [s for s in choose(cluster_map, found.replicas) if (s.pool, s.pg) in groups]
    for node in sorted({s.node for s in survivors if s.objects}):
        its = {(s.pool, s.pg) for s in survivors if s.node == node}
        oids = {oid for oid in found.replicas if group_of(cluster_map, oid) in its}
        if (link := router.link(node)) is None:
            raise UnreachableError(f"node {node} cannot be reached: cannot assess the loss")
        uses = await objects_of(link, set(map(layer_of, oids)))
        hit |= {use.oid for use in uses if use.oid in oids and is_hit(use.oid, use.packed)}
    return hit


async def _touched(
    cluster_map: ClusterMap,
    reader: ObjectReader,
    root: RootMap,
    packed: Collection[int],
    unreadable: list[tuple[str, int]],
) -> AsyncIterator[int]:
    """Yield a map's own objects and those it names, if their groups wait or they are `packed`."""
    waiting = waiting_groups(cluster_map)
    for number in set_bits(root.maps):
        oid = map_object(root.map, number)
        if group_of(cluster_map, oid) in waiting:
            yield oid
            continue
        try:
            async for index, layer in stored_entries(reader, root.map, 1 << number):
                oid = data_object(layer, index)
                if oid in packed or group_of(cluster_map, oid) in waiting:
                    yield oid
        except (ObjectNotFoundError, CorruptError):
            unreadable.append((root.what, map_object(root.map, number)))


async def _fence(session: Session, cluster: Cluster, survivors: Iterable[Survivor]) -> None:
    """Fence, on the surviving nodes, every token that is known to be replaced."""
    router = cluster.router
    await router.wait_links(LINKS_S)
    fences = FenceTable()
    for node in router.map.nodes.values():
        if node.state is NodeState.DOWN:
            continue
        link = router.link(node.id)
        if link is None:
            raise UnreachableError(f"node {node.id} cannot be reached: nothing was given up")
        await learn_fences(link, router.map.epoch, fences, fences.learn)
    known = await session.catalog.records.get(session.keys.fencing, FencingRecord)
    for kv in (await session.store.list(session.keys.locks))[0]:
        vdi, token = token_of(kv, known or FencingRecord())
        fences.learn({vdi: token})
    for node_id in sorted({survivor.node for survivor in survivors}):
        link = router.link(node_id)
        if link is None:
            raise UnreachableError(f"node {node_id} cannot be reached: nothing was given up")
        for key, token in fences.tokens.items():
            first, last = ids_of(key)
            try:
                await link.call(
                    Op.FENCE, vdi=last, span=last - first, token=token, timeout_s=CALL_TIMEOUT_S
                )
            except FencedError:
                continue  # It knows of a newer holder.


def token_of(lock: KeyValue, fencing: FencingRecord) -> tuple[int, int]:
    """Return the VDI of a lock, and its holder's token."""
    record = LockRecord.decode(lock.value)
    return record.vdi, record.token or fencing.token(lock.create_revision)


async def _wait(session: Session) -> int:
    """Wait for the leader to act; return how many groups and stripes are still waiting."""
    with trio.move_on_after(LEADER_ACTS_S):
        async with session.store.watch(session.keys.accepted_loss) as hints:
            async for _ in hints:
                if await session.store.get(session.keys.accepted_loss) is None:
                    after = await session.cluster_map()
                    return len(waiting_groups(after)) + len(waiting_stripes(after))
    raise UnreachableError("no leader has carried out the request yet: see sheepctl cluster status")
