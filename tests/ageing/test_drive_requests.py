"""On an aged and nearly full drive, new sequential data takes few requests to read.

The kernel counts them, because the store does not see how the file system scatters its files.
"""

import os
import subprocess
from contextlib import closing

import pytest

from e2e.power import missing
from e2e.soak import in_soak, slow
from storaged.store.disk import FileDisk
from storaged.store.rows import NOTHING
from storaged.store.segments.files import TABLES
from storaged.store.segments.sizes import Sizes
from storaged.store.segments.space import Space
from unit.storaged.store.segments.rig import Rig, block, oid

pytestmark = [pytest.mark.e2e, slow]
SIZES = Sizes(log=2304, pool=1100, reserve=1024, most_segments=64)
OBJECTS, ROOM = 16, 116 << 20
MOST_REQUESTS_PER_MIB = 32


@pytest.fixture(params=["ext4", pytest.param("xfs", marks=in_soak)])
def rig(request, tmp_path):
    kind, path, image = request.param, tmp_path / "drive", tmp_path / "image"
    if reason := missing(kind):
        pytest.skip(reason)
    path.mkdir()
    subprocess.run(["truncate", "-s", "300M", image], check=True)
    options = ["-b4096", "-m0"] if kind == "ext4" else []
    subprocess.run([f"mkfs.{kind}", "-q", *options, image], check=True)
    subprocess.run(["mount", "-o", "loop", image, path], check=True)
    try:
        disk = FileDisk(path)
        with open(path / "foreign", "wb") as file:
            os.posix_fallocate(file.fileno(), 0, disk.space().free - ROOM)
        yield Rig(SIZES, disk)
    finally:
        subprocess.run(["umount", "--lazy", path], check=True)


def rotate_snapshots(rig, turns, overwritten):
    """Each turn takes a snapshot, overwrites some blocks of each object, and deletes it."""
    for n in range(OBJECTS):
        rig.write(oid(1, n), 0, block(1) * 1024, NOTHING)
    for turn in range(2, 2 + turns):
        for n in range(OBJECTS):
            rig.write(oid(turn, n), 0, b"", oid(turn - 1, n))
        for at in rig.rng.sample(range(OBJECTS * 1024), OBJECTS * overwritten):
            rig.write(oid(turn, at // 1024), at % 1024, block(turn))
        for n in range(OBJECTS):
            rig.delete(oid(turn - 1, n))
        rig.used()


def idle(rig):
    rig.rest()
    while rig.store.tick():
        rig.rest()


def requests_per_mib_of_new_data(rig):
    names = [oid(99, n) for n in range(3)]
    for name in names:
        rig.write(name, 0, block(99) * 1024, NOTHING)
    rig.used()
    rig.state.files.drop_caches()
    before = rig.disk.activity().read
    for name in names:
        assert rig.read(name, 0, 1024) == block(99) * 1024
    requests = rig.disk.activity().read - before
    for name in names:
        rig.delete(name)
    rig.used()
    print("requests per MiB:", requests / 12)
    return requests / 12


@pytest.mark.parametrize(("turns", "overwritten"), [(8, 80), (1, 380)], ids=["small", "all room"])
def test_rotating_snapshots_leave_whole_room(rig, turns, overwritten):
    with closing(rig.store):
        rotate_snapshots(rig, turns, overwritten)
        idle(rig)
        assert 0 < requests_per_mib_of_new_data(rig) <= MOST_REQUESTS_PER_MIB


@in_soak
def test_a_store_recovers_from_a_version_that_punched_each_block(rig, monkeypatch):
    def punch_each(space, freed, wanted=0, release=Space.release):
        if space is rig.state.data:
            for start, end in freed:
                if start < TABLES:
                    rig.state.files.punch(start, end)
        return release(space, freed)

    with closing(rig.store), monkeypatch.context() as patch:
        patch.setattr(Space, "release", punch_each)
        rotate_snapshots(rig, 8, 130)
        assert requests_per_mib_of_new_data(rig) > 2 * MOST_REQUESTS_PER_MIB
    rig.open()
    with closing(rig.store):
        idle(rig)
        assert 0 < requests_per_mib_of_new_data(rig) <= MOST_REQUESTS_PER_MIB
        assert not any(rig.call("verify", oid(9, n)) for n in range(OBJECTS))
