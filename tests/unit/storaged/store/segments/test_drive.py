"""The tests' own view of a drive shows what the store has, and its damage reaches the store."""

import pytest

from fakes.drive import Drive, answer
from fakes.faulty_disk import BLOCK, FaultyDisk
from fakes.small_store import SMALL_STORE
from fakes.stores import open_store
from storaged.store.rows import NOTHING, Write
from storaged.store.segments.sizes import Sizes

OID = 3 << 60 | 1 << 24


@pytest.mark.parametrize("is_real", [False, True])
def test_damage_to_a_logged_block_survives_a_replay(is_real, tmp_path, monkeypatch):
    monkeypatch.setattr(Sizes, "of_drive", lambda _: SMALL_STORE)
    disk = None if is_real else FaultyDisk()
    drive = Drive(disk or tmp_path)

    def opened():
        return open_store(tmp_path, "c", 1, disk=disk)

    door = opened()
    store = door._segments
    store._journal.hear(stops=True)
    assert answer(store.apply, [Write(OID, BLOCK, b"a" * 2 * BLOCK, 0, 7, NOTHING)]) == [None]
    answer(store.flush)
    assert (drive.objects(), drive.version(OID), drive.quarantined()) == ({OID}, 7, [])
    assert [spot.path for spot in drive.spots(OID, 2)] == ["segments/0", "log"]
    while not drive.is_in_place(OID, 2):
        assert store.tick()
    drive.rot(OID, 2)
    with pytest.raises(BlockingIOError):
        drive.lose(OID)
    door.close(clean=False)
    door = opened()
    assert answer(door._segments.verify, OID) == [2]
    door.close(clean=False)
    drive.lose(OID)
    assert not drive.objects()
