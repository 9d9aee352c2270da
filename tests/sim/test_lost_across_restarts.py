"""Stories in which a mount's process ends while acknowledged writes are lost or not yet stored."""

from __future__ import annotations

import errno
from contextlib import nullcontext, suppress

import pytest
import trio

from e2e.soak import gate_cases, slow
from sheepfs.cluster import rewriting
from sheepfs.cluster.attachments import Attachments
from sheepfs.core.errors import SheepError, UnreachableError
from sheepfs.core.holding import Disk
from sheepfs.mount.lock_requests import LockRequests
from sheepfs.runtime.hold_table import HoldTable
from sheepfs.volume import flusher
from sheepfs.volume.attached import Attached
from sim.open_files import (
    DISK,
    allow_handover,
    commit,
    fails,
    is_lost,
    on_two_hosts,
    restart,
)
from sim.power_cuts import SIZE, cut_power, power_off
from sim.stories import MIB
from sim.world import POLL_S, down

pytestmark = slow


async def dirty(mount, *, locked=False, new_object=True):
    file = await mount.open(DISK)
    if locked:
        await file.lock()
    await commit(file, b"a")
    await file.write(0, b"b" * SIZE)
    if new_object:
        await file.write(4 * MIB, b"b")
    return file


async def until_all_is_lost(world) -> None:
    while not all(group.lost for group in world.map().pools[3]):
        await trio.sleep(POLL_S)


async def fail_to_unlock(mount):
    file = await dirty(mount, locked=True)
    await cut_power(mount.world)
    with fails(errno.EIO):
        await file.unlock()
    return file


async def unlock_must_fail(file) -> None:
    with fails(errno.EIO):
        await file.unlock()


async def must_fail(file) -> None:
    with trio.fail_after(300), fails(errno.EIO):
        await file.fsync()


def test_a_flush_fails_after_a_power_cut_although_the_mount_was_restarted_meanwhile() -> None:
    async def story(mount, _other, _tool) -> None:
        world = mount.world
        file = await dirty(mount)  # The next process needs the map to adopt the new object.
        mount.kill()
        with down(*world.nodes[1:]):
            await power_off(world)
            await until_all_is_lost(world)
            await mount.start()
            await trio.sleep(3 * flusher.FLUSH_EVERY_S)
        await must_fail(file)

    on_two_hosts(story)


@pytest.mark.parametrize("how", ["none", "kill", "leave"])
def test_a_failed_release_is_reported_after_a_restart(how) -> None:
    async def story(mount, _other, _tool) -> None:
        file = await fail_to_unlock(mount)
        await trio.sleep(1)
        if how != "none":
            await restart(mount, how)
        await must_fail(file)

    on_two_hosts(story)


@pytest.mark.parametrize("again", ["none", "kill", "leave"])
def test_a_loss_under_a_dead_mount_is_reported_after_unlock_and_another_restart(again) -> None:
    async def story(mount, _other, _tool) -> None:
        file = await dirty(mount, locked=True)
        mount.kill()
        await cut_power(mount.world)
        await mount.start()
        await unlock_must_fail(file)
        await trio.sleep(1)
        if again != "none":
            await restart(mount, again)
        await must_fail(file)

    on_two_hosts(story)


def test_a_failed_release_is_reported_after_a_hand_over() -> None:
    async def story(mount, other, tool) -> None:
        await allow_handover(tool)
        file = await fail_to_unlock(mount)
        await file.unlock()  # The other bytes.
        await commit(await mount.open(DISK), b"c", 8 * MIB)
        await commit(await other.open(DISK), b"d", 8 * MIB)
        await is_lost(file)
        with fails(errno.EIO):
            await file.close_duplicate()
        await must_fail(file)

    on_two_hosts(story)


def test_of_two_fsyncs_after_a_failed_release_one_fails_and_the_other_flushes() -> None:
    async def story(mount, _other, _tool) -> None:
        file = await fail_to_unlock(mount)
        await file.write(0, b"c" * SIZE)
        failures = []

        async def fsync() -> None:
            try:
                await file.fsync()
            except OSError as error:
                failures.append(error)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(fsync)
            nursery.start_soon(fsync)
        assert len(failures) == 1
        await cut_power(mount.world)
        assert await file.read(0, SIZE) == b"c" * SIZE
        await file.fsync()

    on_two_hosts(story)


def test_a_kill_as_the_error_is_forgotten_does_not_hide_it(monkeypatch) -> None:
    async def story(mount, _other, _tool) -> None:
        file = await fail_to_unlock(mount)
        forget, is_time = HoldTable.forget_error, trio.Event()

        def forget_and_die(holds, fh) -> None:
            forget(holds, fh)
            if not is_time.is_set():
                is_time.set()
                mount.kill()

        monkeypatch.setattr(HoldTable, "forget_error", forget_and_die)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(must_fail, file)
            await is_time.wait()
            await mount.start()
        await file.fsync()

    on_two_hosts(story)


@gate_cases("False-free", "True-releasing")
@pytest.mark.parametrize("arrives", [None, Disk.RELEASING, Disk.FREE])
@pytest.mark.parametrize("has_lost", [False, True])
def test_a_process_that_leaves_during_a_release_leaves_the_verdict_to_the_next(
    monkeypatch, has_lost, arrives
) -> None:
    async def story(mount, _other, _tool) -> None:
        file = await dirty(mount, locked=True)
        if has_lost:
            await cut_power(mount.world)
        first, settle, is_time = mount.cluster, Attached.settle, trio.Event()

        async def fail_when_leaving(attached):
            if mount.cluster is not first:
                return await settle(attached)
            if first.attachments.is_leaving:
                return await settle(attached) if has_lost else UnreachableError("no answer")
            is_time.set()
            await trio.sleep_forever()

        async def unlock():
            with fails(errno.EIO) if has_lost else nullcontext():
                await file.unlock()

        set_lock = LockRequests._set

        async def set_in_time(locks, unique, raw):
            while locks._handles.holds[file.vdi].disk not in (arrives, Disk.FREE):
                await trio.sleep(0.0001)
            set_lock(locks, unique, raw, wait=False)

        def delay(locks, unique, raw, *, wait):
            locks._nursery.start_soon(set_in_time, locks, unique, raw)

        monkeypatch.setattr(Attached, "settle", fail_when_leaving)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(unlock)
            await is_time.wait()
            if arrives:
                monkeypatch.setattr(LockRequests, "_set", delay)
            await restart(mount, "leave")
        await (must_fail(file) if has_lost else file.fsync())

    on_two_hosts(story)


@gate_cases("False-0.05-leave", "True-0.01-kill")
@pytest.mark.parametrize("how", ["kill", "leave"])
@pytest.mark.parametrize("after_s", [0.002, 0.01, 0.05, 1, 7])
@pytest.mark.parametrize("is_whole", [False, True])
def test_a_second_restart(how, after_s, is_whole) -> None:
    async def story(mount, _other, _tool) -> None:
        world = mount.world
        file = await dirty(mount)
        mount.kill()
        with down(*world.nodes[1:]):
            await power_off(world)
            await until_all_is_lost(world)
            if not is_whole:
                await mount.start()
                await trio.sleep(after_s)
                await restart(mount, how)
                await trio.sleep(15)
        if is_whole:
            await world.wait_whole()
            await mount.start()
            await trio.sleep(after_s)
            await restart(mount, how)
        await must_fail(file)

    on_two_hosts(story)


@gate_cases("0.004", "0.02")
@pytest.mark.parametrize("after_s", [0, 0.002, 0.004, 0.006, 0.008, 0.012, 0.02, 0.05])
def test_a_loss_during_the_start(after_s) -> None:
    async def story(mount, _other, _tool) -> None:
        file = await dirty(mount)
        await restart(mount)
        await trio.sleep(after_s)
        await cut_power(mount.world)
        await trio.sleep(15)
        await must_fail(file)

    on_two_hosts(story)


def test_a_kill_at_the_end_of_a_failed_release(monkeypatch) -> None:
    async def story(mount, _other, _tool) -> None:
        file = await dirty(mount, locked=True)
        await cut_power(mount.world)
        is_time, detach = trio.Event(), Attachments.detach

        async def noted(*arguments, **options) -> None:
            is_time.set()
            await detach(*arguments, **options)

        monkeypatch.setattr(Attachments, "detach", noted)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(unlock_must_fail, file)
            await is_time.wait()  # The process waits for etcd.
            await restart(mount)
        await must_fail(file)

    on_two_hosts(story)


@gate_cases("0.0005-kill", "2-leave")
@pytest.mark.parametrize("how", ["kill", "leave"])
@pytest.mark.parametrize("after_s", [0.0005, 2])
def test_an_fsync_behind_a_stalled_release_succeeds_if_nothing_is_lost(how, after_s) -> None:
    async def story(mount, _other, _tool) -> None:
        file = await dirty(mount, locked=True)
        async with trio.open_nursery() as nursery:
            with down(*mount.world.nodes):
                await trio.sleep(0.1)
                for node in mount.world.nodes:
                    await node.stop()
                nursery.start_soon(file.unlock)
                await trio.sleep(0.0004)
                nursery.start_soon(file.fsync)
                await trio.sleep(after_s)
                await restart(mount, how)
                await trio.sleep(3)
        assert await file.read(0, SIZE) == b"b" * SIZE

    on_two_hosts(story)


@pytest.mark.parametrize("is_back", [False, True])
def test_a_snapshot_was_under_way(monkeypatch, is_back) -> None:
    async def story(mount, _other, tool) -> None:
        world = mount.world
        file = await dirty(mount)
        is_time = trio.Event()

        async def stay(*arguments) -> None:
            is_time.set()
            await trio.sleep_forever()

        async def snapshot() -> None:
            with suppress(SheepError):
                await tool.snapshot(file.vdi, "daily")

        async with trio.open_nursery() as nursery:
            with monkeypatch.context() as patch:
                patch.setattr("sheepfs.volume.capture.copy_maps", stay)
                nursery.start_soon(snapshot)
                await is_time.wait()
            await file.write(0, b"c" * SIZE)
            await file.write(8 * MIB, b"c")
            mount.kill()
            with down(*world.nodes[1:]):
                await power_off(world)
                if not is_back:
                    await mount.start()
                    await trio.sleep(20)
            if is_back:
                await world.wait_whole()
                await mount.start()
            await must_fail(file)
            nursery.cancel_scope.cancel()

    on_two_hosts(story)


@pytest.mark.parametrize("is_killed", [False, True])
def test_growth_survives_a_kill_while_the_map_moves(monkeypatch, is_killed) -> None:
    """No node fails here."""

    async def story(mount, _other, tool) -> None:
        file = await dirty(mount)
        move_map, is_time = rewriting.move_map, trio.Event()

        async def grow_and_move(held, layer, commit_map) -> None:
            async def committed(maps):
                record = await commit_map(maps)
                is_time.set()
                if is_killed:
                    mount.kill()  # As when the reply of etcd is on its way.
                return record

            if is_time.is_set():
                return await move_map(held, layer, commit_map)
            await file.write(64 * MIB, b"g" * 4096)
            await move_map(held, layer, committed)

        async def change() -> None:
            with suppress(SheepError):
                await tool.change_copies(file.vdi, 2)

        monkeypatch.setattr(rewriting, "move_map", grow_and_move)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(change)
            await is_time.wait()
            if is_killed:
                await mount.start()
            await file.fsync()
            found = await file.size(), await file.read(64 * MIB, 1)
            nursery.cancel_scope.cancel()
        assert found == (64 * MIB + 4096, b"g")

    on_two_hosts(story)
