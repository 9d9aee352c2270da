"""`sheepctl cluster recover`: continue without nodes that will never come back.

Always holds:
- Without `--accept-loss` nothing is changed.
- The operator's decision is one record in etcd, written only if the map is unchanged since the
  losses were shown. The leader applies it at most once, in a new epoch, and skips changed groups.
- Before that, the surviving nodes fence every holder that any node knows to be replaced (I6). They
  cannot learn this from the groups' former members, which are gone.
"""

from __future__ import annotations

from argparse import Namespace
from collections.abc import AsyncIterator, Iterable
from dataclasses import asdict

import trio

from sheepctl.output import answer, confirm, print_table
from sheepfs.api.analysis.loss_assessment import (
    Assessment,
    Survivor,
    assess,
    group_of,
    waiting_groups,
)
from sheepfs.api.session import Session, open_cluster, open_session
from sheepfs.api.text import moment
from sheepfs.api.units import format_size
from sheepfs.cluster.cluster import Cluster
from sheepfs.cluster.space_used import stored_entries
from sheepfs.core.clustermap import ClusterMap, NodeState
from sheepfs.core.errors import (
    CorruptError,
    FencedError,
    ObjectNotFoundError,
    TerminalError,
    UnreachableError,
)
from sheepfs.core.fence_table import FenceTable
from sheepfs.core.geometry import OBJECT_SIZE, data_object, map_object
from sheepfs.core.kv import KeyValue, Put, Transaction, Unchanged
from sheepfs.core.records import AcceptedLoss, FencingRecord, LockRecord
from sheepfs.core.runs import set_bits
from sheepfs.core.wire import Op
from sheepfs.metadata.roots import RootMap
from sheepfs.net.object_lists import learn_fences
from sheepfs.replication.inventory import take_inventory
from sheepfs.replication.object_reader import ObjectReader
from sheepfs.service import go_first_without_memory

LEADER_ACTS_S = 15.0
CALL_TIMEOUT_S = 10.0
LINKS_S = 5.0


async def cluster_recover(arguments: Namespace) -> int:
    go_first_without_memory()  # It takes a kilobyte for each object.
    async with open_session(arguments) as session:
        cluster_map, map_revision = await session.known_map()
    if not waiting_groups(cluster_map):
        return answer(
            arguments,
            {**asdict(Assessment()), "done": False},
            "no group waits for nodes that are down: nothing to give up",
        )
    async with open_cluster(arguments) as cluster:
        losses = await _scan(cluster, cluster_map)
    if not arguments.json:
        _print(cluster_map, losses)
    if not arguments.accept_loss:
        answer(
            arguments,
            {**asdict(losses), "done": False},
            "",
            "Start these nodes again if you can: then nothing is lost.",
            "If they will never come back: sheepctl cluster recover --accept-loss",
        )
        return 1
    if not arguments.yes:
        nodes = ", ".join(map(str, losses.waits_for))
        confirm(
            f"Give up for good what only nodes {nodes} have, and go on?", "nothing was given up"
        )
    async with open_session(arguments) as session, open_cluster(arguments) as cluster:
        await _accept(session, cluster, cluster_map, map_revision, losses)
    return answer(
        arguments,
        {**asdict(losses), "done": True},
        f"{len(losses.survivors)} groups go on. What is lost reads as an I/O error;"
        " sheepctl cluster check lists it",
    )


async def _accept(
    session: Session,
    cluster: Cluster,
    cluster_map: ClusterMap,
    map_revision: int,
    losses: Assessment,
) -> None:
    """Record the decision, and wait until the groups resume. Raises SheepError: they do not."""
    chosen = {
        (s.pool, s.pg): (s.node, cluster_map.nodes[s.node].incarnation) for s in losses.survivors
    }
    word = AcceptedLoss.of(cluster_map.epoch, chosen)
    await _fence(session, cluster, losses.survivors)
    put = Put(session.keys.accepted_loss, word.encode())
    unchanged = Unchanged(session.keys.map, map_revision)
    if await session.store.commit(Transaction([unchanged], [put])) is None:
        raise TerminalError("the cluster changed meanwhile, and nothing was given up: look again")
    if left := await _wait(session):
        raise TerminalError(
            f"{len(left)} groups still wait, as a node changed meanwhile: look again with"
            " sheepctl cluster recover"
        )


async def _scan(cluster: Cluster, cluster_map: ClusterMap) -> Assessment:
    """Find out what is lost. Raises SheepError: a node or etcd does not answer."""
    await cluster.router.wait_links(LINKS_S)
    found = await take_inventory(cluster.router)
    for node in cluster_map.nodes.values():
        if node.state is not NodeState.DOWN and node.id in found.unanswered:
            raise UnreachableError(
                f"node {node.id} did not list its objects ({found.unanswered[node.id]}): cannot "
                "assess the loss"
            )
    named: list[tuple[str, int]] = []
    unreadable: set[str] = set()
    reader = ObjectReader(cluster.router, 0)
    for roots in (await cluster.catalog.roots.all()).values():
        for root in roots.maps:
            touched = _touched(cluster_map, reader, root, unreadable)
            named += [(root.what, oid) async for oid in touched]
    losses = assess(cluster_map, found.replicas, named)
    losses.unreadable = sorted(unreadable)
    return losses


async def _touched(
    cluster_map: ClusterMap, reader: ObjectReader, root: RootMap, unreadable: set[str]
) -> AsyncIterator[int]:
    """Yield a map's own objects and the objects it names, if their groups are waiting."""
    waiting = waiting_groups(cluster_map)
    for number in set_bits(root.maps):
        oid = map_object(root.map, number)
        if group_of(cluster_map, oid) in waiting:
            yield oid
            continue
        try:
            async for index, layer in stored_entries(reader, root.map, 1 << number):
                oid = data_object(layer, index)
                if group_of(cluster_map, oid) in waiting:
                    yield oid
        except (ObjectNotFoundError, CorruptError):
            unreadable.add(root.what)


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
        for vdi, token in fences.tokens.items():
            try:
                await link.call(Op.FENCE, vdi=vdi, token=token, timeout_s=CALL_TIMEOUT_S)
            except FencedError:
                continue  # It knows of a newer holder.


def token_of(lock: KeyValue, fencing: FencingRecord) -> tuple[int, int]:
    """Return the VDI of a lock, and its holder's token."""
    record = LockRecord.decode(lock.value)
    return record.vdi, record.token or fencing.token(lock.create_revision)


async def _wait(session: Session) -> list[tuple[int, int]]:
    """Wait for the leader to act; return the groups that are still waiting."""
    with trio.move_on_after(LEADER_ACTS_S):
        async with session.store.watch(session.keys.accepted_loss) as hints:
            async for _ in hints:
                if await session.store.get(session.keys.accepted_loss) is None:
                    return list(waiting_groups(await session.cluster_map()))
    raise UnreachableError("no leader acts upon it yet: see sheepctl cluster status")


def _print(cluster_map: ClusterMap, losses: Assessment) -> None:
    print(f"{len(losses.survivors)} groups wait for nodes that are down:")
    for node_id in losses.waits_for:
        node = cluster_map.nodes[node_id]
        state = f"down since {moment(node.down_since)}" if node.down_since else str(node.state)
        print(f"  node {node_id} at {node.address}, {state}")
    print()
    rows = []
    by_node: dict[tuple[tuple[int, ...], int], list[Survivor]] = {}
    for survivor in losses.survivors:
        by_node.setdefault((survivor.waits_for, survivor.node), []).append(survivor)
    for (waited, node_id), some in sorted(by_node.items()):
        objects = sum(s.objects for s in some)
        rows.append((len(some), ", ".join(map(str, waited)), f"node {node_id}", objects))
    print_table((">GROUPS", "WAIT FOR NODES", "WOULD GO ON WITH", ">OBJECTS THERE"), rows)
    print()
    if losses.unreadable:
        print(
            f"Parts of the maps of {', '.join(losses.unreadable)} were lost before: what they name"
            " is not counted."
        )
    if not losses.damage:
        print("No VDI and no snapshot has anything in these groups.")
        return
    print_table(
        ("VDI OR SNAPSHOT", ">LOST", ">MAY BE OLD", "ITS MAP"),
        (
            (
                what,
                format_size(damage.lost * OBJECT_SIZE),
                format_size(damage.old * OBJECT_SIZE),
                _map_state(damage.maps_lost, damage.maps_old),
            )
            for what, damage in sorted(losses.damage.items())
        ),
    )
    print(
        "\nLost: reads and writes there fail with an I/O error; restore it from a backup."
        "\nMay be old: reads as it was when the node that goes on with it last was a full member."
    )


def _map_state(lost: int, old: int) -> str:
    states = []
    if lost:
        states.append(f"LOST in {lost} parts of 2 TiB, with all data there")
    if old:
        states.append(f"may be old in {old} parts of 2 TiB")
    return ", ".join(states) or "good"
