"""The pace of recovery; what it does is tested with whole clusters."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import trio
from trio.testing import MockClock

from fakes.static_cluster import StaticCluster, static_cluster
from fakes.waiting import wait_until
from sheepfs.core.clustermap import PlacementGroup
from sheepfs.core.errors import RecoveringError
from sheepfs.core.geometry import data_object, make_layer
from sheepfs.core.records import RecoveryRecord
from sheepfs.core.wire import Buffer, Header, Op
from sheepfs.net.object_lists import list_piece
from storaged.net.server import Client
from storaged.recovery import recovery as recovery_module
from storaged.recovery.recovery import Recovery
from storaged.replica.joining import Join, Plan
from storaged.replica.local import RETRY_DELAY_S


class Stuck(Recovery):
    """Never done; the map changes while it works."""

    def __init__(self) -> None:
        self.local: Any = SimpleNamespace(joins=None, map_changed=trio.Event())
        replica: Any = SimpleNamespace(local=self.local)
        super().__init__(replica, self._told, trio.lowlevel.checkpoint)
        self.rounds = 0

    def change_map(self) -> None:
        self.local.map_changed.set()
        self.local.map_changed = trio.Event()

    async def _told(self, groups: object) -> None: ...

    async def _learn_fences(self) -> None: ...

    async def _round(self) -> bool:
        self.rounds += 1
        await trio.lowlevel.checkpoint()
        if self.rounds == 1:
            self.change_map()
        assert self.rounds < 100, "it goes round without a pause"
        return False


async def test_a_group_that_cannot_be_joined_yet_is_tried_now_and_then(
    nursery: trio.Nursery, autojump_clock: MockClock
) -> None:
    recovery = Stuck()
    nursery.start_soon(recovery.run)
    await trio.sleep(10.5 * RETRY_DELAY_S)
    assert 10 <= recovery.rounds <= 13
    before = recovery.rounds
    recovery.change_map()
    await trio.testing.wait_all_tasks_blocked()
    assert recovery.rounds == before + 1


class Costly(Stuck):
    """Each comparison takes a while, and nothing can be copied."""

    async def _round(self) -> bool:
        self.rounds += 1
        self._compared_s += 2.0
        await trio.sleep(2)
        return False


async def test_what_takes_long_to_compare_and_cannot_be_copied_is_compared_rarely(
    nursery: trio.Nursery, autojump_clock: MockClock
) -> None:
    recovery = Costly()
    nursery.start_soon(recovery.run)
    await trio.sleep(100)
    assert recovery.rounds == 5
    recovery.change_map()
    await trio.sleep(1)
    assert recovery.rounds == 6


async def test_recovery_goes_on_soon_after_a_pause_however_long_the_survey_took(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def slowly(*arguments: Any, **options: Any) -> Any:
        await trio.sleep(0.3)
        return await list_piece(*arguments, **options)

    monkeypatch.setattr(recovery_module, "list_piece", slowly)
    monkeypatch.setattr(recovery_module, "REST", 1000)  # A rest for the survey outlasts the test.
    async with static_cluster(tmp_path, 2) as (cluster, _):
        node = cluster.nodes[2]
        node.replica.pacer.follow(lambda: RecoveryRecord(paused=True))
        cluster.publish([1], [2])
        progress = node.recovery.progress
        await wait_until(
            lambda: progress.waits == recovery_module.PAUSED and not progress.unknown()
        )
        node.replica.pacer.follow(RecoveryRecord)
        await wait_until(lambda: node.joined)


async def test_who_has_caught_up_says_so_again_and_compares_nothing(tmp_path: Path) -> None:
    async with static_cluster(tmp_path, 2) as (cluster, _):
        cluster.auto_join = False  # As if the leader could not reach etcd.
        node = cluster.nodes[2]
        cluster.publish([1], [2])
        await wait_until(lambda: len(node.joined) == len(cluster.map.pools[3]))
        cluster.nodes[1].replica.store.list = None  # type: ignore[assignment, method-assign]
        node.joined = []
        await wait_until(lambda: len(node.joined) == len(cluster.map.pools[3]))


async def test_a_group_is_joined_while_others_are_being_compared(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """With millions of objects that takes minutes, and writes may wait for the group."""
    monkeypatch.setattr("sheepfs.net.object_lists.TIMEOUT_S", 3600)
    async with static_cluster(tmp_path, 2) as (cluster, _):
        source = cluster.nodes[1]

        def handle(client: Client, header: Header, payload: Buffer) -> None:
            if not header.pool or header.pg != 2:
                source.replica.handle(client, header, payload)

        source.server.handlers[Op.LIST] = handle
        cluster.auto_join = False  # The first report is lost.
        cluster.publish([1], [2])
        await wait_until(lambda: len(cluster.nodes[2].joined) == 3)
        cluster.auto_join = True
        await wait_until(lambda: sum(2 in group.sync for group in cluster.map.pools[3]) == 3)


async def test_groups_that_take_no_writes_without_a_node_are_joined_first(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(recovery_module, "PARALLEL_GROUPS", 1)
    async with static_cluster(tmp_path) as (cluster, _):
        recovery, replica = cluster.nodes[3].recovery, cluster.nodes[3].replica
        replica.pacer.follow(lambda: RecoveryRecord(paused=True))
        join_group = recovery._join
        order: list[int] = []

        async def join(one: Join) -> None:
            await join_group(one)
            order.append(one.group.pg)

        monkeypatch.setattr(recovery, "_join", join)
        epoch = cluster.map.epoch + 1
        groups = [PlacementGroup(epoch, (1, 2), (3,)) for _ in cluster.map.pools[3]]
        groups[2] = PlacementGroup(epoch, (1,), (3,))
        cluster._set(epoch, {3: tuple(groups)})
        await wait_until(lambda: all(one.knows_fences for one in replica.local.joins.current()))
        replica.pacer.follow(RecoveryRecord)
        await wait_until(lambda: len(order) == len(groups))
        assert 2 in order[:2], "one other group may be joined beside it"


async def test_a_group_that_takes_no_writes_waits_for_no_other_one(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Another node fails while this one copies for hours."""
    async with static_cluster(tmp_path) as (cluster, _):
        node = cluster.nodes[3]
        join_group = node.recovery._join

        async def join(one: Join) -> None:
            if one.group.changed == first:
                await trio.sleep_forever()
            await join_group(one)

        monkeypatch.setattr(node.recovery, "_join", join)
        first = cluster.map.epoch + 1
        groups = [PlacementGroup(first, (1, 2), (3,)) for _ in cluster.map.pools[3]]
        cluster._set(first, {3: tuple(groups)})
        await wait_until(lambda: len(node.replica.local.joins.current()) == len(groups))
        groups[2] = PlacementGroup(first + 1, (1,), (3,))
        cluster._set(first + 1, {3: tuple(groups)})
        await wait_until(lambda: [one.pg for one in node.joined] == [2])


async def test_a_group_that_changes_waits_for_no_source_of_before(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The same object is then asked for twice: that once ended the daemon."""
    oid = data_object(make_layer(1, 0, 3), 0)
    asked = []

    async def compare(_: Join) -> tuple[dict[int, int], Plan]:
        await trio.lowlevel.checkpoint()
        return {}, Plan([oid], [], [])

    async with static_cluster(tmp_path) as (cluster, _):
        node = cluster.nodes[3]
        pg = node.replica.gate.place_of(oid)[1]

        async def fetch(_: int) -> bool:
            asked.append(oid)
            if len(asked) == 1:
                await trio.sleep_forever()
            node.replica.local.joins.of(oid).resynced(oid)
            return True

        monkeypatch.setattr(node.recovery, "_compare", compare)
        monkeypatch.setattr(node.recovery.fetcher, "fetch", fetch)
        for sync in ((1, 2), (1,)):
            groups = list(cluster.map.pools[3])
            groups[pg] = PlacementGroup(cluster.map.epoch + 1, sync, (3,))
            cluster._set(cluster.map.epoch + 1, {3: tuple(groups)})
            await wait_until(lambda: len(asked) >= 1)
        await wait_until(lambda: [one.pg for one in node.joined] == [pg])


async def two_stopped_groups(
    cluster: StaticCluster, monkeypatch: pytest.MonkeyPatch, join_one: Callable[..., Any]
) -> None:
    """Have node 3 join all groups, and 1 and 2 take no writes without it; others take for ever."""
    node = cluster.nodes[3]
    join_group = node.recovery._join
    first = cluster.map.epoch + 1

    async def join(one: Join) -> None:
        if one.group.changed == first:
            await trio.sleep_forever()
        await join_one(one, join_group)

    monkeypatch.setattr(node.recovery, "_join", join)
    groups = [PlacementGroup(first, (1, 2), (3,)) for _ in cluster.map.pools[3]]
    cluster._set(first, {3: tuple(groups)})
    await wait_until(lambda: len(node.replica.local.joins.current()) == len(groups))
    await trio.testing.wait_all_tasks_blocked(0.01)
    for pg in (1, 2):
        groups[pg] = PlacementGroup(first + 1, (1,), (3,))
    cluster._set(first + 1, {3: tuple(groups)})


async def test_a_stopped_group_that_cannot_be_joined_holds_up_no_other(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The other copy of one of its objects is expected back."""

    async def join(one: Join, join_group: Callable[[Join], Awaitable[None]]) -> None:
        if one.group.pg == 1:
            raise RecoveringError("1 objects could not be resynced yet")
        await join_group(one)

    async with static_cluster(tmp_path) as (cluster, _):
        await two_stopped_groups(cluster, monkeypatch, join)
        await wait_until(lambda: [one.pg for one in cluster.nodes[3].joined] == [2])


async def test_a_stopped_group_is_joined_to_its_end_whatever_else_is_done(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with static_cluster(tmp_path) as (cluster, _):
        node, begun, ended = cluster.nodes[3], [], []
        first = cluster.map.epoch + 1

        async def join(one: Join) -> None:
            if one.group.changed == first:
                begun.append(one)
                await trio.sleep(0.2)
                raise RecoveringError("not yet")
            try:
                await trio.sleep(0.5)
                ended.append("joined")
                one.is_complete = True
            except trio.Cancelled:
                ended.append("cancelled")
                raise

        monkeypatch.setattr(node.recovery, "_join", join)
        groups = [PlacementGroup(first, (1, 2), (3,)) for _ in cluster.map.pools[3]]
        cluster._set(first, {3: tuple(groups)})
        await wait_until(lambda: len(begun) == len(groups))
        groups[2] = PlacementGroup(first + 1, (1,), (3,))
        cluster._set(first + 1, {3: tuple(groups)})
        await wait_until(lambda: bool(ended))
        assert ended == ["joined"]
