"""No object that a host adds, with the key or without, hides a good point or has it pruned."""

from __future__ import annotations

import errno
import json
import time
from dataclasses import fields, replace

import pytest

from sheepfs.admin.backup.targets import directory
from sheepfs.admin.backup.targets.points import Point, choose
from sheepfs.admin.backup.targets.pruning import forget, prune
from sheepfs.admin.backup.targets.repository import CONFIG, Repository, marker_name
from sheepfs.admin.backup.targets.retention import Keep, surplus, surplus_despite_false_dates
from sheepfs.admin.backup.targets.sealing import Key
from sheepfs.admin.backup.targets.store import DamagedError, DeniedError
from sheepfs.admin.backup.targets.versions import PastStore
from sheepfs.core.zstd import zstd_module
from sheepfs.runtime.feedback import SHOW_NOTE
from unit.sheepfs.admin.backup.targets.in_memory import (
    BLOCK,
    Blocks,
    MemoryStore,
    back_up,
    restored,
)

NOW, DAY = time.time(), 86400
KEEP = Keep(daily=7, weekly=4)
DISK = Blocks(1 << 20, {0: b"a" * BLOCK})


@pytest.fixture
def repository() -> Repository:
    return Repository(MemoryStore(), Key.generate())


async def add(repository, created=NOW, arrived=None) -> Point:
    point, _ = await back_up(repository, DISK, created=created)
    for name in repository.store.objects:
        if point.id in name:
            repository.store.modified[name] = created if arrived is None else arrived
    return point


async def forge(repository, like: Point, backup="00000050-00000000", **changes) -> None:
    content = json.loads(replace(like, id=backup).encode()) | changes
    await repository.begin(backup, None)
    name = repository.manifest_name(backup, str(content["identity"]))
    await repository.put_sealed(name, json.dumps(content).encode())


@pytest.mark.parametrize("was_copied", [False, True])
@pytest.mark.parametrize("step_s", [7 * DAY, -7 * DAY, 1 - DAY, -400 * DAY])
async def test_false_dates_displace_no_good_point(repository, step_s, was_copied) -> None:
    arrived = NOW if was_copied else None
    good = [await add(repository, NOW - days * DAY, arrived) for days in (14, 7, 1, 0)]
    for number in range(1, 9):
        await add(repository, NOW + number * step_s, NOW + 1)
    SHOW_NOTE.set((notes := []).append)
    await prune(repository, KEEP)
    assert set(good) <= set(await repository.points())
    assert any("forged" in text for text in notes) == (step_s > 0)


async def test_dates_that_fill_a_pause_displace_no_good_point(repository) -> None:
    good = [await add(repository, NOW - days * DAY) for days in (104, 102, 100)]
    for weeks in range(9, 0, -1):
        await add(repository, NOW - weeks * 7 * DAY, NOW)
    await prune(repository, KEEP)
    assert set(good) <= set(await repository.points())


async def test_a_point_that_always_sorts_last_displaces_no_later_one(repository) -> None:
    await forge(repository, await add(repository), snapshot=1 << 31, created=NOW + 999 * DAY)
    later = await add(repository, NOW + DAY)
    await prune(repository, Keep(last=1))
    assert later in await repository.points()


@pytest.mark.parametrize("delay_s", [-2 * DAY, -60, 0, 7200, 2 * DAY])
def test_true_dates_keep_no_more_than_the_rules_say(delay_s) -> None:
    times = [NOW + 5000 * number for number in range(600)]
    found = surplus_despite_false_dates(times, KEEP, float, lambda at: at + delay_s)
    assert found == surplus(times, KEEP, float)


async def test_a_flood_displaces_nothing_that_arrived_within_the_given_time(repository) -> None:
    old, *_ = [await add(repository, NOW - days * DAY) for days in (9, 3, 0, 0, 0)]
    for keep in (Keep(), Keep(last=2)):
        assert (await prune(repository, keep, within_s=7 * DAY, dry_run=True)).forgotten == (old,)


@pytest.mark.parametrize("number", ["99999999", "99999998", "98951424", "50000000", "\u0669" * 8])
async def test_backups_after_a_stray_marker_are_listed_in_order(repository, number) -> None:
    made = [await add(repository)]
    await repository.put(marker_name(f"{number}-00000000"), b"")
    made += [await add(repository) for _ in range(3)]
    await prune(repository, Keep(), abandoned_after_s=-60)
    made.append(await add(repository))
    assert await repository.points() == made == sorted(made, key=lambda point: point.id)


async def test_further_manifests_do_not_hide_a_point(repository) -> None:
    good = await add(repository, NOW - DAY)
    for digit in "0f":
        await repository.put(name := f"backups/{good.id}.{digit * 16}.point", b"")
        repository.store.modified[name] = 0
    for number in range(9):
        await repository.commit(replace(good, identity=f"x/1/{number}", pages={}))
    await prune(repository, KEEP)
    assert await repository.points() == [good]
    assert await restored(repository, good) == DISK.blocks


async def test_a_manifest_cannot_have_another_point_forgotten(repository) -> None:
    good = await add(repository)
    await forge(repository, good, id=good.id, vdi=9, snapshot=1)
    await forge(repository, good, "00000051-00000000", vdi=9, snapshot=2)
    with pytest.raises(DamagedError, match=r"forget .*00000050"):
        await prune(repository, Keep(last=1))
    assert good in await repository.points()


@pytest.mark.parametrize("name", [each.name for each in fields(Point)])
async def test_nonsense_in_a_manifest_stops_no_listing(repository, name) -> None:
    good = await add(repository)
    for value in (None, "x", float("nan"), 1e300, -1, [[]], {"0": "../x"}):
        await forge(repository, good, **{name: value})
        assert choose(await repository.points(), [good.id], NOW) == [good]
        await prune(repository, KEEP, dry_run=True)


async def test_nonsense_in_markers_and_pages_costs_no_data(repository, monkeypatch) -> None:
    good = await add(repository)
    for number, text in enumerate(("[", "{}", json.dumps({"base": f"data/{good.id}/page-0"}))):
        await repository.put_sealed(marker_name(f"00000000-0000000{number}"), text.encode())
    with monkeypatch.context() as patch:
        patch.setattr(zstd_module(), "compress", lambda *_: b"no frame")
        await repository.begin("00000000-00000009", None)
    assert (await prune(repository, KEEP)).objects == 0
    await repository.put_sealed("data/00000050-00000000/page-0", b"x")
    await forge(repository, good, pages={0: "00000050-00000000"})
    with pytest.raises(DamagedError, match="00000050"):
        await prune(repository, Keep(last=1))
    assert await restored(repository, await repository.point(good.id)) == DISK.blocks


async def test_strays_lock_nobody_out_of_a_target_with_a_damaged_description(repository) -> None:
    await add(repository, NOW - DAY)
    for name in (CONFIG, *(marker_name(f"0000000{n}-00000000") for n in range(9))):
        await repository.put(name, b"")
    await repository.check()


async def test_a_former_state_lacks_later_points_whatever_their_dates(repository) -> None:
    good = await add(repository, NOW - 2 * DAY)
    await add(repository, NOW - 3 * DAY, NOW)
    past = Repository(PastStore(repository.store, NOW - DAY), repository.key)
    assert await past.points() == [good]
    assert await restored(past, good) == DISK.blocks
    with pytest.raises(DeniedError):
        await forget(past, [good.id])


async def test_damage_is_reported_also_without_the_right_to_delete(repository, monkeypatch) -> None:
    made = [(await back_up(repository, DISK, vdi=vdi)).point for vdi in (2, 2, 3)]
    repository.store.delete([f"data/{made[2].id}/pack-0"])
    monkeypatch.setattr(repository.store, "delete", PastStore(repository.store, 0).delete)
    with pytest.raises(DamagedError, match=made[2].id):
        await prune(repository, Keep(last=1))


async def test_a_note_of_damage_stays_as_long_as_its_object(repository) -> None:
    notes = [f"data/{(await add(repository)).id}/damaged-pack-0" for _ in range(2)]
    for name in notes:
        await repository.put(name, b"")
    await forget(repository, [notes[0].split("/")[1]])
    await prune(repository, Keep())
    assert [name for name in repository.store.objects if name in notes] == notes[1:]


def test_a_bad_sector_is_damage(tmp_path, monkeypatch) -> None:
    def fail(*_):
        raise OSError(errno.EIO, "Input/output error")

    monkeypatch.setattr(directory, "open", fail, raising=False)
    with pytest.raises(DamagedError):
        directory.DirectoryStore(str(tmp_path)).get("object")
