"""No transaction takes a folder over its quota, whatever other hosts do meanwhile."""

from contextlib import suppress
from dataclasses import replace
from itertools import count

import pytest
import trio

from e2e.soak import slow
from fakes.counting_etcd import CountingEtcd
from fakes.memory_etcd import FakeEtcd, FakeServer
from fakes.snapshot_taker import KEYS, put, take_snapshot
from sheepfs.core.errors import QuotaExceededError, UsageError, VdiExistsError
from sheepfs.core.names import PARTIAL
from sheepfs.metadata import entry_records, folder_moves, quotas
from sheepfs.metadata.catalog import Catalog
from sheepfs.metadata.folder_usage import FolderUsage, count_snapshots


@pytest.fixture
def batches_of_one(monkeypatch):
    for module in (entry_records, folder_moves):
        monkeypatch.setattr(module, "AT_ONCE", 1)


async def site(disks, size=10, snapshots=2):
    """Return a catalog with some disks, in which the folder `q` has a quota."""
    catalog = Catalog(CountingEtcd(FakeServer()), KEYS)
    for folder in ("q/in", "q2/in"):
        await catalog.entries.create_missing(folder)
    for name, size_bytes in disks.items():
        await catalog.vdis.create(name, size_bytes)
    await catalog.quotas.set("q", size, snapshots)
    return catalog


async def used(catalog, folder="q"):
    usage = await FolderUsage.read(catalog.records, folder)
    return usage.size_bytes, await count_snapshots(catalog.records, usage.ids)


async def refused(call, match="quota exceeded"):
    with pytest.raises(QuotaExceededError, match=match):
        await call


async def snapshot(catalog, name, *tags):
    """Take snapshots without a check, as an older release does."""
    return [await take_snapshot(catalog, catalog.store, name, tag) for tag in tags]


async def test_every_folder_above_a_disk_limits_it(autojump_clock):
    catalog = await site({"q/a": 4, "q2/a": 50})
    await catalog.quotas.set("q/in", 8, None)
    await refused(catalog.vdis.create("q/in/b", 9), "'q/in' have 0 B of 8 B, and this needs 9 B")
    await refused(catalog.vdis.create("q/in/b", 7), "'q' have 4 B of 10 B")
    await catalog.vdis.create("q/in/b", 6)
    await refused(catalog.vdis.rename("q/a", "q/in/a"), "'q/in'")
    await catalog.entries.rename("q", "r")
    await refused(catalog.vdis.create("r/c", 1), "'r'")
    await catalog.quotas.set("", 60, None)
    await refused(catalog.vdis.create("c", 1), "'/'")


async def test_a_folder_over_its_quota_can_be_tidied_up(autojump_clock, batches_of_one):
    catalog = await site({"q/a": 20, "q/in/b": 20, "smaller": 19, "larger": 21})
    await snapshot(catalog, "q/a", "1", "2", "3")
    await refused(catalog.vdis.rename("larger", "q/a", replace=True, inherits=True), "1 B more")
    await catalog.vdis.rename("smaller", "q/a", replace=True, inherits=True)
    await catalog.vdis.rename("q/a", "q/in/a")
    await catalog.entries.rename("q/in", "q/other")
    assert await used(catalog) == (39, 3)
    await catalog.entries.rename("q/other", "out")
    assert await used(catalog) == (0, 0)


async def test_what_moves_in_brings_its_snapshots(autojump_clock):
    catalog = await site({"q2/a": 1})
    await snapshot(catalog, "q2/a", "1", "2", "3")
    await refused(catalog.vdis.rename("q2/a", "q/a"), "0 of 2 snapshots, and this needs 3")
    await catalog.vdis.delete("q2/a")
    await refused(catalog.entries.rename("q2", "q/in", replace=True))
    await catalog.snapshots.delete("q2/a", "3")
    await catalog.entries.rename("q2", "q/in", replace=True)
    assert await used(catalog) == (0, 2)


async def test_the_trash_counts_only_when_it_comes_back(autojump_clock):
    catalog = await site({"q/a": 6}, snapshots=1)
    first, _ = await snapshot(catalog, "q/a", "1", "2")
    await catalog.snapshots.delete("q/a", "1")
    await refused(catalog.trash.restore(first.id))
    deleted = await catalog.vdis.delete("q/a")
    partial = await catalog.vdis.create("q/partial", 6, attributes={PARTIAL: "checkpoint"})
    await catalog.vdis.delete("q/partial")
    await catalog.vdis.create("q/b", 6)
    await refused(catalog.trash.restore(deleted.id))
    await refused(catalog.trash.revive(partial.id))
    assert await catalog.trash.revive(deleted.id)  # A VM has it open.
    assert await used(catalog) == (12, 1)


async def test_a_large_folder_moves_in_whole_or_not_at_all(
    autojump_clock, batches_of_one, monkeypatch
):
    catalog = await site({"q2/a": 6, "q2/in/b": 6})
    await refused(catalog.entries.rename("q2", "q/new"), "12 B more")
    await catalog.quotas.set("q", 12, None)
    monkeypatch.setattr(quotas, "MOST_MOVED", 2)
    with pytest.raises(UsageError, match="in parts"):
        await catalog.entries.rename("q2", "q/new")
    assert await used(catalog) == (0, 0)


async def test_an_unreadable_record_does_not_block_its_folder(autojump_clock):
    catalog = await site({})
    await put(catalog.store, KEYS.vdi("q/bad"), b"?")
    await catalog.vdis.create("q/a", 10)


async def test_other_folders_are_never_listed(autojump_clock):
    async def cost(name):
        calls, visited = catalog.store.calls, catalog.store.visited
        await catalog.vdis.create(name, 1)
        return catalog.store.calls - calls, catalog.store.visited - visited

    catalog = await site({"q/a": 1, "q2/a": 1}, None, None)
    calls, visited = await cost("q2/b")
    catalog.records.admit = None
    assert await cost("q2/c") == (calls, visited)
    catalog = await site({"q/a": 1, "q2/a": 1})
    await cost("q2/b")
    assert await cost("q2/c") == (calls + 1, visited + 4)


class Interrupted(FakeEtcd):
    """A host's client, which lets something else happen before one of its calls."""

    def __init__(self, server, step, meanwhile):
        super().__init__(server)
        self.step, self.meanwhile = step, meanwhile

    async def _call(self):
        if self.calls == self.step:
            await self.meanwhile()
        await super()._call()


async def grow(catalog, name, size):
    """Charge a larger size, as a holder does."""

    async def decide(draft):
        record, revision = await catalog.vdis.get(name)
        draft.unchanged(KEYS.vdi(name), revision)
        draft.put(KEYS.vdi(name), replace(record, reserved_size=size))
        draft.charge(name)

    await catalog.records.commit(decide)


async def race(first, second, step, *, kills):
    """Run `second` before a call of `first`; return the usage, or None after its last call."""
    other = await site({"q/a": 1, "q2/a": 3, "q2/in/b": 3})

    async def meanwhile():
        with suppress(QuotaExceededError, UsageError):
            await second(other)
        if kills:
            life.cancel()

    etcd = Interrupted(other.store.server, step, meanwhile)
    host = Catalog(etcd, KEYS)
    host.quotas.were_seen = True
    with trio.CancelScope() as life, suppress(QuotaExceededError, UsageError):
        await first(host)
    await other.moves.finish()
    size = sum(r.charged_size for name, r, _ in await other.vdis.all() if name.startswith("q/"))
    assert size <= 10
    await other.vdis.create("q/rest", 10 - size)  # Nothing has leaked.
    return size if etcd.calls > step else None


RACES = {
    "creates": (lambda c: c.vdis.create("q/b", 6), lambda c: c.vdis.create("q/in/c", 6)),
    "growth": (lambda c: c.vdis.create("q/in/b", 6), lambda c: grow(c, "q/a", 7)),
    "move": (lambda c: c.entries.rename("q2", "q/in/new"), lambda c: grow(c, "q/a", 7)),
    "moved grows": (lambda c: c.entries.rename("q2", "q/new"), lambda c: grow(c, "q2/in/b", 7)),
}


@slow
@pytest.mark.parametrize(
    ("case", "kills"), [*((case, False) for case in RACES), ("creates", True), ("move", True)]
)
async def test_two_hosts_never_exceed_a_quota_also_if_one_is_killed(
    autojump_clock, batches_of_one, case, kills
):
    for step in count():
        size = await race(*RACES[case], step, kills=kills)
        if size is None:
            break
        assert size == 7 or (case, size) == ("moved grows", 1)
    assert step > 10


@slow
@pytest.mark.parametrize("limit", [None, 10])
async def test_a_new_limit_stops_a_create_that_is_under_way(autojump_clock, limit):
    catalog = await site({}, limit, None)
    await catalog.quotas.exist()
    commit = catalog.store.commit

    async def late(*arguments):
        await Catalog(catalog.store.server.client(), KEYS).quotas.set("", 5, None)
        return await commit(*arguments)

    catalog.store.commit = late
    await refused(catalog.vdis.create("q/in/a", 6))


async def test_a_repeated_request_learns_that_its_snapshot_exists(autojump_clock):
    catalog = await site({"q/a": 1})
    (first,) = await snapshot(catalog, "q/a", "1")
    await catalog.quotas.exist()

    async def decide(draft):
        await catalog.snapshots.add("2", first, draft)
        await snapshot(catalog, "q/a", "2")

    with pytest.raises(VdiExistsError):
        await catalog.records.commit(decide)
