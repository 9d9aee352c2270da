"""The way of clients' writes: the batch planner, rows that wait, and large rows."""

import random
from functools import partial
from unittest.mock import Mock

import pytest

from sheepfs.core.errors import DiskError
from sheepfs.core.geometry import (
    BLOCK_SIZE,
    data_object,
    layer_of,
    make_layer,
    next_serial,
    place_of,
)
from sheepfs.core.pools import SSD, make_pool
from storaged.store.rows import NOTHING, Write
from storaged.store.segments import plain_writes
from storaged.store.segments.draft import Draft
from storaged.store.segments.listing import stat_of
from storaged.store.segments.planning import PLANS
from storaged.store.waiting import NotReadyError
from unit.storaged.store.segments.rig import MEDIUM, SMALL, Rig, block, oid


@pytest.mark.parametrize("delta", [0, 24])
def test_both_planners_give_a_row_the_same_effects(delta):
    rig, rng, planned = Rig(MEDIUM._replace(delta=delta)), random.Random(delta), 0
    versions, overwrites = {}, 0
    for version in range(1, 500):
        name = oid(rng.randint(1, 3), rng.randrange(2))
        parent = 0 if name in versions else NOTHING
        if rng.random() < 0.03:
            others = [each for each in versions if each != name and each % 2 == name % 2]
            parent = rng.choice([NOTHING, *others])
        first = rng.choice([0, 160, 250, 1001]) + rng.randrange(20)
        data = b"".join(block(rng.randrange(30)) for _ in range(rng.choice([1, 1, 3])))
        skip, cut = rng.choice([0, 0, 1, 3584]), rng.choice([None, None, 512, -1])
        offset, prev = first * BLOCK_SIZE + skip, versions.get(parent or name, 0)
        row = Write(name, offset, data[:cut], prev, version, parent)
        plain, general = Draft(rig.state), Draft(rig.state)
        if plain_writes.plan(plain, [row], rig.store.now.edges):
            PLANS[Write](general, row)
            planned += 1
        only_versions = vars(plain).pop("versions", None)
        assert effects(plain) == effects(general)
        before = stat_of(rig.state.record(name)) if only_versions else None
        rig.apply(row)
        if only_versions:
            after = stat_of(rig.state.record(name))
            assert after == before._replace(version=only_versions[name], changed=after.changed)
            overwrites += 1
        versions[name] = version
    assert planned > 300
    assert overwrites > 10
    rig.used()


@pytest.mark.parametrize("delta", [0, 24])
def test_both_planners_give_a_copy_the_same_effects(delta):
    rig, rng = Rig(MEDIUM._replace(delta=delta)), random.Random(delta)
    rig.write(oid(1), 150, block(1) * 40, NOTHING)
    for serial in range(2, 40):
        base = oid(rng.choice([serial - 1, rng.randrange(1, serial)]))
        offset = rng.randrange(140, 200) * BLOCK_SIZE + rng.choice([0, 512])
        data = block(serial) * rng.choice([1, 20])
        row = Write(oid(serial), offset, data, rig.stat(base).version, serial, base)
        assert plain_writes.plan(plain := Draft(rig.state), [row], rig.store.now.edges)
        PLANS[Write](general := Draft(rig.state), row)
        assert effects(plain) == effects(general)
        rig.apply(row)
    rig.used()


def test_a_block_names_its_layer_also_in_a_device_class():
    rig, pool = Rig(MEDIUM), make_pool(3, SSD)
    layer = make_layer(next_serial(76, pool, 1 << 30), 45, pool)
    rig.write(name := data_object(layer, 3), 0, block(1), NOTHING)
    assert rig.call("table", name).sources[0] == layer


def test_the_sweeper_learns_of_every_copy_in_a_batch():
    rig = Rig(MEDIUM)
    rig.write(oid(1), 0, block(1), NOTHING)
    rig.state.surveyed = place_of(oid(1))
    copies = [Write(oid(serial), BLOCK_SIZE, block(serial), 1, 2, oid(1)) for serial in (2, 3)]
    # The base must not overwrite in place what it has just lent.
    assert rig.store.now.write([*copies, Write(oid(1), 0, block(9), 1, 2)]) == 2
    assert rig.state.newcomers == {oid(2), oid(3)}


def test_both_planners_give_a_large_row_the_same_effects(monkeypatch):
    rig, rng = Rig(MEDIUM), random.Random(1)
    rig.write(oid(1), 100, block(1), NOTHING)
    for turn in range(40):
        name, parent = (oid(rng.randint(1, 2)), 0) if turn % 8 else (oid(2), oid(1))
        kinds = rng.choice([1, 2, 500, 500])  # One kind is the block of zeros.
        data = b"".join(block(rng.randrange(kinds)) for _ in range(rng.choice([64, 200])))
        offset, prev = rng.randrange(400) * BLOCK_SIZE, rig.stat(parent or name).version
        row = Write(name, offset, data, prev, turn + 2, parent)
        PLANS[Write](plain := Draft(rig.state), row)
        with monkeypatch.context() as patch:
            patch.setattr(plain_writes, "save_large", lambda *_: False)
            PLANS[Write](general := Draft(rig.state), row)
        assert effects(plain) == effects(general)
        rig.apply(row)
        rig.rest()
    rig.used()


def effects(draft):
    """Leave out the order of slots, and the serial numbers of retired blocks."""
    values = [sorted(value) for _, value in sorted(draft.puts.items())]
    return vars(draft) | {"puts": values, "staged": None}


def change(rig, row, accepted, error=None):
    try:
        accepted.append(error or rig.store.now.change(row) or row.name)
    except NotReadyError as cause:
        cause.prepare(partial(change, rig, row, accepted))


def with_cold_pages(count):
    rig = Rig(MEDIUM._replace(delta=0))
    names = [oid(1, index) for index in range(count)]
    rig.apply(*[Write(name, 0, block(1) * 8, 0, 1, NOTHING) for name in names])
    rig.used()
    rig.state.cache.pages.clear()
    rig.call("stat", names)
    rig.disk.is_cold = True
    return rig, names


def test_a_written_page_replaces_its_predecessor_in_the_cache():
    rig, name = Rig(MEDIUM._replace(delta=0)), oid(1, 0)
    rig.apply(Write(name, 0, block(1) * 8, 0, 1, NOTHING))
    rig.used()
    rig.call("stat", [name])
    rig.disk.is_cold = True
    before = set(rig.state.cache.pages)
    rig.store.now.change(Write(name, 0, block(2) * 8, 1, 2))  # It raises if it needs the drive.
    after = set(rig.state.cache.pages)
    assert len(after - before) == len(before - after) == 1


def test_the_pages_of_rows_that_wait_are_read_together():
    (rig, names), accepted = with_cold_pages(32), []
    rig.start_read = Mock(wraps=rig.start_read)
    for name in names:
        change(rig, Write(name, 0, block(2), 1, 2), accepted)
    rig.store.now.after_queue(accepted.append)
    assert not accepted
    rig.rest()
    assert accepted == [*names, None]
    assert rig.start_read.call_count <= 2


def test_a_failed_disk_answers_all_rows_and_flushes_that_wait():
    (rig, names), replies = with_cold_pages(3), []
    for index, name in enumerate(names):
        rig.store.now.change(Write(oid(2, index), 0, block(2), 0, 1, NOTHING))
        rig.store.commit(replies.append)
        change(rig, Write(name, 0, block(2), 1, 2), replies)
    rig.health.fail(OSError("gone"), "test")
    rig.rest()
    rig.store.commit(replies.append)
    assert list(map(type, replies)) == [DiskError] * 7


def test_a_commit_overtakes_large_rows_that_wait_for_the_drive():
    rig, accepted = Rig(MEDIUM._replace(unplaced=2048)), []  # An eighth of it may queue.
    for index in range(7):
        change(rig, Write(oid(1, index), 0, block(1) * 256, 0, 1, NOTHING), accepted)
    change(rig, Write(oid(2), 0, block(2), 0, 1, NOTHING), accepted)
    assert accepted == [oid(1, 0), oid(1, 1), oid(2)]
    rig.rest()
    assert accepted[3:] == [oid(1, index) for index in range(2, 7)]


def test_a_flush_waits_only_for_the_large_rows_that_its_layer_builds_on():
    rig, flushed = Rig(MEDIUM), []
    rig.store.now.change(Write(oid(1), 0, block(1) * 256, 0, 1, NOTHING))
    rig.steps.clear()  # Its data never gets to the drive.
    for serial, parent in ((2, oid(1)), (3, oid(1)), (4, NOTHING), (5, oid(4))):
        rig.store.tick()
        rig.store.tick()
        rig.store.now.change(Write(oid(serial), 0, block(serial), int(parent > 0), 1, parent))
        rig.store.commit(lambda _, n=serial: flushed.append(n), (layer_of(oid(serial)),))
        rig.rest()
    assert flushed == [4, 5]
    rig.restart()
    assert rig.used() == 2
    assert rig.read(oid(5), 0) == block(5)


def test_large_overwrites_reuse_their_blocks_without_a_punch():
    rig = Rig(SMALL._replace(segment=1024, pool=128, large=8))
    rig.write(oid(1), 0, block(1) * 16, NOTHING)
    rig.used()
    rig.disk.punch = Mock(wraps=rig.disk.punch)
    for number in range(40):
        rig.write(oid(1), 0, block(number + 2) * 16)
        rig.rest()
    assert not rig.disk.punch.called
    assert rig.used() == 16


def test_steady_writes_put_a_checkpoint_off():
    rig = Rig(MEDIUM)
    for prev in range(60):
        rig.store.now.change(Write(oid(1), 0, block(1), prev, prev + 1, 0 if prev else NOTHING))
        rig.store.tick()
        rig.rest()
    assert not rig.state.index.root.address
    rig.restart()
    assert rig.stat(oid(1)).version == 60
