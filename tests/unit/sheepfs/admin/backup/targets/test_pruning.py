"""Backups and prunes that run at once, in seeded orders, and die at any request."""

from __future__ import annotations

from contextlib import suppress
from random import Random

import pytest
import trio
import trio.testing

from e2e.soak import SOAK
from sheepfs.admin.backup.targets.index import PAGE_SEGMENTS, SEGMENT_BLOCKS
from sheepfs.admin.backup.targets.pruning import forget, prune
from sheepfs.admin.backup.targets.repository import CONFIG, Repository
from sheepfs.admin.backup.targets.retention import Keep
from sheepfs.admin.backup.targets.sealing import Key
from sheepfs.admin.backup.targets.store import DamagedError, DeniedError
from sheepfs.admin.backup.targets.writing import BaseLostError
from sheepfs.core.errors import NoSpaceError, SheepError, VdiNotFoundError
from unit.sheepfs.admin.backup.targets.in_memory import (
    BLOCK,
    Blocks,
    MemoryStore,
    back_up,
    restored,
)

KEY = Key.generate()


class Transparent(Key):
    """Encryption would take most of the time here."""

    def seal(self, label, data):
        return data

    def unseal(self, label, sealed, where):
        return sealed


class KilledError(SheepError):
    """This request and all later ones of a process never happen."""


class Mortal:
    """One process's view of a store."""

    url = "memory:/"

    def __init__(self, store: MemoryStore, requests: float):
        self._store, self._left = store, requests

    def __getattr__(self, name):
        def request(*arguments):
            self._left -= 1
            if self._left < 0:
                raise KilledError
            return getattr(self._store, name)(*arguments)

        return request


async def lost_points(seed: int, monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """Run two backups and two prunes side by side; return the listed points that were wrong."""
    random, store, key = Random(seed), MemoryStore(), Transparent(KEY.text)
    images, made, lost = {}, [], []

    async def slowly(work, *arguments, **_):
        await trio.sleep(random.expovariate(1) * random.choice((1, 1, 1, 1, 30)))
        return work(*arguments)

    def process() -> Repository:
        return Repository(Mortal(store, random.choice((random.randrange(12), 999, 999))), key)

    async def backups() -> None:
        for _ in range(10):
            base = random.choice(made[-2:]) if made and random.random() < 0.8 else None
            number = random.randrange(3) * PAGE_SEGMENTS * SEGMENT_BLOCKS
            image = (base.image if base else Blocks(3 << 30)).changed(
                {number + n: random.randbytes(16) * 256 for n in range(40)}
            )
            images[tag := str(len(images))] = image
            with suppress(KilledError, BaseLostError, VdiNotFoundError):
                made.append(await back_up(process(), image, base, tag=tag))

    async def prunes() -> None:
        while True:
            try:
                await prune(process(), Keep(last=1))
            except KilledError:
                pass
            except DamagedError as error:
                lost.append(str(error))

    async def watch() -> None:
        """Keep the states that the target goes through."""
        seen = set()
        while True:
            await trio.sleep(20)
            if seen != (seen := set(store.objects)):
                frozen = MemoryStore()
                frozen.objects, frozen.modified = dict(store.objects), store.modified
                states.append(frozen)

    states: list[MemoryStore] = [store]
    with monkeypatch.context() as patch:
        patch.setattr(trio.to_thread, "run_sync", slowly)
        async with trio.open_nursery() as background:
            for task in (prunes, prunes, watch):
                background.start_soon(task)
            async with trio.open_nursery() as nursery:
                nursery.start_soon(backups)
                nursery.start_soon(backups)
            background.cancel_scope.cancel()
        for state in states:
            repository = Repository(state, key)
            for point in await repository.points():
                lost += await _missing(repository, point)
        repository = Repository(store, key)
        for point in await repository.points() if not lost else ():
            assert await restored(repository, point) == images[point.tag].blocks
    return lost


async def _missing(repository: Repository, point) -> list[str]:
    try:
        for number in point.pages:
            for at, segment in (await repository.page(point, number)).items():
                for piece in segment.pieces:
                    await repository.piece(at, piece)
    except DamagedError:
        return [point.id]
    return []


async def test_every_listed_point_stays_whole(autojump_clock, monkeypatch) -> None:
    for seed in range(100 if SOAK else 3):
        assert await lost_points(seed, monkeypatch) == [], seed


@pytest.fixture
async def repository() -> Repository:
    made = Repository(MemoryStore(), KEY)
    await made.create()
    return made


def disk(letter: bytes) -> Blocks:
    return Blocks(1 << 20, {0: letter * BLOCK})


async def test_prune_leaves_only_what_kept_points_need(repository) -> None:
    old = await back_up(repository, disk(b"a"), schedule="nightly")
    by_hand = await back_up(repository, disk(b"b"), old)
    new = await back_up(repository, disk(b"c"), by_hand, schedule="nightly")
    other = await back_up(repository, disk(b"d"), vdi=3, schedule="nightly")
    before = dict(repository.store.objects)
    rules = {"keep": Keep(last=1), "schedule": "nightly"}
    assert (await prune(repository, **rules, dry_run=True)).forgotten == (old.point,)
    assert repository.store.objects == before
    assert (await prune(repository, **rules)).forgotten == (old.point,)
    assert [name for name in before if name not in repository.store.objects] == [
        name for name in before if old.point.id in name
    ]
    await forget(repository, [each.point.id for each in (by_hand, new, other)])
    await prune(repository, Keep())
    assert list(repository.store.objects) == [CONFIG]


async def test_a_base_that_is_pruned_during_a_backup_keeps_its_data(repository) -> None:
    base = await back_up(repository, Blocks(1 << 20, dict.fromkeys(range(99), b"a" * BLOCK)))

    class Slow(Blocks):
        async def read(self, offset, length):
            await forget(repository, [base.point.id])
            await prune(repository, Keep())
            return await super().read(offset, length)

    point, image = await back_up(
        repository, Slow(1 << 20, base.image.blocks | disk(b"b").blocks), base
    )
    await prune(repository, Keep())
    assert await restored(repository, point) == image.blocks


async def test_a_base_that_was_pruned_just_before_is_not_built_on(repository) -> None:
    base = await back_up(repository, disk(b"a"))
    await forget(repository, [base.point.id])
    await prune(repository, Keep())
    with pytest.raises(BaseLostError):
        await back_up(repository, base.image, base)


@pytest.mark.parametrize("lost", ["page-0", "pack-0"])
async def test_a_good_point_is_not_forgotten_for_a_damaged_one(repository, lost: str) -> None:
    good, bad = await back_up(repository, disk(b"a")), await back_up(repository, disk(b"b"))
    repository.store.delete([f"data/{bad.point.id}/{lost}"])
    with pytest.raises(DamagedError, match=bad.point.id):
        await prune(repository, Keep(last=1))
    assert await restored(repository, await repository.point(good.point.id)) == good.image.blocks


async def test_other_files_and_a_half_copied_target_are_left_alone(repository) -> None:
    store = repository.store
    await back_up(repository, disk(b"a"))
    for name in ("data/notes.txt", "data/site2/data/00000001-00000000/pack-0", "backups/x.point"):
        store.put(name, b"not ours")
    assert (await prune(repository, Keep())).objects == 0
    store.delete([each.name for each in store.list("backups/")])
    assert (await prune(repository, Keep())).objects == 0


async def test_nothing_is_freed_while_an_index_is_damaged(repository) -> None:
    point, _ = await back_up(repository, disk(b"a"))
    repository.store.put(f"data/{point.id}/page-0", b"rotten")
    before = dict(repository.store.objects)
    with pytest.raises(DamagedError, match=f"backup forget .*{point.id}"):
        await prune(repository, Keep())
    assert repository.store.objects == before


@pytest.mark.parametrize("may_delete", [True, False])
async def test_a_full_target_gets_its_space_back(repository, monkeypatch, may_delete) -> None:
    store, put = repository.store, repository.store.put

    def put_until_full(name, data):
        if "pack" in name:
            raise NoSpaceError("full")
        put(name, data)

    def refuse(names):
        raise DeniedError("no")

    with monkeypatch.context() as patch:
        patch.setattr(store, "put", put_until_full)
        if not may_delete:
            patch.setattr(store, "delete", refuse)
        with pytest.raises(NoSpaceError):
            await back_up(repository, disk(b"a"))
    assert await repository.points() == []
    await prune(repository, Keep())
    assert any("start" in name for name in store.objects) != may_delete
    await prune(repository, Keep(), abandoned_after_s=-60)
    assert not any("start" in name for name in store.objects)


@pytest.mark.parametrize("is_first", [True, False])
async def test_a_backup_that_fills_the_target_leaves_room_for_others(
    repository, monkeypatch, is_first
) -> None:
    store, put = repository.store, repository.store.put
    if not is_first:
        await back_up(repository, disk(b"a"))
    before = dict(store.objects)

    def put_the_last(name, data):
        put(name, data)
        if "pack" in name:
            raise NoSpaceError("full")

    monkeypatch.setattr(store, "put", put_the_last)
    with pytest.raises(NoSpaceError):
        await back_up(repository, disk(b"b"))
    assert store.objects == before


async def test_a_full_target_is_cleaned_only_after_the_other_uploads(repository, monkeypatch):
    put, is_full, late = repository.put, trio.Event(), []
    before = dict(repository.store.objects)

    async def put_the_page_late(name, data):
        if "pack" in name:
            is_full.set()
            raise NoSpaceError("full")
        if "page" in name:
            await is_full.wait()
            await trio.testing.wait_all_tasks_blocked()
            late.append(name)
        await put(name, data)

    monkeypatch.setattr(repository, "put", put_the_page_late)
    with pytest.raises(NoSpaceError):
        await back_up(repository, disk(b"b"))
    assert late
    assert repository.store.objects == before


async def test_a_backup_that_was_taken_for_dead_fails_and_is_not_listed(repository) -> None:
    class Slow(Blocks):
        async def read(self, offset, length):
            await prune(repository, Keep(), abandoned_after_s=-60)
            return await super().read(offset, length)

    with pytest.raises(SheepError, match="abandoned"):
        await back_up(repository, Slow(BLOCK, {0: b"a" * BLOCK}))
    assert await repository.points() == []
