"""What a conversion makes of crashed and damaged files."""

import pytest
from released.storaged.peering.peering_notes import encode_note

from fakes.faulty_disk import FaultyDisk
from sheepfs.core.errors import CorruptError
from sheepfs.core.geometry import BLOCK_SIZE, layer_of, object_path
from storaged.legacy import intent_format, room
from storaged.legacy.headers import HEADER_SIZE, META_OFFSET
from storaged.legacy.inventory import quarantine_name
from storaged.store.disk import read_file, replace_file
from storaged.store.format import block_sum
from storaged.store.packed import Fetched
from storaged.store.segments.store import QUARANTINE
from unit.storaged.legacy.rig import Converted, converting, make, twin
from unit.storaged.store.helpers import commit, flush, level, open_store, put
from unit.storaged.store.packs import (
    BASE,
    DATA,
    HEIR,
    NEW,
    OTHER,
    PATH,
    P,
    Q,
    family,
    noise,
    packed,
    plain,
)

HEIRS = DATA | {1: NEW}
HEIR_PATH = object_path(HEIR, 3, 0)


@pytest.fixture
def disk(monkeypatch):
    monkeypatch.setattr(room, "BATCH_FILES", 1)
    store = family(disk := FaultyDisk())
    store.directory.run = 7
    store.close()
    return disk


def convert_until_punched(disk):
    disk.kill()
    for _ in (steps := converting(disk)):
        if not disk.exists(PATH) or 0 not in disk.blocks_of(PATH):
            steps.close()


def converted(disk):
    """Convert, with a restart after the base's file is punched."""
    convert_until_punched(disk)
    return Converted(disk)


def test_good_files_keep_their_stamps_their_times_and_the_clean_stop(disk):
    versions = [open_store(twin(disk)).get(name).version for name in (BASE, HEIR)]
    for path, seconds in (PATH, 1000.5), (HEIR_PATH, 2000):
        disk.set_changed(disk.open(path), seconds)
    rig = converted(disk)
    assert rig.stat(BASE)[1:4] == (versions[0], 0, 1000)
    assert rig.stat(HEIR)[1:4] == (versions[1], 0, 2000)
    assert rig.superblock.ended == (7,)


@pytest.mark.parametrize("harm", ["rot", "make_unreadable", "zeros"])
@pytest.mark.parametrize("state", ["clean", "clean without marks", "heir is dirty"])
def test_a_bad_block_stays_bad_and_keeps_its_checksum(disk, harm, state):
    if state == "heir is dirty":
        open_store(disk).mark([HEIR])
    elif state == "clean without marks":
        disk.unlink("dirty.log")
    disk.zeros = lambda path, _: disk.replace_block(path, 2, bytes(BLOCK_SIZE))
    getattr(disk, harm)(PATH, 2 * BLOCK_SIZE)
    rig = converted(disk)
    assert rig.everything() == {BASE: DATA | {2: CorruptError}, HEIR: HEIRS | {2: CorruptError}}
    assert rig.call("table", HEIR).checksums[2] == block_sum(DATA[2])


def test_a_vanished_base_is_a_loss_and_not_zeros(disk):
    disk.unlink(PATH)
    rig = converted(disk)
    assert rig.content(HEIR) == dict.fromkeys(DATA, CorruptError) | {1: NEW}
    assert (rig.superblock.lost, rig.superblock.ended) == (("log",), ())


@pytest.mark.parametrize("offset", [30, 600, HEADER_SIZE + 8], ids=["header", "sources", "table"])
@pytest.mark.parametrize("name", [BASE, HEIR])
def test_bad_metadata_costs_at_most_the_holes_of_one_object(disk, name, offset):
    stamp = Converted(twin(disk)).stat(name)[:3]
    disk.rot(object_path(name, 3, 0), META_OFFSET + offset)
    rig, expected = converted(disk), {BASE: DATA, HEIR: HEIRS}
    if offset == 30:
        unproven = *range(64, 576), *range(640, 960)
        expected[name] = expected[name] | dict.fromkeys(unproven, CorruptError)
    assert rig.everything() == expected
    assert (rig.stat(name)[:3], rig.used()) == (stamp, len(DATA) + 1)


@pytest.mark.parametrize("is_dirty", [False, True])
def test_an_emptied_file_is_not_zeros(disk, is_dirty):
    if is_dirty:
        open_store(disk).mark([HEIR])
    disk.open(HEIR_PATH, truncate=True)
    expected = None if is_dirty else dict.fromkeys(range(1024), CorruptError)
    assert converted(disk).content(HEIR) == expected


def test_dirty_copies_look_equal_only_if_they_are_and_an_intact_one_is_the_newest(disk):
    open_store(disk).mark([HEIR])
    stamps = []
    for data in NEW, noise(7), noise(7), noise(8):
        (copy := twin(disk)).replace_block(HEIR_PATH, 1, data)
        copy.replace_block(HEIR_PATH, 9, noise(len(stamps)))  # It was flushed as a hole.
        rig = converted(copy)
        assert rig.content(HEIR) == HEIRS | {1: data}
        assert rig.superblock.ended == rig.superblock.lost == ()
        stamps.append(rig.stat(HEIR)[1:3])
    intact, written, equal, other = stamps
    assert written == equal != other
    assert intact[0] > written[0] == other[0]


def test_a_torn_table_does_not_excuse_a_damaged_base(disk):
    open_store(disk).mark([HEIR])
    disk.rot(HEIR_PATH, META_OFFSET + HEADER_SIZE + 16)
    disk.rot(PATH, 0)
    assert converted(disk).content(HEIR) == HEIRS | {0: CorruptError}


def test_a_stale_file_is_a_loss_and_explains_no_block_of_its_heir():
    store = plain(disk := FaultyDisk())
    former = read_file(disk, PATH)
    put(store, BASE, 0, noise(7))
    flush(store)
    make(store, HEIR, {1: NEW}, BASE)
    store.close()
    open_store(disk).mark([HEIR])
    replace_file(disk, PATH, former)
    rig = converted(disk)
    assert rig.everything() == {BASE: DATA, HEIR: HEIRS | {0: CorruptError}}
    assert rig.superblock.lost == ("log",)


def test_a_damaged_log_is_a_loss_and_undoes_no_later_flush(disk):
    (store := open_store(disk)).grow_log()
    put(store, BASE, BLOCK_SIZE, noise(7))
    assert commit(store, layer_of(BASE))
    log, labels = read_file(disk, intent_format.NAME), intent_format.LABELS * BLOCK_SIZE
    put(store, BASE, BLOCK_SIZE, noise(8))
    flush(store)
    replace_file(disk, intent_format.NAME, bytes(labels) + log[labels:])
    rig = converted(disk)
    assert rig.everything() == {BASE: DATA | {1: noise(8)}, HEIR: HEIRS}
    assert rig.superblock.lost == ("log",)


def test_what_a_failed_flush_left_in_memory_only_is_not_taken_for_stored():
    store = family(disk := FaultyDisk())
    version = put(store, BASE, BLOCK_SIZE, noise(7))
    store.begin_flush()
    disk.fail_write_back()
    rig = converted(disk)
    assert rig.stat(BASE).version < version
    assert rig.content(BASE) == DATA


@pytest.mark.parametrize("write", ["none", "unflushed", "half flushed", "only in the table"])
def test_packed_blocks_stay_so_after_a_crash(write):
    store = packed(disk := FaultyDisk())
    if write != "none":
        put(store, BASE, 0, NEW)
    if write in ("half flushed", "only in the table"):
        store.begin_flush().run()
    if write == "only in the table":
        disk.replace_block(PATH, 0, bytes(BLOCK_SIZE))
    rig = converted(disk)
    with rig.store.packed.lent([Fetched(P, DATA), Fetched(Q, DATA)]):
        found = rig.content(BASE)
    assert found | {0: DATA[0]} == DATA
    if write == "only in the table":
        assert rig.stat(BASE).version == 1, "any other copy wins"
        assert issubclass(found[0], CorruptError)
    else:
        assert rig.stat(BASE).version > 1
        assert (found[0], rig.used()) == ((NEW, 1) if write == "half flushed" else (DATA[0], 0))


@pytest.mark.parametrize("was_dirty", [False, True])
def test_the_quarantine_keeps_saved_blocks_and_the_writes_of_a_diverged_copy(disk, was_dirty):
    store = open_store(disk)
    store.quarantine(HEIR)
    level(store, OTHER, BASE, put(store, OTHER, 0, noise(7), create=True))
    ((file, _, version),) = store.put_aside()
    store.close()
    replace_file(disk, "diverged", encode_note([[HEIR, version, [True, was_dirty]]]))
    disk.replace_block(f"quarantine/{file}", 1, noise(8))
    rig, name = converted(disk), quarantine_name(file)
    assert rig.content(BASE) == {0: noise(7)}
    assert rig.content(name) == DATA | {1: noise(8) if was_dirty else CorruptError}
    assert rig.stat(name).version == version


def test_the_older_of_two_files_goes_to_quarantine_and_foreign_ones_stay(disk):
    store = open_store(disk)
    put(store, OTHER, 0, noise(7), create=True)
    flush(store)
    former = read_file(disk, object_path(OTHER, 3, 0))
    put(store, OTHER, 0, noise(8))
    store.close()
    disk.mkdir("objects/3/0001")
    replace_file(disk, object_path(OTHER, 3, 1), former)
    replace_file(disk, "objects/3/0001/notes", b"mine")
    rig = converted(disk)
    assert rig.content(OTHER) == {0: noise(8)}
    assert [rig.content(each.name) for each in rig.call("list", QUARANTINE, 9)] == [{0: noise(7)}]
    assert disk.paths("objects") == ["objects/3/0001/notes"]


@pytest.mark.parametrize("new", range(16))
def test_any_mix_of_the_sectors_of_an_overlay_that_became_plain_keeps_its_data(disk, new):
    before, store = read_file(disk, HEIR_PATH), open_store(disk)
    store.mark([HEIR])
    store.unshare(HEIR, BASE)
    flush(store)
    for at in (META_OFFSET + 512 * n for n in range(4) if not new >> n & 1):
        disk.pwrite(disk.open(HEIR_PATH), before[at : at + 512], at)
    assert converted(disk).content(HEIR) == HEIRS


@pytest.mark.parametrize("path", ["log", "segments/0"])
def test_a_file_of_the_store_that_is_lost_halfway_is_a_loss_and_not_zeros(disk, path):
    open_store(disk).mark([BASE])
    convert_until_punched(disk)
    disk.unlink(path)
    rig = Converted(disk)
    assert rig.superblock.lost
    assert rig.content(HEIR) == dict.fromkeys(DATA, CorruptError) | {1: NEW}
