"""Which objects a lost file makes suspects, and what that costs."""

import errno
import random
import tracemalloc
from unittest.mock import patch

import pytest
import trio
from legacy.serving import serving

from fakes.faulty_disk import FaultyDisk
from segments.rig import MEDIUM, SMALL, Rig, block, oid
from segments.test_damage import page_of
from segments.test_lost_files import HOWS, lose, losses
from sheepfs.core.geometry import BLOCK_SIZE
from sim.directories import copy_of, remove_file
from storaged.engine import suspects
from storaged.engine.id_sets import States
from storaged.engine.waiting import ask
from storaged.segments.rows import NOTHING, Repair, Write
from storaged.store.disk import FileDisk
from storaged.store.entry import SUSPECT

A = oid(1)


async def test_a_lost_segment_costs_only_its_objects_and_gets_their_room_again(tmp_path):
    sizes = MEDIUM._replace(segment=256, pool=256, log=256)
    counts = [100, 1] * 7  # In pages, and in the record.
    rows = [Write(oid(1, n), 0, block(1) * each, 0, 1, NOTHING) for n, each in enumerate(counts)]
    rows += [Write(oid(2, n), 0, 0, 1, 1, oid(1, n)) for n in range(len(counts))]
    async with serving(FileDisk(tmp_path), sizes=sizes) as node:
        assert not any(await ask(node.store.segments.apply, rows))
        await ask(node.store.segments.settle)
        named = {(row.name, at) for row in rows for at in node.store.table(row.name).addresses}
    hit, blocks = map(set, zip(*(each for each in named if each[1] // 256 == 1), strict=True))
    assert 4 <= len(hit) < len(rows)
    (path := tmp_path / "segments/1").unlink()
    for _ in range(2):
        async with serving(FileDisk(tmp_path), sizes=sizes) as node:
            assert set(node.store.suspects) == hit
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


async def test_a_suspect_of_a_lost_log_takes_a_few_bytes(tmp_path):
    count = 5000
    async with serving(FileDisk(tmp_path), sizes=SMALL) as node:
        directory = node.store.directory
        directory.catalog._limit = 10
        directory.catalog.update([(oid(1, n), 1 << 40, 0, 1, ()) for n in range(count)], 1)
        directory._record(lost=("log",))
        tracemalloc.start()
        try:
            suspects.mark(directory)
            kept, peak = tracemalloc.get_traced_memory()
        finally:
            tracemalloc.stop()
        assert len(directory.catalog.troubled) == len(directory.lost_flushes) == count
    assert kept < 40 * count
    assert peak < 90 * count


async def test_a_note_without_room_is_not_worked_out_each_second(autojump_clock):
    async with serving(disk := FaultyDisk()) as node:
        await ask(node.store.segments.apply, [Write(A, 0, block(1), 0, 1, NOTHING)])
        await ask(node.store.segments.settle)
    remove_file(disk, "log")
    with patch("trio.to_thread.run_sync", side_effect=lambda call, *given: call(*given)) as run:
        async with serving(disk):
            disk.faults["pwrite"] = errno.ENOSPC
            await trio.sleep(10)
    assert [each.args[0] for each in run.mock_calls].count(suspects._still_noted) == 1


def test_compact_states_behave_like_a_dict():
    rng, states, model = random.Random(1), States(200), {}
    for _ in range(2000):
        name = oid(1, rng.randrange(50))
        if state := rng.choice([0, SUSPECT, SUSPECT + 1]):
            states[name] = model[name] = state
        else:
            assert states.pop(name, None) == model.pop(name, None)
        assert (len(states), name in states) == (len(model), name in model)
    assert states == model
