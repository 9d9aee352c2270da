"""A move takes turns, makes way for writes and detaches, and survives its process's death."""

from itertools import count
from random import Random

import pytest
import trio

from e2e.soak import gate_cases, slow
from sheepfs.cluster.move_room import MoveRoom
from sheepfs.cluster.rewriting import Rewriting
from sheepfs.core.geometry import OBJECT_SIZE, copies_of, index_of
from sheepfs.runtime.scheduler import REQUEST_COST, Lane
from sheepfs.volume import pool_copies
from sheepfs.volume.pool_copies import PoolCopier
from sim.moving_disk import LOCK_ENDS_S, OBJECTS, PIECES, Brake, Disk
from sim.open_files import BLOCK, DISK, close, on_two_hosts
from sim.stories import MIB

pytestmark = slow


def test_no_change_of_a_guest_waits_for_a_draft(monkeypatch):
    @on_two_hosts
    async def story(mount, other, tool):
        disk = await Disk().fill(mount)
        async with Brake(monkeypatch, 2).during_move(tool, disk):
            await disk.commit(b"b", 0)
            await disk.file.punch(OBJECT_SIZE, BLOCK)
            await disk.file.punch(2 * OBJECT_SIZE, OBJECT_SIZE)
        disk.letters |= {piece * MIB: b"\0" for piece in (4, 8, 9, 10, 11)}
        assert await disk.check_no_leak(tool) == {2}


@pytest.mark.parametrize("is_running", [False, True])
def test_a_vm_starts_or_migrates_without_waiting_for_a_draft(monkeypatch, is_running):
    @on_two_hosts
    async def story(mount, other, tool):
        disk = await Disk().fill(mount)
        if not is_running:
            await close(disk.file)
        async with Brake(monkeypatch, 2).during_move(tool, disk):
            if is_running:
                await disk.file.unlock()
                await trio.sleep(0.5)
                assert mount.cluster.volumes.get(disk.file.vdi).attached is None
                await disk.file.close()
            disk.file = await other.open(DISK)
            await disk.file.lock()
            assert other.cluster.volumes.get(disk.file.vdi).attachment.was_clean
            await disk.commit(b"b", 0)
        assert await disk.check_no_leak(tool) == {2}


@gate_cases("admit")
@pytest.mark.parametrize("step", ["admit", "_redirect", "_move_map"])
def test_a_vm_starts_while_a_move_copies_nothing(monkeypatch, step):
    owner = MoveRoom if step == "admit" else Rewriting
    work = getattr(owner, step)

    @on_two_hosts
    async def story(mount, other, tool):
        async def slowly(*arguments):
            await work(*arguments)
            brake.is_reached.set()
            await brake.is_released.wait()

        disk, brake = await Disk().fill(mount), Brake(monkeypatch, PIECES)
        await close(disk.file)
        monkeypatch.setattr(owner, step, slowly)
        async with brake.during_move(tool, disk):
            disk.file = await other.open(DISK)
            await disk.file.lock()
        assert await disk.check_no_leak(tool) == {2}


def test_a_detach_between_two_steps_leaves_the_disk_to_a_migration(monkeypatch):
    redirect = Rewriting._redirect

    @on_two_hosts
    async def story(mount, other, tool):
        async def then_detach(*arguments):
            await redirect(*arguments)
            await disk.file.unlock()
            brake.is_reached.set()

        disk, brake = await Disk().fill(mount), Brake(monkeypatch, 0)
        monkeypatch.setattr(Rewriting, "_redirect", then_detach)
        async with brake.during_move(mount.cluster, disk):
            await trio.sleep(0.5)
            assert mount.cluster.volumes.get(disk.file.vdi).attached is None
        assert await disk.check_no_leak(tool) == {2}


def test_a_snapshot_waits_for_one_draft_only(monkeypatch):
    copy, oldest = PoolCopier._copy_pieces, []

    @on_two_hosts
    async def story(mount, other, tool):
        async def hang_unless_oldest(copier, target, **more):
            oldest.append(next(iter(copier._drafts)))
            if index_of(target.base) != oldest[0]:
                brake.is_reached.set()
                await brake.is_released.wait()
            await trio.sleep(1)  # The oldest must not end before the snapshot begins.
            await copy(copier, target, **more)

        disk, brake = await Disk().fill(mount), Brake(monkeypatch, PIECES)
        monkeypatch.setattr(PoolCopier, "_copy_pieces", hang_unless_oldest)
        async with brake.during_move(tool, disk):
            await mount.cluster.snapshot(disk.file.vdi, "hourly")
            layers = await mount.cluster.volumes.get(disk.file.vdi).entries(0, OBJECTS)
            assert sorted(map(copies_of, layers.values())) == [2, 3, 3]
        await disk.check_data()


def test_a_move_ends_under_a_guest_that_keeps_writing():
    @on_two_hosts
    async def story(mount, other, tool):
        async def move():
            await mount.cluster.change_copies(disk.file.vdi, 2)
            has_ended.set()

        disk, has_ended, rng = await Disk().fill(mount), trio.Event(), Random(0)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(move)
            for number in range(256):
                # The last object is left to the move.
                await disk.commit(bytes([number]), rng.randrange(16) * MIB // 2)
                if has_ended.is_set():
                    break
            assert has_ended.is_set()
        assert await disk.check_no_leak(tool) == {2}


@gate_cases("process-7", "host-14")
@pytest.mark.parametrize("writes", range(1, OBJECTS + PIECES + 1))
@pytest.mark.parametrize("dead", ["process", "host"])
def test_a_death_after_any_write_of_a_move_loses_and_leaks_nothing(monkeypatch, dead, writes):
    write, numbers = pool_copies._Target.write, count(1)

    @on_two_hosts
    async def story(mount, other, tool):
        async def counted(*arguments):
            await write(*arguments)
            if next(numbers) == writes:
                moving.cancel()
                mount.kill() if dead == "process" else mount.reboot()

        disk = await Disk().fill(mount)
        monkeypatch.setattr(pool_copies._Target, "write", counted)
        with trio.CancelScope() as moving:
            await tool.change_copies(disk.file.vdi, 2)
        assert moving.cancelled_caught
        if dead == "process":
            await mount.start()
        else:
            await trio.sleep(LOCK_ENDS_S)
            disk.file = await other.open(DISK)
            await disk.file.lock()
        await disk.commit(b"b", 0)
        await disk.check_data()
        while (await tool.catalog.vdis.get(DISK))[0].has_move:
            await trio.sleep(1)
        assert await disk.check_no_leak(tool) == {2}


def test_flattening_and_moving_are_charged_beside_the_guests(monkeypatch):
    turn, costs = Lane.turn, []

    @on_two_hosts
    async def story(mount, other, tool):
        async def noted(lane, cost):
            if lane.scheduler is mount.process.handles.scheduler:
                costs.append(cost)
            return await turn(lane, cost)

        disk = await Disk().fill(mount)
        await tool.clone(disk.file.vdi, "clone.raw")
        monkeypatch.setattr(Lane, "turn", noted)
        await mount.cluster.flatten((await tool.lookup("clone.raw")).id)
        assert costs == OBJECTS * [pool_copies.IN_PLACE_COST]
        costs.clear()
        await tool.change_copies(disk.file.vdi, 2)
        assert costs == 2 * PIECES * [REQUEST_COST + BLOCK]
