"""A guest changes objects that have not moved yet where they are, and the move misses nothing."""

import errno
from random import Random

import pytest
import trio

from e2e.soak import gate_cases, in_soak, slow
from fakes.snapshot_taker import put
from sheepfs.core.errors import UnreachableError
from sheepfs.core.geometry import OBJECT_SIZE, copies_of, index_of, layer_of
from sheepfs.metadata.attach import Attachment
from sheepfs.replication.object_reader import ObjectReader
from sheepfs.replication.replicator import Replicator
from sheepfs.volume import side_layer
from sheepfs.volume.pool_copies import PoolCopier
from sim.moving_disk import LOCK_ENDS_S, OBJECTS, PIECES, Brake, Disk, check_file
from sim.open_files import BLOCK, DISK, close, on_two_hosts, restart
from sim.power_cuts import cut_power
from sim.stories import MIB

pytestmark = slow


@pytest.fixture
def only_drafts(monkeypatch):
    """Fail if a guest's change moves an object."""
    copy = PoolCopier._copy_pieces

    async def checked(copier, target, *, is_draft):
        assert is_draft
        await copy(copier, target, is_draft=True)

    monkeypatch.setattr(PoolCopier, "_copy_pieces", checked)


async def copies_of_objects(mount, disk):
    layers = await mount.cluster.volumes.get(disk.file.vdi).entries(0, OBJECTS)
    return [copies_of(layer) for layer in layers.values()]


def test_a_piece_that_was_read_before_a_change_does_not_undo_it(monkeypatch, only_drafts):
    fetch = ObjectReader.fetch

    @on_two_hosts
    async def story(mount, other, tool):
        async def then_change(reader, oid, offset, length, **more):
            data = await fetch(reader, oid, offset, length, **more)
            if data == b"a" * BLOCK:
                pieces.append(at := index_of(oid) * OBJECT_SIZE + offset)
                await disk.commit(b"b", at + 2 * BLOCK)
                await (disk.commit(b"c", at) if offset else disk.punch(at))
            return data

        disk, pieces = await Disk().fill(mount), []
        monkeypatch.setattr(ObjectReader, "fetch", then_change)
        await tool.change_copies(disk.file.vdi, 2)
        assert len(pieces) == PIECES
        assert not (await tool.catalog.vdis.get(DISK))[0].next
        assert await disk.check_no_leak(tool) == {2}


@gate_cases("0")
@pytest.mark.parametrize("seed", range(4))
def test_a_busy_clone_moves_under_snapshots(monkeypatch, only_drafts, seed):
    copy, rng = PoolCopier._copy_draft_piece, Random(seed)

    async def slowly(*arguments):
        await trio.sleep(0.01 * seed * rng.random())
        await copy(*arguments)

    monkeypatch.setattr(PoolCopier, "_copy_draft_piece", slowly)

    @on_two_hosts
    async def story(mount, other, tool):
        async def write_without_pause(block):
            while not has_moved.is_set():
                offset = rng.randrange(PIECES) * MIB + block * BLOCK
                disk.letters[offset] = letter = rng.randbytes(1)
                await disk.file.write(offset, letter * BLOCK)

        async def take_snapshots():
            while not has_moved.is_set():
                letter, offsets = bytes([len(frozen)]), range(0, PIECES * MIB, OBJECT_SIZE)
                for offset in offsets:
                    await disk.commit(letter, offset)
                await mount.cluster.snapshot(disk.file.vdi, tag := f"s{len(frozen)}")
                frozen[f"clone@{tag}.raw"] = dict.fromkeys(offsets, letter)

        disk, has_moved = await Disk().fill(mount), trio.Event()
        frozen = {DISK: dict(disk.letters)}
        await mount.cluster.clone(disk.file.vdi, "clone.raw")
        await close(disk.file)
        disk.file = await mount.open("clone.raw")
        await disk.file.lock()
        mount.world.network.latency_s = 0.002
        async with trio.open_nursery() as nursery:
            for block in 1, 2, 3:
                nursery.start_soon(write_without_pause, block)
            nursery.start_soon(take_snapshots)
            await mount.cluster.change_copies(disk.file.vdi, 2)
            assert await copies_of_objects(mount, disk) == [2, 2, 2]
            has_moved.set()
        await disk.check_data()
        for name, letters in frozen.items():
            await check_file(other, name, letters)


@gate_cases("kill")
@pytest.mark.parametrize("how", ["kill", "leave", "reboot"])
def test_changes_in_the_side_layer_outlive_the_holder_and_reclaim(monkeypatch, only_drafts, how):
    @on_two_hosts
    async def story(mount, other, tool):
        disk, brake = await Disk().fill(mount), Brake(monkeypatch, 2)
        with trio.CancelScope() as moving:
            async with brake.during_move(tool, disk):
                await disk.commit(b"b", 0)
                moving.cancel()
        if how == "reboot":
            mount.reboot()
            await trio.sleep(LOCK_ENDS_S)
            disk.file = await other.open(DISK)
            await disk.file.lock()
        else:
            # Only the journal names this object while the leader reclaims.
            await disk.file.write(OBJECT_SIZE, b"c" * BLOCK)
            disk.letters[OBJECT_SIZE] = b"c"
            record, _ = await tool.catalog.vdis.get(DISK)
            await put(tool.store, tool.catalog.keys.reclaim_family(record.family), b"")
            await restart(mount, how, after_s=5)
        await disk.commit(b"d", MIB)
        await disk.check_data()
        brake.is_released.set()
        await tool.change_copies(disk.file.vdi, 2)
        assert await disk.check_no_leak(tool) == {2}


@in_soak
def test_without_etcd_a_change_waits_once_and_then_moves_its_object(monkeypatch):
    async def hang(*_):
        await trio.sleep(4 * side_layer.PATIENCE_S)
        raise UnreachableError("etcd does not answer")

    monkeypatch.setattr(Attachment, "add_side", hang)

    @on_two_hosts
    async def story(mount, other, tool):
        disk = await Disk().fill(mount)
        async with Brake(monkeypatch, 2).during_move(tool, disk):
            with trio.fail_after(side_layer.PATIENCE_S + 1):
                await disk.commit(b"b", 0)
                await disk.punch(OBJECT_SIZE)
            assert await copies_of_objects(mount, disk) == [2, 2, 3]
        assert await disk.check_no_leak(tool) == {2}


@in_soak
@pytest.mark.parametrize("full_pool", [2, 3])
def test_a_change_succeeds_if_one_of_the_pools_has_no_room(monkeypatch, full_pool):
    change = Replicator.change

    def refuse(replicator, state, op, offset, span, data, done, *more, **named):
        if copies_of(layer_of(state.oid)) == full_pool and data == b"c" * BLOCK:
            monkeypatch.setattr(Replicator, "change", change)
            return done(errno.ENOSPC)
        return change(replicator, state, op, offset, span, data, done, *more, **named)

    @on_two_hosts
    async def story(mount, other, tool):
        disk = await Disk().fill(mount)
        async with Brake(monkeypatch, PIECES - 1).during_move(tool, disk):
            await disk.commit(b"b", 0)
            monkeypatch.setattr(Replicator, "change", refuse)
            await disk.commit(b"c", 0)
            assert Replicator.change is change
        assert await disk.check_no_leak(tool) == {2}


@in_soak
def test_an_outage_during_a_move_loses_no_flushed_change(monkeypatch, only_drafts):
    @on_two_hosts
    async def story(mount, other, tool):
        disk = await Disk().fill(mount)
        async with Brake(monkeypatch, PIECES - 1).during_move(tool, disk):
            for index in range(OBJECTS):
                await disk.commit(b"b", index * OBJECT_SIZE)
            await cut_power(mount.world)
            await disk.commit(b"c", MIB)
        assert await disk.check_no_leak(tool) == {2}
