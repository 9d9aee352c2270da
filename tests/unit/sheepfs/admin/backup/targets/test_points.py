"""Points restore exactly, cost what has changed, and do not get slower without bound."""

from __future__ import annotations

import shutil
from pathlib import Path
from random import Random

import pytest

from sheepfs.admin.backup.targets import index, points, targets
from sheepfs.admin.backup.targets.index import SEGMENT_BLOCKS, Compactor, Piece, Segment
from sheepfs.admin.backup.targets.repository import CONFIG, Repository
from sheepfs.admin.backup.targets.retention import Keep, surplus
from sheepfs.admin.backup.targets.sealing import Key
from sheepfs.admin.backup.targets.store import DamagedError, DeniedError
from sheepfs.admin.backup.targets.verifying import verify
from sheepfs.admin.transfer.disk_settings import DiskSettings
from sheepfs.core.errors import UsageError, VdiNotFoundError
from unit.sheepfs.admin.backup.targets.in_memory import (
    BLOCK,
    ZEROS,
    Blocks,
    MemoryStore,
    back_up,
    restored,
)

KEY = Key.generate()
PAGE_BLOCKS = index.PAGE_SEGMENTS * SEGMENT_BLOCKS
FIXTURE = Path(__file__).with_name("format_1")


@pytest.fixture
async def repository() -> Repository:
    made = Repository(MemoryStore(), KEY)
    await made.create()
    return made


def near_a_border(random: Random) -> int:
    border = random.choice((0, 1024, SEGMENT_BLOCKS, PAGE_BLOCKS, 900 * PAGE_BLOCKS))
    return max(0, border + random.randrange(-12, 12))


@pytest.mark.parametrize("seed", range(2))
async def test_every_point_restores_whole_and_over_any_other(repository, seed: int) -> None:
    random = Random(seed)
    history = [await back_up(repository, Blocks(1 << 40))]
    for _ in range(20):
        base = random.choice(history[-3:])
        image = base.image
        if random.random() < 0.3:
            size = near_a_border(random) * BLOCK + random.choice((0, 700))
            image = image.resized(random.choice((size, 1 << 40)))
        changes = {}
        for _ in range(random.randrange(6)):
            start, is_data = near_a_border(random), random.random() < 0.8
            for number in range(start, start + random.choice((1, 3, 20))):
                changes[number] = random.randbytes(BLOCK) if is_data else ZEROS
        image = image.changed(changes)
        history.append(await back_up(repository, image, base if random.random() < 0.9 else None))
    assert await repository.points() == [each.point for each in history]
    for point, image in history:
        assert await restored(repository, point) == image.blocks
        assert await restored(repository, point, random.choice(history)) == image.blocks


async def test_a_smaller_disk_keeps_a_piece_that_reaches_beyond_its_end(repository) -> None:
    large = Blocks(200 * BLOCK, dict.fromkeys(range(200), b"a" * BLOCK))
    point, image = await back_up(
        repository, large.resized(150 * BLOCK), await back_up(repository, large)
    )
    assert await restored(repository, point) == image.blocks


async def test_an_increment_costs_little_more_than_its_changes(repository) -> None:
    random, count = Random(1), 5000
    disk = Blocks(count * BLOCK, {number: random.randbytes(BLOCK) for number in range(count)})
    full = await back_up(repository, disk)
    changes = {number: random.randbytes(BLOCK) for number in random.sample(range(count), 50)}
    point, image = await back_up(repository, disk.changed(changes), full)
    assert 50 * BLOCK < point.stored < 52 * BLOCK
    assert await restored(repository, point) == image.blocks
    repository.store.read.clear()
    assert await restored(repository, point, full) == image.blocks
    assert sum(repository.store.read) < 52 * BLOCK


@pytest.mark.parametrize(
    ("changed", "spread", "most_stored"),
    [(82, 8192, 1.2), (82, 400, 1.2), (1, 8192, 2), (1, 20, 1)],
)
def test_what_is_stored_and_read_stays_bounded_in_a_long_chain(changed, spread, most_stored):
    random, segment, total = Random(2), Segment(), 0
    for number in range(400):
        blocks = sorted(random.sample(range(spread), changed))
        written = [(n, n + 1) for n in blocks] if number else [(0, SEGMENT_BLOCKS)]
        stored = 0
        for runs in index.into_pieces(Compactor().plan(segment, written, [])):
            count = sum(end - start for start, end in runs)
            index.add_piece(segment, Piece(str(number), 0, 0, 0, runs[0][0], count), runs)
            stored += count
        assert not number or stored <= changed * 1.2 + 64
        assert len(segment.pieces) <= index.MAX_PIECES
        assert sum(piece.blocks for piece in segment.pieces) <= 3.6 * SEGMENT_BLOCKS
        total += stored
    assert total - SEGMENT_BLOCKS <= most_stored * changed * number


def test_a_segment_makes_room_for_a_piece_even_without_credit() -> None:
    segment = Segment()
    for start in range(0, 32 * index.MAX_PIECES, 32):
        index.add_piece(segment, Piece("a", 0, 0, 0, start, 32), [(start, start + 32)])
    before = set(range(32 * index.MAX_PIECES)) | {8191}
    runs = Compactor().plan(segment, [(8191, 8192)], [])
    kept = {number for number, owner in enumerate(segment.owners) if owner}
    assert kept | {number for run in runs for number in range(*run)} == before
    assert len(segment.pieces) + 8 <= index.MAX_PIECES


async def test_nothing_readable_leaves_and_damage_names_its_points(repository) -> None:
    secret = b"customer records" * 256
    first = await back_up(repository, Blocks(2 << 30, {0: secret, PAGE_BLOCKS: secret}))
    second = await back_up(repository, first.image.changed({0: b"x" * BLOCK}), first)
    third = await back_up(repository, second.image)
    objects, ids = repository.store.objects, [each.point.id for each in (first, second, third)]
    assert not [name for name, data in objects.items() if b"custom" in data or b"vm.raw" in data]
    affected = {
        f"data/{ids[0]}/pack-0": ids[:2],
        f"data/{ids[0]}/page-0": ids[:1],
        f"data/{ids[0]}/page-1": ids[:2],
        f"data/{ids[1]}/pack-0": ids[1:2],
        repository.manifest_name(ids[2], third.point.identity): ids[2:],
    }
    for name, expected in affected.items():
        whole = objects[name]
        other = objects[f"data/{ids[2]}/{'pack' if 'pack' in name else 'page'}-0"]
        for wrong in (whole[:-1], whole[:-1] + bytes([whole[-1] ^ 1]), b"", other):
            objects[name] = wrong
            found = await verify(repository)
            assert [each.id for each in found.damaged] == expected
            assert name in found.damaged[0].problems[0]
            with pytest.raises(DamagedError, match=name):
                await restored(repository, await repository.point(expected[-1]))
        objects[name] = whole
    assert (await verify(repository)).damaged == ()


async def test_a_wrong_key_a_newer_format_and_no_target_are_told_apart(repository) -> None:
    store = repository.store
    await back_up(repository, Blocks(0))
    with pytest.raises(DeniedError, match="not the key"):
        await Repository(store, Key.generate()).check()
    with pytest.raises(UsageError, match="not a backup target"):
        await Repository(MemoryStore(), KEY).check()
    for damaged in (b"", b'{"format": 1, "key": "rotten"}'):
        store.put(CONFIG, damaged)
        await repository.check()
    store.put(CONFIG, b'{"format": 2}')
    with pytest.raises(UsageError, match="newer version"):
        await repository.check()


@pytest.mark.parametrize("encoding", ["ascii", "utf-8-sig", "utf-16"])
async def test_a_key_file_is_read_as_editors_save_it(tmp_path: Path, encoding: str) -> None:
    path = tmp_path / "key"
    path.write_bytes(f"# created: today\r\n  {KEY.text.lower()} \r\n".encode(encoding))
    assert (await targets.read_key(str(path))).text == KEY.text
    for wrong in (KEY.text[:-1], "", f"{KEY.text}\n{Key.generate().text}"):
        path.write_text(wrong)
        with pytest.raises(UsageError, match="key") as raised:
            await targets.read_key(str(path))
        assert KEY.text[20:30] not in str(raised.value)


async def test_points_are_chosen_by_name_tag_id_and_time(repository) -> None:
    facts = [{"tag": "a"}, {"name": "new.raw"}, {"name": "db", "vdi": 3}, {"name": "new.raw"}]
    made = [(await back_up(repository, Blocks(0), **each)).point for each in facts]

    def chosen(*texts: str, until: float | None = None) -> list[int]:
        return [made.index(point) for point in points.choose(made, texts, until)]

    assert chosen() == [2, 3]  # The renamed disk comes back once.
    assert chosen("vm@a", "new", "db", made[1].id) == [0, 3, 2, 1]
    assert (chosen(until=1.5), chosen("new", until=3)) == ([0], [1])
    for texts, until in ((["vm@b"], None), (["other"], None), (["db"], 2), ([], 0)):
        with pytest.raises(VdiNotFoundError):
            chosen(*texts, until=until)


def test_retention_counts_only_periods_that_have_something() -> None:
    noon = 1_800_014_400
    times = [noon + day * 86400 + minute * 60 for day in (0, 1, 2, 90) for minute in (0, 1)]
    assert surplus(times, Keep(daily=3), float) == [times[n] for n in (0, 1, 2, 4, 6)]
    assert surplus(times, Keep(last=2, monthly=2), float) == times[:5]
    assert surplus(times, Keep(), float) == []


async def test_a_target_of_format_1_restores(tmp_path: Path) -> None:
    shutil.copytree(FIXTURE, tmp_path, dirs_exist_ok=True)
    key = await targets.read_key(str(tmp_path / "test-key"))
    async with targets.opened_at(str(tmp_path / "target"), key) as repository:
        first, second = await repository.points()
        a, b = b"a" * BLOCK, b"b" * BLOCK
        assert await restored(repository, first) == {0: a, 1: a, PAGE_BLOCKS: a}
        assert await restored(repository, second) == {0: a, 2: b, PAGE_BLOCKS: a}
    assert second.settings == DiskSettings(0o660, 1, 2, 3, 4, {"team": "billing"})
