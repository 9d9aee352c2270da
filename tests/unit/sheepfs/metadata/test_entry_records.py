"""Folders and links: what is in one, what goes with it, and who comes first."""

from __future__ import annotations

import dataclasses

import pytest
import trio
from trio.testing import MockClock

from fakes.memory_etcd import FakeEtcd
from sheepfs.cluster.listing import NameCache
from sheepfs.core.errors import FolderNotEmptyError, ProtocolError, SheepError, VdiNotFoundError
from sheepfs.core.keys import Keys
from sheepfs.core.kv import Delete, Put, Transaction
from sheepfs.core.records import NameRecord
from sheepfs.metadata import folder_moves
from sheepfs.metadata.catalog import Catalog

KEYS = Keys("test")
MANY = 2 * folder_moves.AT_ONCE + 5


@pytest.fixture
def catalog(fake_etcd: FakeEtcd) -> Catalog:
    return Catalog(fake_etcd, KEYS)


async def names(catalog: Catalog) -> set[str]:
    """All names as a mount shows them."""
    return (await NameCache(catalog, lambda found: None).names()).keys() - {""}


async def fill(catalog: Catalog, folder: str, count: int) -> set[str]:
    await catalog.entries.create_missing(folder)
    made = {f"{folder}/vm{number}.raw" for number in range(count)}
    for name in made:
        await catalog.vdis.create(name, 0)
    return made


async def test_missing_folders_are_made_and_others_left_as_they_are(catalog: Catalog) -> None:
    await catalog.entries.create("a", 0o700, 1, 2)
    await catalog.entries.create_missing("a/b/c", 3, 4)
    found = dict(await catalog.entries.all())
    assert found.keys() == {"a", "a/b", "a/b/c"}
    assert (found["a"].uid, found["a/b/c"].uid) == (1, 3)


async def test_who_adds_a_name_and_who_removes_the_folder_do_not_both_succeed(
    catalog: Catalog, autojump_clock: MockClock
) -> None:
    for number in range(30):
        folder = f"folder{number}"
        await catalog.entries.create(folder)
        done: list[str] = []

        async def attempt(what: str, folder: str = folder, done: list[str] = done) -> None:
            try:
                if what == "add":
                    await catalog.vdis.create(f"{folder}/vm.raw", 0)
                else:
                    await catalog.entries.delete(folder)
            except SheepError:
                return
            done.append(what)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(attempt, "add")
            nursery.start_soon(attempt, "remove")
        assert len(done) == 1


async def test_folder_with_snapshots_of_a_deleted_vdi_is_not_empty(catalog: Catalog) -> None:
    await catalog.entries.create("a")
    await catalog.store.commit(Transaction([], [Put(KEYS.retired_name("a/vm.raw"), b"")]))
    with pytest.raises(FolderNotEmptyError, match=r"sheepctl snapshot list a/vm\.raw"):
        await catalog.entries.delete("a")


async def test_many_names_go_with_their_folder(catalog: Catalog) -> None:
    made = await fill(catalog, "a/b", MANY)
    await catalog.entries.rename("a", "new")
    expected = {"new" + name.removeprefix("a") for name in made}
    assert await names(catalog) == {"new", "new/b", *expected}
    for name in expected:
        record, _ = await catalog.vdis.get(name)
        assert await catalog.names.name_of(record.id) == NameRecord(name)
    assert await catalog.moves.current() is None


async def test_half_moved_folder_looks_moved_and_the_next_change_ends_it(
    catalog: Catalog, monkeypatch: pytest.MonkeyPatch
) -> None:
    made = await fill(catalog, "a", MANY)

    async def die() -> None:
        raise RuntimeError("killed")

    monkeypatch.setattr(catalog.moves, "finish", die)
    with pytest.raises(RuntimeError, match="killed"):
        await catalog.entries.rename("a", "new")
    await catalog.records.commit(catalog.moves._step)
    assert {name.partition("/")[0] for name, _, _ in await catalog.vdis.all()} == {"a", "new"}
    expected = {"new", *("new" + name.removeprefix("a") for name in made)}
    assert await names(catalog) == expected
    with pytest.raises(VdiNotFoundError):
        await catalog.vdis.create("a/late.raw", 0)
    assert await names(catalog) == expected
    assert await catalog.moves.current() is None


async def test_folder_with_a_record_that_cannot_be_read_stays_where_it_is(
    catalog: Catalog, fake_etcd: FakeEtcd
) -> None:
    made = await fill(catalog, "a", MANY)
    await fake_etcd.commit(Transaction([], [Put(KEYS.vdi("a/newer.raw"), b'{"format": 3}')]))
    with pytest.raises(ProtocolError):
        await catalog.entries.rename("a", "b")
    assert {name for name, _, _ in await catalog.vdis.all()} == made


async def test_vdi_whose_folder_is_gone_is_back_with_it(catalog: Catalog) -> None:
    made = await fill(catalog, "a", 1)
    await catalog.store.commit(Transaction([], [Delete(KEYS.entry("a"))]))
    assert await names(catalog) == set()
    await catalog.entries.create("a")
    assert await names(catalog) == {"a", *made}


async def test_changed_record_is_given(catalog: Catalog) -> None:
    await catalog.entries.create("a", 0o700)
    made = await catalog.entries.update("a", lambda r: dataclasses.replace(r, mode=0o750))
    assert made == await catalog.entries.get("a")
    with pytest.raises(VdiNotFoundError):
        await catalog.entries.update("b", lambda r: r)
