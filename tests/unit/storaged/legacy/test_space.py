"""A conversion that has passed the check for room ends, and one that has not changes nothing."""

import random
import re

import pytest

from e2e.soak import slow
from fakes.faulty_disk import FaultyDisk
from sheepfs.core.errors import NoSpaceError
from sheepfs.core.geometry import BLOCK_SIZE
from storaged.legacy import room
from storaged.legacy.conversion import NoRoomToConvertError
from storaged.legacy.headers import META_SIZE
from storaged.legacy.inventory import families
from storaged.legacy.old_directory import OldDirectory
from storaged.store import superblock
from storaged.store.disk import read_file, replace_file
from unit.storaged.legacy.rig import SIZES, Converted, converting, history, make
from unit.storaged.legacy.serving import started
from unit.storaged.store.helpers import flush, open_store, put
from unit.storaged.store.segments.rig import block, oid

MIB = 1 << 20
LARGER = SIZES._replace(log=256, pool=1024, segment=4096)


def lack_mib(disk):
    with pytest.raises(NoRoomToConvertError, match="run the older version") as refusal:
        started(disk)
    return int(re.search(r"(\d+) MiB more", str(refusal.value))[1])


@pytest.mark.parametrize("crashes", [False, True])
def test_a_refusal_changes_nothing_and_says_what_lacks(crashes):
    disk, model = history(random.Random(0), crashes=crashes)
    disk.fill(0)
    without_garbage = lack_mib(disk)
    disk.capacity += 3 * MIB
    for path in "tmp/removed.7", "tmp/ballast", "tmp/leftover":
        replace_file(disk, path, b"x" * MIB)
    before = disk.listdir(""), {path: read_file(disk, path) for path in disk.paths()}
    lack = lack_mib(disk)
    assert lack == without_garbage - 2
    assert (disk.listdir(""), {path: read_file(disk, path) for path in disk.paths()}) == before
    disk.capacity += (lack - 1) * MIB
    assert lack_mib(disk) == 1
    disk.capacity += MIB
    assert Converted(disk).everything() == model
    assert not disk.exists("tmp/removed.7")


def family(parent_of, writes, count=30):
    """Return a disk with a full object and its descendants, each with scattered writes."""
    store, rng = open_store(disk := FaultyDisk()), random.Random(0)
    put(store, oid(1), 0, block(1) * 1024, create=True)
    for serial in range(2, 2 + count):
        flush(store)
        blocks = dict.fromkeys(rng.sample(range(1024), writes), block(serial))
        make(store, oid(serial), blocks, ((parent := parent_of(serial)) and oid(parent)) or None)
    store.close()
    return disk


SHAPES = {
    "snapshots": lambda serial: serial - 1,
    "clones": lambda serial: 1,
    "tree": lambda serial: serial // 2,
    "unrelated": lambda serial: 0,
}


@slow
@pytest.mark.parametrize("writes", [3, 60])
@pytest.mark.parametrize("shape", SHAPES)
def test_records_stay_within_their_estimate_and_share_what_the_files_shared(shape, writes):
    disk = family(SHAPES[shape], writes)
    old = OldDirectory(disk, superblock.read(disk))
    (files,) = families(old.files)
    growth = room.family_growth(files, old.meta)
    disk.fill(room.fixed_bytes(LARGER) + growth.peak)
    converted = Converted(disk, LARGER)
    assert converted.used() == 1024 + 30 * writes
    assert converted.store.usage().tables <= growth.lasting + len(files) * META_SIZE
    assert growth.peak <= room.worst_growth(files).peak
    if writes == 3:
        assert growth.lasting < len(files) * 2 * BLOCK_SIZE, "thin files need hardly any room"


@slow
def test_a_family_need_not_fit_twice_and_a_full_drive_only_delays_it(monkeypatch):
    monkeypatch.setattr(room, "BATCH_BYTES", MIB)
    disk = family(SHAPES["snapshots"], 512, count=6)
    steps = converting(disk, LARGER)
    while not superblock.read(disk).is_converting:
        next(steps)
    with pytest.raises(NoSpaceError):
        [disk.fill(0) for _ in steps]  # Another program takes all that is freed.
    disk.fill(5 * MIB)
    assert Converted(disk, LARGER).used() == 1024 + 6 * 512
