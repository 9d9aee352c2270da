"""A pause or a limit never holds back a group that takes no writes; and no retry spins."""

from contextlib import asynccontextmanager
from types import SimpleNamespace

import pytest
import trio

from e2e.soak import slow
from fakes.static_cluster import static_cluster
from fakes.waiting import wait_until
from sheepfs.core.clustermap import PlacementGroup
from sheepfs.core.errors import UnreachableError
from sheepfs.core.geometry import data_object, make_layer
from sheepfs.core.records import RecoveryRecord
from storaged.recovery.backoff import LONGEST_S, Backoff
from storaged.recovery.join_queue import JoinQueue
from storaged.recovery.recovery import PAUSED
from storaged.replica.joining import Join, JoinedGroup
from storaged.replica.local import RETRY_DELAY_S

OIDS = [data_object(make_layer(1, 0, 3), index) for index in range(16)]


@asynccontextmanager
async def never(*_):
    await trio.sleep_forever()
    yield


@slow
@pytest.mark.parametrize("setting", [RecoveryRecord(paused=True), RecoveryRecord(parallel=1)])
async def test_a_group_that_loses_its_second_member_is_resynced_past_all_limits(
    tmp_path, monkeypatch, setting
):
    async with static_cluster(tmp_path) as (cluster, _):
        node = cluster.nodes[3]
        for oid in OIDS:
            cluster.nodes[1].probe.write(oid, 0, b"a" * 4096, 1, create=True)
            cluster.nodes[2].probe.write(oid, 0, b"a" * 4096, 1, create=True)
        for each in cluster.nodes.values():
            each.replica.pacer.follow(lambda: setting)
            monkeypatch.setattr(each.replica.pacer, "piece", never)
            monkeypatch.setattr(each.replica.pacer, "turn", lambda _: trio.sleep_forever())
        cluster.publish([1, 2], [3])
        recovery = node.recovery
        await wait_until(lambda: recovery.progress.waits or recovery._slots.borrowed_tokens)

        stopped = node.replica.gate.place_of(OIDS[0])
        groups, epoch = list(cluster.map.pools[3]), cluster.map.epoch + 1
        groups[stopped[1]] = PlacementGroup(epoch, (1,), (3,))
        cluster._set(epoch, {3: tuple(groups)})
        await wait_until(lambda: cluster.map.writable(*stopped))
        for oid in OIDS:
            assert node.store.has(oid) == (node.replica.gate.place_of(oid) == stopped)
        if setting.paused:
            await wait_until(lambda: recovery.progress.waits == PAUSED)


def test_groups_are_sorted_once_for_each_map_and_tried_once():
    joins = [Join(JoinedGroup(3, pg, 1)) for pg in range(100)]
    gate, urgent, ranked = SimpleNamespace(map=SimpleNamespace(epoch=1)), {7}, []

    def urgency(join):
        ranked.append(join)
        return (join.group.pg in urgent,)

    queue = JoinQueue(
        gate, SimpleNamespace(current=lambda: joins, is_current=lambda _: True), urgency
    )
    assert [queue.pop().group.pg for _ in range(3)] == [7, 0, 1]
    gate.map.epoch, urgent = 2, {7, 99}
    assert [join.group.pg for join in iter(queue.pop, None)] == [99, *range(2, 7), *range(8, 99)]
    assert len(ranked) == 2 * len(joins)


async def test_pauses_grow_while_attempts_fail_or_take_long(autojump_clock):
    backoff = Backoff()
    assert backoff.pause_s == RETRY_DELAY_S
    await trio.sleep(5)
    assert RETRY_DELAY_S < backoff.pause_s < LONGEST_S
    await trio.sleep(3600)
    assert backoff.pause_s == LONGEST_S


@slow
async def test_a_round_yields_between_groups_whose_source_is_out_of_reach(tmp_path, monkeypatch):
    steps = []

    async def fail_at_once(_):
        steps.append(trio.lowlevel.current_task()._schedule_points)
        raise UnreachableError("no sync member of the group can be reached")

    async with static_cluster(tmp_path) as (cluster, _):
        monkeypatch.setattr("storaged.recovery.recovery.PARALLEL_GROUPS", 1)
        monkeypatch.setattr(cluster.nodes[3].recovery, "_join", fail_at_once)
        cluster.publish([1, 2], [3])
        groups = len(cluster.map.pools[3])
        await wait_until(lambda: len(steps) >= groups)
        assert len(set(steps[:groups])) == groups, "the task yields after each attempt"
