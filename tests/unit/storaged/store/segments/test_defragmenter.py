"""Long reads have scattered blocks moved together, for all records that share them."""

import random
from unittest.mock import AsyncMock, Mock

import pytest

from sheepfs.core.errors import CorruptError
from sheepfs.core.geometry import BLOCK_SIZE, BLOCKS_PER_OBJECT
from storaged.replica.patching import apply_patch
from storaged.replica.segment_sharing import SegmentSharing
from storaged.store.format import SUMS
from storaged.store.patch import Patch
from storaged.store.rows import NOTHING, Move, Packed, quarantined
from storaged.store.segments import defragmenter, lookup, relocation
from storaged.store.segments.record import FIRST_PAGE
from storaged.store.store import Store
from storaged.store.waiting import ask
from storaged.store.workers import Inline
from unit.storaged.store.segments.rig import MEDIUM, Rig, block, oid

COUNT = 200
BASE = oid(1)


@pytest.fixture
def rig():
    """`BASE` was filled in random order."""
    rig = Rig(MEDIUM)
    rig.write(BASE, 0, b"", NOTHING)
    for n in random.Random(1).sample(range(COUNT), COUNT):
        rig.write(BASE, n, block(n + 1))
    rig.used()
    return rig


def addresses(rig, name):
    return rig.call("table", name).addresses[:COUNT]


def breaks(rig, name):
    return lookup.breaks(addresses(rig, name))


def idle(rig):
    while rig.store.tick():
        rig.rest()
    rig.rest()


def read_and_idle(rig, name):
    data = rig.read(name, 0, COUNT)
    idle(rig)
    return data


def test_only_what_is_read_in_sequence_is_rewritten(rig):
    before = addresses(rig, BASE)
    data = b"".join(rig.read(BASE, n) for n in range(COUNT))
    assert not rig.call("verify", BASE)
    idle(rig)
    assert addresses(rig, BASE) == before
    wake = Mock()
    rig.store.watch(wake, Mock())
    rig.read(BASE, 0, 32)
    assert wake.called
    idle(rig)
    assert (breaks(rig, BASE), rig.read(BASE, 0, COUNT)) == (0, data)


def test_heirs_and_the_quarantine_move_along_and_go_on_sharing_blocks_and_pages(rig):
    for serial in range(2, 12):
        rig.write(oid(serial), serial, block(1000 + serial), oid(serial - 1))
    rig.apply(Move(oid(5), rig.stat(oid(5)).version, quarantined(oid(5), 1)))
    names = rig.call("family", BASE)

    def everything():
        used = rig.used(), rig.store.usage().tables
        return used, [(rig.stat(name), rig.read(name, 0, COUNT)) for name in reversed(names)]

    before = everything()
    idle(rig)
    rig.restart()
    assert everything() == before
    assert max(breaks(rig, name) for name in names) < MEDIUM.breaks


def test_clones_do_not_take_a_template_apart():
    rig = Rig(MEDIUM)
    rig.write(BASE, 0, block(1) * COUNT, NOTHING)
    for serial in (2, 3):
        rig.write(oid(serial), 0, b"", BASE)
        for n in range(serial, COUNT, 5):
            rig.write(oid(serial), n, block(n))
    before = addresses(rig, BASE)
    for serial in (2, 3):
        read_and_idle(rig, oid(serial))
    assert addresses(rig, BASE) == before


def test_long_runs_stay(rig):
    rig.write(BASE, 40, block(7) * 70)
    before = addresses(rig, BASE)
    read_and_idle(rig, BASE)
    assert breaks(rig, BASE) == 2
    assert addresses(rig, BASE)[40:110] == before[40:110]


def test_in_a_large_family_only_private_blocks_move(rig, monkeypatch):
    monkeypatch.setattr(relocation, "MOST_RELATIVES", 1)
    rig.write(oid(2), 0, b"", BASE)
    for n in reversed(range(60)):
        rig.write(oid(2), n, block(1000 + n))
    before = addresses(rig, BASE)
    for name in (BASE, oid(2)):
        assert read_and_idle(rig, name) == rig.read(name, 0, COUNT)
    assert addresses(rig, BASE) == before
    assert lookup.breaks(addresses(rig, oid(2))[:60]) == 0
    assert rig.used() == COUNT + 60


def test_a_damaged_block_stays_damaged(rig):
    rig.state.files.write({addresses(rig, BASE)[100]: block(5)})
    rig.read(BASE, 0, 64)
    idle(rig)
    assert rig.call("verify", BASE) == [100]


def test_what_a_lost_page_may_name_stays(rig):
    rig.write(oid(2), 0, block(9) * 70, BASE)
    rig.used()
    data, files = rig.read(oid(2), 0, COUNT), rig.state.files
    address = rig.state.record(oid(2)).slot(None, FIRST_PAGE)[0]
    page = files.read(address, 1)
    files.write({address: bytes(BLOCK_SIZE)})
    rig.state.cache.pages.clear()
    with pytest.raises(CorruptError):
        rig.read(oid(2), 100)
    read_and_idle(rig, BASE)
    files.write({address: page})
    assert rig.used() == COUNT + 70
    assert rig.read(oid(2), 0, COUNT) == data


@pytest.mark.parametrize("steps", range(4))
def test_a_write_during_a_move_is_kept(rig, steps):
    rig.read(BASE, 0, COUNT)
    rig.store.tick()
    for _ in range(steps):
        rig.step()
    rig.write(BASE, 3, block(777))
    idle(rig)
    assert rig.read(BASE, 3) == block(777)


def test_a_pause_also_stops_a_move_that_has_begun(rig):
    before = addresses(rig, BASE)
    rig.read(BASE, 0, COUNT)
    rig.store.tick()
    with rig.store.keep_addresses():
        for _ in range(3):
            rig.rest()
            rig.store.tick()
        assert addresses(rig, BASE) == before
    idle(rig)
    assert addresses(rig, BASE) != before


def test_nothing_moves_on_a_drive_that_is_nearly_full(rig):
    before = addresses(rig, BASE)
    rig.disk.fill(500 * BLOCK_SIZE)
    read_and_idle(rig, BASE)
    assert addresses(rig, BASE) == before


def test_a_long_pause_needs_no_ticks_and_its_end_asks_for_them(rig):
    wake = Mock()
    with rig.store.keep_addresses():
        rig.read(BASE, 0, COUNT)
        assert not rig.store.tick()
        rig.store.watch(wake, Mock())
    assert wake.called
    idle(rig)
    assert not breaks(rig, BASE)


def test_the_cold_pages_of_a_family_are_read_together(rig, monkeypatch):
    for serial in range(2, 42):
        rig.write(oid(serial), serial, block(serial) * 32, BASE)
    rig.used()
    rig.read(BASE, 0, COUNT)
    before, cache = breaks(rig, BASE), rig.state.cache
    cache.pages.clear()
    monkeypatch.setattr(rig.state.files, "read_cached", lambda *_: b"")
    monkeypatch.setattr(cache, "_load", load := Mock(wraps=cache._load))
    rig.store.tick()
    rig.rest()
    assert load.call_count < 10
    assert breaks(rig, BASE) < before


@pytest.mark.parametrize("step", ["at_hand", "patch", "move_to_base"])
async def test_no_move_comes_between_finding_and_sharing_blocks(rig, step):
    async def relatives(name, sought):
        found = await ask(rig.store.kin.find, name, sought)
        rig.store.tick()
        return found

    heir, table = oid(2), rig.call("table", BASE)
    sums = SUMS[BLOCKS_PER_OBJECT].pack(*table.checksums)
    rig.write(heir, 0, block(1), NOTHING)
    rig.call("settle")
    rig.read(BASE, 0, COUNT)
    rig.rest()
    rig.store.serve(Inline())
    space = Mock(reserve_bytes=0)
    store = Store(Mock(health=rig.health, space=space, lost_segments=()), rig.store, None, 4)
    store.relatives = relatives
    sharing = SegmentSharing(Mock(store=store), Mock(holding=lambda _: AsyncMock()), AsyncMock())
    if step == "at_hand":
        layout = Mock(is_own=False, in_packs=Packed, layers=lambda: table.sources)
        assert await sharing.at_hand(oid(3), AsyncMock(return_value=layout)) == (sums, layout)
    elif step == "patch":
        patch = Patch(999, 0, sums, frozenset(), (), False, origins=table.sources)
        await apply_patch(store, heir, patch, int)
        assert addresses(rig, heir)[1:] == addresses(rig, BASE)[1:]
    else:
        await sharing.move_to_base(heir, BASE, {0: block(1)}, int)
        assert addresses(rig, heir)[0] == addresses(rig, BASE)[0]


@pytest.mark.parametrize("steps", range(7))
def test_a_stop_during_a_move_keeps_all_rows(rig, steps):
    data = rig.read(BASE, 0, COUNT)
    rig.store.tick()
    for _ in range(steps):
        rig.step()
    rig.write(oid(1, 1), 0, block(777), NOTHING)
    rig.start_read = lambda work, done: None  # As after `DiskWork.finish`.
    rig.rest()
    rig.store.stop()
    del rig.start_read
    rig.restart()
    assert (rig.read(BASE, 0, COUNT), rig.read(oid(1, 1), 0)) == (data, block(777))
    assert rig.used() == COUNT + 1


def test_a_read_finds_breaks_between_ends_that_lie_in_line():
    rig = Rig(MEDIUM)
    rig.write(BASE, 0, block(1) * COUNT, NOTHING)
    rig.write(oid(2), 0, b"", BASE)
    for n in range(5, 160, 5):
        rig.write(oid(2), n, block(n))
    rig.delete(BASE)
    rig.used()
    read_and_idle(rig, oid(2))
    assert breaks(rig, oid(2)) == 1


def test_what_waits_too_long_is_left_to_the_next_read(rig, monkeypatch):
    monkeypatch.setattr(defragmenter, "KEPT_TICKS", 1)
    read_and_idle(rig, BASE)
    assert 0 < breaks(rig, BASE) <= 30, "only the first page was to move"
    read_and_idle(rig, BASE)
    assert breaks(rig, BASE) == 0
