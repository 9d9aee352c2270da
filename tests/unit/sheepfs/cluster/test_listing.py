"""The names of a mount: what is seen when, and who goes on while they are read."""

from __future__ import annotations

import pytest
import trio

from fakes.memory_etcd import FakeEtcd
from sheepfs.cluster.listing import NameCache
from sheepfs.core.keys import Keys
from sheepfs.core.records import EntryRecord
from sheepfs.metadata.catalog import Catalog
from sheepfs.runtime import turns

KEYS = Keys("test")


async def test_who_asks_after_a_change_sees_it_though_a_reading_was_under_way(
    fake_etcd: FakeEtcd, monkeypatch: pytest.MonkeyPatch
) -> None:
    catalog = Catalog(fake_etcd, KEYS)
    listing = NameCache(catalog, lambda found: None)
    read, go_on = trio.Event(), trio.Event()
    read_all = catalog.entries.all

    async def slowly() -> list[tuple[str, EntryRecord]]:
        found = await read_all()
        read.set()
        await go_on.wait()
        return found

    monkeypatch.setattr(catalog.entries, "all", slowly)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(listing.names)
        await read.wait()
        made = await catalog.entries.create("folder")
        listing.forget()
        go_on.set()
        assert (await listing.by_id(made.id)).name == "folder"


async def test_other_tasks_go_on_while_names_are_read(
    fake_etcd: FakeEtcd, monkeypatch: pytest.MonkeyPatch
) -> None:
    catalog = Catalog(fake_etcd, KEYS)
    count = 50
    for number in range(count):
        await catalog.vdis.create(f"vm{number}", 0)
    monkeypatch.setattr(turns, "TURN_S", -1.0)
    their_turns = 0

    async def others() -> None:
        nonlocal their_turns
        while True:
            await trio.lowlevel.checkpoint()
            their_turns += 1

    async with trio.open_nursery() as nursery:
        nursery.start_soon(others)
        assert len(await NameCache(catalog, lambda found: None).names()) == count + 1
        nursery.cancel_scope.cancel()
    # Each name is read, named and put into its folder.
    assert their_turns > 3 * count
