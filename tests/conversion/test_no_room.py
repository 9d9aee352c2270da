"""A directory without room to convert stays with the older release."""

import re
from pathlib import Path

import pytest
import trio
from store import helpers as released
from trio.testing import wait_all_tasks_blocked

from conversion.serving import started
from fakes.faulty_disk import FaultyDisk
from sheepfs.core.geometry import OBJECT_SIZE, data_object, make_layer
from storaged.conversion.beginning import NoRoomToConvertError
from storaged.engine.opening import open_store
from storaged.store.disk import read_file, replace_file

OID = data_object(make_layer(1, 1, 3), 0)
MIB = 1 << 20


def old_directory(is_clean=True):
    disk = FaultyDisk()
    disk.capacity = 80 * MIB
    store = released.open_store(disk)
    released.put(store, OID, 0, b"old", create=True)
    released.flush(store)
    store.close(clean=is_clean)
    return disk


def start(disk):
    return open_store(Path("data"), released.CLUSTER, 4, disk=disk)


def contents(disk):
    folders = "", "tmp/", "objects/3/0000/"
    paths = {folder + name for folder in folders for name in disk.listdir(folder[:-1])}
    return {path: read_file(disk, path) for path in paths - {"tmp", "objects", "quarantine"}}


@pytest.mark.parametrize("is_clean", [True, False])
def test_a_refusal_changes_nothing_and_says_what_lacks(is_clean):
    disk = old_directory(is_clean)
    replace_file(disk, "other", b"x" * 16 * MIB)
    before = contents(disk)
    with pytest.raises(NoRoomToConvertError, match="run the older version") as refusal:
        start(disk)
    assert contents(disk) == before
    store = released.open_store(disk)
    assert store.has(OID)
    assert not is_clean or released.get(store, OID, 0, 3) == b"old"
    store.close()

    lack = int(re.search(r"(\d+) MiB more", str(refusal.value))[1])
    replace_file(disk, "other", b"x" * (17 - lack) * MIB)
    with pytest.raises(NoRoomToConvertError, match=": 1 MiB more"):
        start(disk)
    replace_file(disk, "other", b"x" * (16 - lack) * MIB)
    assert start(disk).has(OID)


def test_deleted_objects_are_freed_as_far_as_their_room_is_needed():
    disk = old_directory()
    for number in range(4):
        replace_file(disk, f"tmp/removed.{number}", b"x" * OBJECT_SIZE)
    assert len(start(disk).directory.old.removed) == 2


async def test_deleted_objects_are_freed_much_faster_than_data_is_copied(nursery):
    disk, paid = old_directory(), []
    for number in range(8):
        replace_file(disk, f"tmp/removed.{number}", b"x")

    async def turn(size_bytes):
        paid.append(size_bytes)
        if sum(paid) > MIB:
            await trio.sleep_forever()

    started(disk, cluster=released.CLUSTER).engine.start(nursery, turn)
    await wait_all_tasks_blocked()
    assert not [name for name in disk.listdir("tmp") if name.startswith("removed")]
