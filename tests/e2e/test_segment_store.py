"""The segment store with threads and direct appends, on file systems that lose power or fill up."""

import gc
import os
import pickle
import subprocess
import sys
from contextlib import closing
from itertools import count

import pytest

from e2e.power import LosableDisk, missing
from e2e.running_store import segment_store
from e2e.soak import SOAK, gate_cases, slow
from sheepfs.core.errors import NoSpaceError
from sheepfs.core.geometry import BLOCK_SIZE
from sheepfs.runtime import poller
from storaged.store.disk import FileDisk, fits
from storaged.store.rows import NOTHING, Delete, Write
from unit.storaged.store.segments.model import Story
from unit.storaged.store.segments.rig import MEDIUM, SMALL, audit, block, oid

pytestmark = slow


@pytest.fixture(params=["ext4", "xfs"])
def losable(request, tmp_path):
    if reason := missing(request.param):
        pytest.skip(reason)
    disk = LosableDisk(tmp_path / "image", tmp_path / "disk", request.param, "512M")
    (disk.path / "store").mkdir()
    FileDisk(disk.path).fsync_dir("")
    yield disk
    # Lazily: a FileDisk in the traceback of a failure keeps its directory open.
    subprocess.run(["umount", "--lazy", disk.path], check=True)
    disk._device.cut()


def power_on(disk):
    gc.collect()
    disk.unmount()
    disk.mount()


def write_until_cut(disk, least, *arguments):
    """Cut the power once `least` rows are flushed; return how many the writer was told are."""
    argv = [sys.executable, "-m", "e2e.segment_writer", disk.path / "store"]
    env = os.environ | {"PYTHONPATH": os.pathsep.join(sys.path)}
    with subprocess.Popen(argv, stdin=subprocess.PIPE, stdout=subprocess.PIPE, env=env) as writer:
        try:
            pickle.dump(arguments, writer.stdin)
            writer.stdin.close()
            flushed = next(filter(least.__le__, map(int, writer.stdout)), None)
            assert flushed, "the writer has failed"
            disk.cut()
        finally:
            writer.kill()
        return max([flushed, *map(int, writer.stdout)])


@gate_cases("ext4")
def test_a_power_cut_leaves_a_state_since_the_last_flush(losable):
    story = Story(0)
    rig = story.rig
    rig.sizes = SMALL._replace(log=256, pool=192, append=32, unplaced=64)
    for seed in range(30 if SOAK else 3):
        rows = [story.row() for _ in range(200)]
        story.flushed = write_until_cut(losable, story.rng.randint(30, 120), rig.sizes, rows, seed)
        power_on(losable)
        rig.disk = FileDisk(losable.path / "store")
        rig.open()
        with closing(rig.store):
            story.compare()
        del rig.disk, rig.store, rig.state


def take_all_room(path):
    """As another program might, with the blocks that are reserved for root."""
    with open(path, "ab") as file:
        for size in (1 << shift for shift in range(28, 11, -2)):
            while fits(os.posix_fallocate, file.fileno(), path.stat().st_size, size):
                pass
        os.fsync(file.fileno())


@gate_cases("xfs")
def test_a_file_system_without_a_free_block_takes_overwrites_a_replay_and_deletions(losable):
    sizes = MEDIUM._replace(log=512, pool=1024, segment=512)
    path, other, size = losable.path / "store", losable.path / "other", 64 * BLOCK_SIZE
    status = os.statvfs(path)
    roots_bytes = (status.f_bfree - status.f_bavail) * status.f_frsize

    async def fill(running, serial):
        for index in count():
            try:
                await running.write([Write(oid(serial, index), 0, block(1) * 64, 0, 1, NOTHING)])
            except NoSpaceError:
                return [oid(serial, each) for each in range(index)]

    async def fill_and_overwrite():
        async with segment_store(path, sizes) as running:
            take_all_room(other)
            names = await fill(running, 1)
            assert len(names) >= sizes.pool // 64
            for prev, data in enumerate((block(2) * 64, block(3) * 2, BLOCK_SIZE), 1):
                take_all_room(other)
                await running.write([Write(name, 0, data, prev, prev + 1) for name in names])
            await running.flush()
        return names

    async def replay_and_delete(names):
        async with segment_store(path, sizes) as running:
            found = await running.read([(name, 0, size) for name in names])
            assert set(found) == {block(0) + block(3) + block(2) * 62}
            take_all_room(other)
            await running.write([Delete(names.pop(), 4)])
            await running.settle()
            os.truncate(other, other.stat().st_size - roots_bytes)
            await running.write([Delete(name, 4) for name in names])
            # Without a pause, in which the file system might commit the punches.
            assert len(await fill(running, 2)) >= len(names) // 2
            await running.settle()
        async with segment_store(path, sizes) as running:
            audit(running.store._state)

    names = poller.run(fill_and_overwrite)
    losable.cut()
    power_on(losable)
    take_all_room(other)
    poller.run(replay_and_delete, names)
