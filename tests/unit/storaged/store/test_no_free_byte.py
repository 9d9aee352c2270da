"""A store starts, serves, frees space and stops on a disk that somebody else has filled (I14)."""

import os
import random
import subprocess
from contextlib import suppress
from itertools import count

import pytest

from e2e.power import missing
from e2e.soak import slow
from fakes.faulty_disk import FaultyDisk
from sheepfs.core.errors import NoSpaceError
from sheepfs.core.geometry import BLOCK_SIZE, data_object
from storaged.store import superblock, token_log
from storaged.store.disk import FileDisk
from unit.storaged.legacy.serving import serving, started
from unit.storaged.store.helpers import DyingDisk, Killed
from unit.storaged.store.packs import noise

KEPT, TRIMMED, DELETED = (data_object(7, i) for i in range(3))
MIB = 1 << 20


async def used(disk):
    """Return a node whose log has the only durable copy of a block."""
    node = started(disk, reserve_bytes=None)
    for oid in KEPT, TRIMMED, DELETED:
        await node.put(oid, 0, noise(0) * 8)
    node.directory.set_token(1, 5)
    await node.put(KEPT, 0, noise(1))
    await node.commit()
    return node


async def check(disk):
    async with serving(disk) as node:
        assert await node.get(KEPT, 0, 2) == noise(1) + noise(0)
        assert node.directory.tokens()[1] == 5


@slow
@pytest.mark.parametrize(("clean", "copies_on_write"), [(True, False), (False, True)])
async def test_power_may_fail_at_each_step_of_a_start_on_a_full_disk(clean, copies_on_write):
    for step in count():
        (await used(disk := DyingDisk())).store.close(clean)
        disk.capacity, disk.calls_left, disk.copies_on_write = 0, step, copies_on_write
        with suppress(Killed):
            started(disk).store.close()
        was_cut, disk.calls_left = disk.calls_left < 0, 1 << 40
        disk.power_cut(random.Random(step))
        await check(disk)
        if not was_cut:
            break
    assert step > 10


async def test_a_full_disk_starts_without_its_second_copies():
    (await used(disk := FaultyDisk())).store.close()
    for path in superblock.SECOND, token_log.SECOND:
        disk.unlink(path)
    disk.capacity = 0
    await check(disk)


async def test_the_ballast_is_for_tokens_and_not_for_data():
    node = await used(disk := FaultyDisk())
    node.directory.space.make_ballast()
    disk.fill(0)
    for vdi in range(2, 300):
        node.directory.set_token(vdi, 1)
    with pytest.raises(NoSpaceError):
        await node.put(KEPT, MIB, noise(2) * 128)


@pytest.fixture(params=["tmpfs", "ext4", "xfs", "btrfs"])
def drive(request, tmp_path):
    kind, path, image = request.param, tmp_path / "drive", tmp_path / "image"
    if reason := missing("ext4" if kind == "tmpfs" else kind):
        pytest.skip(reason)
    path.mkdir()
    if kind != "tmpfs":
        subprocess.run(["truncate", "-s", "300M", image], check=True)
        subprocess.run([f"mkfs.{kind}", "-q", image], check=True)
    options = "size=32m" if kind == "tmpfs" else "loop"
    if subprocess.run(["mount", "-t", kind, "-o", options, image, path], check=False).returncode:
        pytest.skip(f"this kernel cannot mount {kind}")
    (path / "data").mkdir()
    yield path
    subprocess.run(["umount", "--lazy", path], check=True)


def fill(drive):
    """Take every block that is free; return how many bytes that were."""
    with open(drive / "foreign", "ab", buffering=0) as file:
        fd, before = file.fileno(), file.tell()
        for size in 16 * MIB, MIB, BLOCK_SIZE, BLOCK_SIZE:
            FileDisk(drive).syncfs()
            with suppress(OSError):
                while True:
                    os.posix_fallocate(fd, os.fstat(fd).st_size, size)
        with suppress(OSError):
            while True:
                file.write(noise(0))
        return os.fstat(fd).st_size - before


@pytest.mark.e2e
@pytest.mark.parametrize("drive", ["btrfs"], indirect=True)
async def test_a_full_btrfs_refuses_overwrites_of_what_a_snapshot_shares(drive):
    node = await used(FileDisk(drive / "data"))
    subprocess.run(["btrfs", "subvolume", "snapshot", drive, drive / "snapshot"], check=True)
    node.directory.space.make_ballast()
    fill(drive)
    node.store.room()
    with pytest.raises(NoSpaceError):
        await node.put(KEPT, 0, noise(3))
    node.store.close(clean=False)
    await check(FileDisk(drive / "data"))
