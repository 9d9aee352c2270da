"""When a node that rejoins believes its index, and when it reads its data."""

from __future__ import annotations

from contextlib import asynccontextmanager

import pytest

from e2e.soak import slow
from fakes.static_cluster import static_cluster
from fakes.waiting import wait_until
from sheepfs.core.errors import CorruptError
from sheepfs.core.geometry import data_object, make_layer
from sheepfs.core.wire import Op
from storaged.recovery.batches import Batch
from storaged.replica.damage import DAMAGED
from storaged.replica.resync_from_peer import Transfer
from storaged.store.segments import bulk_reads, reading
from unit.storaged.replica.one_object import BLOCK, read

pytestmark = slow
BASE, HEIR = (data_object(make_layer(serial, 2, 2), 0) for serial in (1, 2))
OLD, NEW = b"a" * BLOCK, b"b" * BLOCK
ROTTEN = 5
before_and_after_a_snapshot = pytest.mark.parametrize("oid", [BASE, HEIR], ids=["plain", "heir"])


@asynccontextmanager
async def missed_write(path, oid, nodes=2):
    """Node 1 lacks a write to the first block of `oid`, and another block has rotted there."""
    async with static_cluster(path, nodes, copies=2) as (cluster, _):
        for number, node in cluster.nodes.items():
            node.probe.write(BASE, 0, OLD * 8, 1, create=True)
            if number != 1:
                node.probe.write(oid, 0, NEW, 2, base=BASE if oid == HEIR else None)
        await cluster.nodes[1].probe.spoil(BASE, ROTTEN * BLOCK)
        yield cluster


async def rejoin(cluster, away=()):
    cluster.publish([node for node in cluster.nodes if node not in (1, *away)], [1], away=away)
    await wait_until(lambda: all(1 in group.sync for group in cluster.map.pools[2]))


def count_blocks_read(monkeypatch, node):
    counts = []

    def counting(usual):
        def load(files, addresses, *more):
            if files is node.probe._state.files:
                counts.append(len(addresses))
            return usual(files, addresses, *more)

        return load

    monkeypatch.setattr(reading, "_from_drive", counting(reading._from_drive))
    monkeypatch.setattr(bulk_reads, "_read", counting(bulk_reads._read))
    return counts


@before_and_after_a_snapshot
async def test_unchanged_blocks_are_not_read_and_rot_is_still_found(tmp_path, monkeypatch, oid):
    async with missed_write(tmp_path, oid) as cluster:
        counts = count_blocks_read(monkeypatch, cluster.nodes[1])
        await rejoin(cluster)
        assert sum(counts) == 0
        assert [read(cluster, 1, oid, block) for block in (0, 1)] == [NEW, OLD]
        with pytest.raises(CorruptError):
            read(cluster, 1, oid, ROTTEN)
        await cluster.nodes[1].replica.trust.repair(oid)
        assert sum(counts) >= 8
        assert read(cluster, 1, oid, ROTTEN) == OLD


DOUBTS = {
    "behind": lambda local: local.directory.mark_behind(),
    "marked": lambda local: local.store.set_damaged(BASE, True),
    "on record": lambda local: local.damage.examine_soon(BASE, DAMAGED),
    "record full": lambda local: local.damage.overflowed(DAMAGED, local.gate.place_of(BASE)),
}


@pytest.mark.parametrize("doubt", DOUBTS)
async def test_a_doubtful_copy_is_read_and_repaired(tmp_path, doubt):
    async with missed_write(tmp_path, BASE) as cluster:
        DOUBTS[doubt](cluster.nodes[1].replica.local)
        await rejoin(cluster)
        assert read(cluster, 1, BASE, ROTTEN) == OLD


@before_and_after_a_snapshot
@pytest.mark.parametrize("away", [(), (3,)])
async def test_a_copy_that_is_to_replace_another_is_read_and_repaired(tmp_path, oid, away):
    async with missed_write(tmp_path, oid, nodes=3) as cluster:
        await rejoin(cluster, away)
        assert read(cluster, 1, oid, ROTTEN) == OLD


@before_and_after_a_snapshot
async def test_damage_that_is_found_during_a_batch_is_repaired(tmp_path, monkeypatch, oid):
    async def ask_after_a_scrub(batch, *request):
        await cluster.nodes[1].store.check(BASE)
        return await ask(batch, *request)

    ask = Batch._ask
    monkeypatch.setattr(Batch, "_ask", ask_after_a_scrub)
    async with missed_write(tmp_path, oid) as cluster:
        await rejoin(cluster)
        assert read(cluster, 1, oid, ROTTEN) == OLD


async def test_damage_that_is_found_during_the_pull_is_not_forgotten(tmp_path, monkeypatch):
    async def ask_after_a_scrub(transfer, *flags, **part):
        await cluster.nodes[1].store.check(BASE)
        return await ask(transfer, *flags, **part)

    ask = Transfer.ask
    monkeypatch.setattr(Transfer, "ask", ask_after_a_scrub)
    async with missed_write(tmp_path, BASE) as cluster:
        del cluster.nodes[2].server.handlers[Op.PULL_MANY]  # As in release 0.5.
        await rejoin(cluster)
        assert read(cluster, 1, BASE, ROTTEN) == OLD
