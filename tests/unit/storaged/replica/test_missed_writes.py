"""Frames of writes at a joining node, which has some of their objects and lacks others."""

from contextlib import asynccontextmanager
from unittest.mock import Mock

import pytest
import trio

from fakes.static_cluster import static_cluster
from fakes.waiting import wait_until
from sheepfs.core.errors import Status
from sheepfs.core.records import RecoveryRecord
from sheepfs.core.wire import Op
from unit.storaged.replica.test_segment_changes import Holder, row
from unit.storaged.store.segments.rig import block, oid

HAS, LACKS = oid(1), oid(2)


@asynccontextmanager
async def joining(path):
    """Node 1 has both objects at version 1. Node 2, the sync member, has `LACKS` at version 9."""
    async with static_cluster(path, nodes=2) as (cluster, router):
        holder = Holder(cluster, router)
        for number, node in cluster.nodes.items():
            node.probe.write(HAS, 0, block(1), 1, create=True)
            node.probe.write(LACKS, 0, block(1), 9 if number == 2 else 1, create=True)
        holder.node.replica.pacer.follow(lambda: RecoveryRecord(paused=True))
        cluster.publish([2], [1])
        joins = holder.node.replica.local.joins
        await wait_until(lambda: HAS in joins.of(HAS).in_sync)

        def write(*rows):
            holder.write(*[row(*each, epoch=cluster.map.epoch) for each in rows])

        write((HAS, 1))
        assert not any(await holder.answers())
        yield cluster, holder, write, joins.of(LACKS)


async def test_missed_writes_neither_split_a_batch_nor_take_a_task(tmp_path):
    async with joining(tmp_path) as (_, holder, write, join):
        replica = holder.node.replica
        replica.changes._write = batches = Mock(wraps=replica.changes._write)
        replica.resyncer.note_missed = None
        write((HAS, 2), (LACKS, 1), (HAS, 3), (LACKS, 2), (HAS, 4))
        assert not any(await holder.answers())
        assert batches.call_count == 1
        assert [replica.local.version(name) for name in (HAS, LACKS)] == [5, 1]
        assert join.missed == {LACKS: 9}


async def test_a_refused_write_between_missed_ones_is_answered_in_its_place(tmp_path):
    async with joining(tmp_path) as (_, holder, write, _):
        write((HAS, 2), (LACKS, 1), (HAS, 7), (LACKS, 2), (HAS, 3))
        assert await holder.answers() == [0, 0, Status.STALE_OBJECT, 0, 0]
        assert holder.node.store.get(HAS).version == 4


@pytest.mark.parametrize("cause", ["fences", "peering"])
async def test_a_batch_is_refused_like_a_single_write(tmp_path, cause):
    async with joining(tmp_path) as (_, holder, write, join):
        if cause == "fences":
            join.knows_fences = False
            holder.node.recovery._learn_from = lambda *_: trio.sleep_forever()
        else:
            holder.node.replica.gate.peering.add(join.group[:2])
        write((HAS, 2))
        assert await holder.answers() == [Status.BUSY]


@pytest.mark.parametrize("cause", ["older", "error", "silent", "complete", "regrouped"])
async def test_no_write_is_missed_without_a_valid_confirmation(tmp_path, monkeypatch, cause):
    def stat(client, header, payload):
        join.is_complete = cause == "complete"
        if cause == "regrouped":
            holder.node.replica.local.joins.is_current = lambda _: False
        if cause != "silent":
            status = Status.BUSY if cause == "error" else Status.OK
            client.reply(header, status=status, version=1 if cause == "older" else 9)

    monkeypatch.setattr("storaged.replica.resync_from_peer.PATIENCE_S", 0)
    if cause == "silent":
        monkeypatch.setattr("storaged.replica.missed_writes.TIMEOUT_S", 0)
    async with joining(tmp_path) as (cluster, holder, write, join):
        cluster.nodes[2].replica.handlers[Op.STAT] = stat
        write((LACKS, 1), (LACKS, 2))
        assert all(await holder.answers())
        assert not join.missed
        assert not holder.node.replica.requests.is_held(LACKS)
