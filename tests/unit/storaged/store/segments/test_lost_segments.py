"""Which objects a lost segment damages, and how their repair finds room."""

import pytest

from sheepfs.core.errors import NoSpaceError
from sheepfs.core.geometry import BLOCK_SIZE
from sim.directories import copy_of
from storaged.store.disk import FileDisk
from storaged.store.rows import NOTHING, Repair, Write
from storaged.store.waiting import ask
from unit.storaged.legacy.serving import serving
from unit.storaged.store.segments.rig import MEDIUM, SMALL, Rig, block, oid
from unit.storaged.store.segments.test_damage import page_of
from unit.storaged.store.segments.test_lost_files import HOWS, lose, losses

A = oid(1)


async def test_a_lost_segment_costs_only_its_objects_and_gets_their_room_again(tmp_path):
    sizes = MEDIUM._replace(segment=256, pool=256, log=256)
    counts = [100, 1] * 7  # In pages, and in the record.
    rows = [Write(oid(1, n), 0, block(1) * each, 0, 1, NOTHING) for n, each in enumerate(counts)]
    rows += [Write(oid(2, n), 0, 0, 1, 1, oid(1, n)) for n in range(len(counts))]
    async with serving(FileDisk(tmp_path), sizes=sizes) as node:
        assert not any(await ask(node.store._segments.apply, rows))
        await ask(node.store._segments.settle)
        named = {(row.name, at) for row in rows for at in node.store.table_now(row.name).addresses}
    hit, blocks = map(set, zip(*(each for each in named if each[1] // 256 == 1), strict=True))
    assert 4 <= len(hit) < len(rows)
    (path := tmp_path / "segments/1").unlink()
    for _ in range(2):
        async with serving(FileDisk(tmp_path), sizes=sizes) as node:
            assert list(node.store.in_lost_segments) == sorted(hit)
        assert path.stat().st_blocks * 512 >= len(blocks) * BLOCK_SIZE


@pytest.mark.parametrize("how", HOWS)
def test_a_lost_segment_is_repaired_on_a_drive_that_has_filled_up_since(how):
    rig = Rig()
    rig.earlier = copy_of(rig.disk)
    rig.write(A, 0, block(1) * 10, NOTHING)
    rig.used()
    rig.write(A, 0, block(2))
    rig.call("flush")
    lose(rig, "segments/0", how)
    losses(rig)
    path, offset = page_of(rig, A)[1]
    rig.disk.replace_block(path, offset // BLOCK_SIZE, block(0))  # This copy names nothing lost.
    assert list(rig.store.prepare_repair({0})) == [A]
    rig.restart()
    rig.disk.fill(0)
    rig.apply(Repair(A, 2, dict.fromkeys(range(1, 10), block(1))))
    rig.call("settle")
    assert rig.read(A, 0, 10) == block(2) + block(1) * 9


@pytest.mark.parametrize("how", ["missing", "empty"])
def test_the_bitmaps_of_a_lost_segment_get_their_room_again(how):
    rig = Rig()
    rig.write(A, 0, block(1) * 10, NOTHING)
    rig.used()
    lose(rig, "segments/0", how)
    losses(rig)
    assert list(rig.store.prepare_repair({0})) == [A]
    rig.restart()
    rig.disk.fill(0)
    rig.delete(A)
    rig.call("settle")
    assert not rig.health.failed


@pytest.mark.parametrize("way_out", ["free", "free without a repair", "delete"])
def test_lost_blocks_whose_room_is_taken_are_not_written_until_they_have_room(way_out):
    rig = Rig()
    rig.write(A, 0, block(1) * 40, NOTHING)
    rig.used()
    lose(rig, "segments/0", "missing")
    rig.disk.fill(SMALL.reserve * BLOCK_SIZE)
    losses(rig)
    assert list(rig.store.prepare_repair({0})) == [A]
    rig.disk.fill(SMALL.reserve * BLOCK_SIZE)  # The start has given a few blocks back.
    repairs = [Repair(A, 1, dict.fromkeys(range(n, n + 20), block(1))) for n in (0, 20)]
    refusals = rig.call("apply", repairs)
    rig.call("settle")
    assert all(isinstance(refusal, NoSpaceError) for refusal in refusals)
    assert rig.disk.space().free >= SMALL.reserve // 2 * BLOCK_SIZE
    rig.restart()
    assert list(rig.store.prepare_repair({0})) == [A]
    rig.disk.fill(0)
    with pytest.raises(NoSpaceError):
        rig.write(A, 39, block(2))
    assert rig.store.has_unallocated
    if way_out == "free":
        rig.disk.fill(1000 * BLOCK_SIZE)
        rig.apply(*repairs)
        assert rig.read(A, 0, 40) == block(1) * 40
    elif way_out == "delete":
        rig.delete(A)
    else:
        rig.disk.fill(1000 * BLOCK_SIZE)
        for _ in range(0, 40, SMALL.pool):
            rig.store.compact_if_short()
            rig.rest()
        assert not rig.store.has_unallocated
    rig.call("settle")
    assert not rig.store.has_unallocated
