"""What was bad or in doubt stays so, and nothing that could resolve it is dropped."""

import errno

import pytest
from store.helpers import commit, flush, level, open_store, put
from store.packs import BASE, DATA, HEIR, NEW, OTHER, PATH, P, Q, family, noise, packed, plain

from conversion.rig import Converting, make
from fakes.faulty_disk import FaultyDisk
from sheepfs.core.errors import CorruptError, ShortageError, UsageError
from sheepfs.core.geometry import BLOCK_SIZE, layer_of, object_path
from sheepfs.core.withheld import WithheldError
from storaged.conversion.inventory import DAMAGED, SUSPECT, quarantine_name
from storaged.old_format.headers import HEADER_SIZE, META_OFFSET
from storaged.segments.keys import SHELF
from storaged.segments.rows import Block, Delete, Patch, Repair, quarantined
from storaged.segments.store import QUARANTINE
from storaged.store.disk import read_file, replace_file
from storaged.store.packed import Fetched

HEIRS = DATA | {1: NEW}
HEIR_PATH = object_path(HEIR, 3, 0)
ALL_BAD = dict.fromkeys(range(1024), CorruptError)


@pytest.fixture
def disk():
    family(disk := FaultyDisk()).close()
    return disk


async def converted(disk):
    """The base goes first, and a restart comes before its heir."""
    disk.kill()
    rig = Converting(disk)
    await rig.converter.convert(BASE)
    rig.restart()
    await rig.finish()
    return rig


@pytest.mark.parametrize("harm", ["rot", "make_unreadable", "zeros"])
async def test_a_bad_block_stays_bad_and_keeps_its_checksum(disk, harm):
    disk.zeros = lambda path, _: disk.replace_block(path, 2, bytes(BLOCK_SIZE))
    getattr(disk, harm)(PATH, 2 * BLOCK_SIZE)
    rig = await converted(disk)
    assert rig.content(BASE) == DATA | {2: CorruptError}
    assert rig.content(HEIR) == HEIRS | {2: CorruptError}
    rig.apply(Repair(HEIR, rig.stat(HEIR).version, {2: DATA[2]}))
    assert rig.content(HEIR) == HEIRS


async def test_a_missing_base_is_not_zeros(disk):
    disk.unlink(PATH)
    assert (await converted(disk)).content(HEIR) == dict.fromkeys(DATA, CorruptError) | {1: NEW}


@pytest.mark.parametrize("offset", [30, 600, HEADER_SIZE + 8], ids=["header", "sources", "table"])
@pytest.mark.parametrize("name", [BASE, HEIR])
async def test_bad_metadata_costs_one_object_whose_data_is_kept(disk, name, offset):
    disk.rot(object_path(name, 3, 0), META_OFFSET + offset)
    rig, expected = await converted(disk), {BASE: DATA, HEIR: HEIRS}
    if (name, offset) != (BASE, 600):
        expected |= {name: ALL_BAD, DAMAGED + name: expected[name]}
    assert {each: rig.content(each) for each in expected} == expected
    assert rig.stat(name).version
    assert rig.used() == len(DATA) + 1


async def test_an_emptied_file_is_not_zeros(disk):
    disk.open(HEIR_PATH, truncate=True)
    rig = await converted(disk)
    assert rig.content(HEIR) == rig.content(DAMAGED + HEIR) == ALL_BAD


async def test_a_shortage_is_no_damage(disk):
    rig = Converting(disk)
    disk.faults["open"] = errno.EMFILE
    with pytest.raises(ShortageError):
        await rig.converter.convert(HEIR)
    disk.faults.clear()
    await rig.converter.convert(HEIR)
    assert rig.content(HEIR) == HEIRS


async def test_a_suspect_serves_no_data_until_it_is_accepted(disk):
    store = open_store(disk)
    stamps = [(name, store.get(name).version, 0, name == HEIR) for name in (BASE, HEIR)]
    put(store, HEIR, BLOCK_SIZE, noise(7))
    disk.rot(PATH, 0)
    disk.kill()
    rig = Converting(disk)
    metas = {file.oid: rig.old.meta(file) for file in rig.old.files}
    assert [(name, *meta[:2], meta.is_suspect) for name, meta in metas.items()] == stamps
    assert rig.converter.is_old(HEIR)
    await rig.finish()
    assert not rig.converter.is_old(HEIR)
    rig.restart()
    assert rig.content(HEIR) == dict.fromkeys(DATA, CorruptError)
    assert [each.name for each in rig.call("list", range(SUSPECT, DAMAGED), 9)] == [SUSPECT + HEIR]
    version, found = (
        rig.stat(HEIR).version,
        dict.fromkeys(range(1024), Block(holder=SUSPECT + HEIR)),
    )
    rig.apply(Patch(HEIR, version, 0, version, 5, found), Delete(SUSPECT + HEIR, version))
    assert rig.content(HEIR) == DATA | {0: CorruptError, 1: noise(7)}
    assert rig.used() == len(DATA)


async def test_a_torn_table_does_not_excuse_a_damaged_base(disk):
    open_store(disk).mark([HEIR])
    disk.rot(HEIR_PATH, META_OFFSET + HEADER_SIZE + 16)
    disk.rot(PATH, 0)
    assert (await converted(disk)).content(SUSPECT + HEIR) == HEIRS | {0: CorruptError}


async def test_without_the_marks_every_object_is_a_suspect(disk):
    disk.rot("dirty.log", 0)
    rig = await converted(disk)
    assert [rig.content(SUSPECT + name) for name in (BASE, HEIR)] == [DATA, HEIRS]


@pytest.mark.parametrize("witness", ["index", "lost log"])
async def test_a_file_that_may_lack_flushes_is_withheld(disk, witness):
    former, store = read_file(disk, HEIR_PATH), open_store(disk)
    put(store, HEIR, BLOCK_SIZE, noise(7))
    flush(store)
    store.grow_log()
    put(store, HEIR, BLOCK_SIZE, noise(8))
    assert commit(store, layer_of(HEIR))
    store.close(clean=witness == "index")
    if witness == "lost log":
        disk.unlink("intent.log")
    else:
        replace_file(disk, HEIR_PATH, former)
    rig = await converted(disk)
    assert rig.content(HEIR) == ALL_BAD
    assert rig.content(SUSPECT + HEIR) == dict.fromkeys(range(1024), WithheldError)
    assert rig.read(SUSPECT + HEIR, 0, withheld=True) == DATA[0]


async def test_packed_blocks_stay_so():
    store = packed(disk := FaultyDisk())
    put(store, OTHER, 0, NEW, create=True)
    flush(store)
    store.accept_unverified(OTHER, 9)
    store.close()
    rig = await converted(disk)
    assert rig.content(OTHER) == {0: NEW}
    assert (rig.stat(OTHER).lineage, rig.stat(BASE).packs, rig.used()) == (9, (P, Q), 1)
    with rig.store.packed.lent([Fetched(P, DATA), Fetched(Q, DATA)]):
        assert rig.content(BASE) == DATA


async def test_the_quarantine_keeps_saved_blocks_and_unflushed_ones(disk):
    store = open_store(disk)
    store.quarantine(HEIR)
    level(store, OTHER, BASE, put(store, OTHER, 0, noise(7), create=True))
    ((file, _, _),) = store.put_aside()
    store.close()
    disk.replace_block(f"quarantine/{file}", 1, noise(8))
    rig, name = await converted(disk), quarantine_name(file)
    assert rig.content(BASE) == {0: noise(7)}
    assert rig.content(name) == DATA | {1: CorruptError}
    assert rig.content(DAMAGED + name) == DATA | {1: noise(8)}
    assert rig.used() == len(DATA) + 2


async def test_the_older_of_two_files_goes_to_quarantine_and_foreign_ones_stay(disk):
    store = open_store(disk)
    put(store, OTHER, 0, noise(7), create=True)
    flush(store)
    former = read_file(disk, object_path(OTHER, 3, 0))
    put(store, OTHER, 0, noise(8))
    store.close()
    disk.mkdir("objects/3/0001")
    replace_file(disk, object_path(OTHER, 3, 1), former)
    replace_file(disk, "objects/3/0001/notes", b"mine")
    rig = await converted(disk)
    assert rig.content(OTHER) == {0: noise(8)}
    assert [rig.content(each.name) for each in rig.call("list", QUARANTINE, 9)] == [{0: noise(7)}]
    assert disk.paths("objects") == ["objects/3/0001/notes"]


async def test_a_replay_into_a_staged_base_changes_nothing(disk):
    store = open_store(disk)
    store.grow_log()
    version = put(store, BASE, BLOCK_SIZE, noise(7))
    assert commit(store, layer_of(BASE))
    disk.lose_dirty_pages()
    disk.kill()
    rig = Converting(disk)
    await rig.converter.convert(HEIR)
    rig.restart()
    await rig.finish()
    assert rig.content(SUSPECT + HEIR) == HEIRS  # A write to a base marks its heirs.
    assert rig.content(SUSPECT + BASE) == DATA | {1: noise(7)}
    assert rig.stat(BASE).version == version


async def test_an_heir_that_is_unreadable_for_a_while_keeps_its_base(disk):
    rig, intact = Converting(disk), read_file(disk, HEIR_PATH)
    for offset in range(META_OFFSET, len(intact), BLOCK_SIZE):
        disk.make_unreadable(HEIR_PATH, offset)
    await rig.converter.convert(BASE)
    replace_file(disk, HEIR_PATH, intact)
    await rig.finish()
    assert rig.content(HEIR) == HEIRS


async def test_a_base_that_lacks_flushes_explains_no_block_of_its_heir():
    store = plain(disk := FaultyDisk())
    former = read_file(disk, PATH)
    put(store, BASE, 0, noise(7))
    flush(store)
    make(store, HEIR, {1: NEW}, BASE)
    store.close()
    open_store(disk).mark([HEIR])
    replace_file(disk, PATH, former)
    assert (await converted(disk)).content(SUSPECT + HEIR) == HEIRS | {0: CorruptError}


async def test_an_expiry_of_the_quarantine_and_the_conversion_leave_each_other_alone(disk):
    open_store(disk).mark([HEIR])
    disk.kill()
    rig = Converting(disk)
    await rig.converter.convert(HEIR)
    assert rig.call("list", QUARANTINE, 9) == []
    last = QUARANTINE[-1] // SHELF
    rig.apply(Patch(aside := quarantined(HEIR, last), 0, 0, 1, 0, {0: Block(NEW)}))
    await rig.finish()
    assert rig.content(aside) == {0: NEW}
    for number in 0, last + 1:
        with pytest.raises(UsageError):
            quarantined(HEIR, number)


@pytest.mark.parametrize("first", [BASE, HEIR])
async def test_objects_stay_as_old_as_their_files_were(disk, first):
    for path, seconds in (PATH, 1000.5), (HEIR_PATH, 2000):
        disk.set_changed(disk.open(path), seconds)
    rig = Converting(disk)
    await rig.converter.convert(first)
    rig.restart()
    await rig.finish()
    assert [rig.stat(name).changed for name in (BASE, HEIR)] == [1000, 2000]


@pytest.mark.parametrize("new", range(16))
async def test_any_mix_of_the_sectors_of_an_overlay_that_became_plain_keeps_its_data(disk, new):
    before, store = read_file(disk, HEIR_PATH), open_store(disk)
    store.mark([HEIR])
    store.unshare(HEIR, BASE)
    flush(store)
    for at in (META_OFFSET + 512 * n for n in range(4) if not new >> n & 1):
        disk.pwrite(disk.open(HEIR_PATH), before[at : at + 512], at)
    assert (await converted(disk)).content(SUSPECT + HEIR) == HEIRS
