"""The catalogue: its format and cost, what a forged one can do, and the fate of deleted disks."""

import json
import time
from pathlib import Path

import pytest

from e2e.soak import slow
from fakes.snapshot_taker import KEYS, put
from sheepfs.admin.backup.schedules import running
from sheepfs.admin.backup.targets import catalogue, locking, restoring, sending
from sheepfs.admin.backup.targets.choosing import choose_all
from sheepfs.admin.backup.targets.directory import DirectoryStore
from sheepfs.admin.backup.targets.following import newest_points
from sheepfs.admin.backup.targets.index import PAGE_BYTES
from sheepfs.admin.backup.targets.pruning import prune
from sheepfs.admin.backup.targets.repository import Repository
from sheepfs.admin.backup.targets.retention import Keep
from sheepfs.admin.backup.targets.s3 import S3Store
from sheepfs.admin.backup.targets.sealing import Key
from sheepfs.admin.backup.targets.store import S3Access
from sheepfs.admin.disks import snapshots, trash
from sheepfs.admin.transfer.images import incoming
from sheepfs.core.records import FencingRecord
from unit.sheepfs.admin.backup.targets.in_memory import BLOCK
from unit.sheepfs.admin.backup.targets.two_sites import disks_of, make, run, two_sites

pytestmark = slow
FIXTURE = Path(__file__).parent / "catalogue_1"
DAY = 86400


@pytest.fixture
async def sites():
    """The disks `a` and `b`, at both sites."""
    async with two_sites(keep=3) as (first, second, target):
        for name in "ab":
            await make(first, name, name.encode() * 100 * BLOCK)
        await run(first, "out")
        await run(second, "dr")
        yield first, second, target


def stored(target):
    names = (name for name in target.objects if name.startswith(catalogue.CATALOGUES))
    return sorted(names, key=target.modified.get)


async def forge(target, like, **changes):
    content = json.loads(await target.open().unsealed(like))
    content["disks"] = [entry | changes for entry in content["disks"]]
    name = f"{like.rpartition('.')[0]}.99999999-{len(target.objects):08}"
    await target.open().put_sealed(name, json.dumps(content).encode())


async def test_a_catalogue_of_format_1_is_read():
    key = Key((FIXTURE / "test-key").read_text())
    repository = Repository(DirectoryStore(str(FIXTURE / "target")), key)
    assert {point.name for point in await repository.points()} == {"old.raw", "deleted.raw"}
    for skip_deleted, names in ((False, ["new.raw", "deleted.raw"]), (True, ["new.raw"])):
        assert [each.name for each in await choose_all(repository, skip_deleted)] == names


async def test_more_disks_need_no_more_listings_and_more_points_no_more_reads(sites):
    first, second, target = sites
    counts = []
    for new in ("c", "def"):
        for name in new:
            await make(first, name, b"x")
        target.listings = 0
        await run(first, "out")
        await run(second, "dr")
        counts.append(target.listings)
    assert counts[0] == counts[1]
    target.read.clear()
    newest = await newest_points(target.open())
    assert (len(target.read), len(stored(target))) == (1 + 6, 2)
    last = target.open().manifest_name(newest["a"].id, newest["a"].identity)
    target.objects[last] = b"rotten"
    assert (await newest_points(target.open()))["a"].id < newest["a"].id


async def test_a_lost_catalogue_is_rebuilt(sites):
    first, _, target = sites
    await first.delete("b")
    target.delete(stored(target))
    assert (await newest_points(target.open())).keys() == {"a", "b"}
    await catalogue.publish(first.client, target.open())
    assert (await newest_points(target.open())).keys() == {"a"}


async def test_no_forged_entry_hides_a_point(sites):
    first, _, target = sites
    await run(first, "out")
    good, like = await newest_points(target.open()), stored(target)[-1]
    everything = {point.id: point.snapshot for point in await target.open().points()}
    for field in catalogue.Entry._fields:
        for value in (None, "../\ud800", -1, float("nan"), [[]], {}, {"x": "y"}, everything):
            await forge(target, like, **{field: value})
            disks = (await catalogue.read(target.open())).disks
            assert {disk.point.id for disk in disks} == {point.id for point in good.values()}
            target.delete(stored(target)[-1:])


async def test_a_forged_deletion_destroys_nothing_and_the_next_run_undoes_it(sites):
    first, second, target = sites
    for point in await target.open().points():
        target.put(catalogue.TOMBSTONES + point.id, b"")
    target.age(days=99)
    assert not (await prune(target.open(), Keep(last=1))).forgotten
    await forge(target, stored(target)[-1], is_deleted=True)
    assert {point.name for point in await choose_all(target.open())} == {"a", "b"}
    assert not (await prune(target.open(), Keep(last=1))).forgotten
    await run(second, "dr")
    assert not second.names
    items = await trash.list_all(second.client)
    assert [round((each.until - each.deleted) / DAY) for each in items] == [7] * 4
    await catalogue.publish(first.client, target.open())
    await run(second, "dr")
    assert await disks_of(second) == await disks_of(first)


async def test_the_points_of_a_deleted_disk_expire(sites):
    first, _, target = sites
    by_hand = (await sending.run(first.client, target.open(), "b")).point
    target.age(days=99)
    for name in "ab":
        await first.delete(name)
    await run(first, "out")
    for days, keep, left in ((29, Keep(last=3), 3), (2, Keep(3, monthly=2), 3), (0, Keep(3), 1)):
        target.age(days)
        await prune(target.open(), keep)
        assert len(await target.open().points()) == left
    assert not (await prune(target.open(), Keep(), deleted_s=0, within_s=40 * DAY)).forgotten
    assert (await prune(target.open(), Keep(), deleted_s=DAY)).forgotten == (by_hand,)
    assert target.objects.keys() == set(stored(target))


@pytest.mark.parametrize("sign", ["restored", "lower counter"])
async def test_a_disk_that_a_rollback_has_lost_is_not_deleted(sites, sign):
    first, second, target = sites
    await first.delete("b")
    if sign == "restored":
        await put(first.etcd.client(), KEYS.fencing, FencingRecord(1 << 40).encode())
    for counter in (b"99" if sign == "restored" else b"2", b"99"):
        await put(first.etcd.client(), KEYS.counter("vdi"), counter)
        await catalogue.publish(first.client, target.open())
    await run(second, "dr")
    assert second.names == ["a", "b"]


async def test_a_standby_leaves_changed_disks_and_independent_copies_alone(sites):
    first, second, target = sites
    await restoring.restore(second.client, target.open(), (await target.open().points())[0], "copy")
    for name in "ab":
        await second.write(name, 0, b"own")
    before = await disks_of(second)
    await first.delete("a")
    await first.rename("b", "c")
    await run(first, "out")
    ended = await running.run_now(second.client, "dr")
    assert (ended.errors.keys(), ended.has_conflict) == ({"a", "b"}, True)
    assert await disks_of(second) == before


async def test_a_disk_that_is_restored_at_the_first_site_is_not_fetched_again(sites):
    first, second, target = sites
    await first.delete("a")
    await restoring.restore(first.client, target.open(), (await newest_points(target.open()))["a"])
    await run(first, "out")
    target.fetched = 0
    await run(second, "dr")
    assert (second.names, target.fetched) == (["a", "b"], 0)


async def test_a_disk_and_a_folder_trade_names_and_a_full_backup_fetches_nothing(sites):
    first, second, target = sites
    await sending.run(first.client, target.open(), "b", full=True)
    target.fetched = 0
    for old, new, emptied in (("a", "a/f/x", ()), ("a/f/x", "a", ("a/f", "a"))):
        await first.rename(old, "aside")
        for folder in emptied:
            await first.client.catalog.entries.delete(folder)
        await first.rename("aside", new)
        await catalogue.publish(first.client, target.open())
        await run(second, "dr")
        assert (await disks_of(second), target.fetched) == (await disks_of(first), 0)


@pytest.mark.parametrize("size", [50 * BLOCK + 5, 2 * PAGE_BYTES + 5])
async def test_an_update_needs_no_point_of_its_base(sites, size):
    first, second, target = sites
    await first.write("a", PAGE_BYTES, b"gone")
    repository = target.open()
    await restoring.update(
        second.client, repository, (await sending.run(first.client, repository, "a")).point
    )
    await first.punch("a", PAGE_BYTES, BLOCK)
    await first.resize("a", size)
    for at in (0, size - 1):
        await first.write("a", at, b"x")
        point = (await sending.run(first.client, repository, "a")).point
    await prune(repository, Keep(last=1))
    assert (await restoring.update(second.client, repository, point)).data == BLOCK + 5
    for at in (0, size - BLOCK):
        assert await second.read("a", at, BLOCK) == await first.read("a", at, BLOCK)


async def test_renamed_snapshots_stay_and_only_real_temporary_disks_are_skipped(sites):
    first, second, target = sites
    await sending.run(first.client, target.open(), "a")
    for site in first, second:
        last = max(each.id for each in await snapshots.list_all(site.client, "a"))
        await snapshots.rename(site.client, last, "mine")
    await sending.run(first.client, target.open(), "a")
    await make(first, "incoming-20261231.raw", b"x")
    async with incoming(first, "import", BLOCK, 1):
        await run(first, "out")
    await run(second, "dr")
    assert second.names == ["a", "b", "incoming-20261231.raw"]
    assert await first.contents("a", "mine") == await second.contents("a", "mine")


async def test_archived_data_fails_the_run_and_is_sent_again(sites, monkeypatch):
    first, _, target = sites
    classes = dict(
        zip(
            sorted(n for n in target.objects if "/pack-" in n),
            ("GLACIER", "GLACIER_IR"),
            strict=True,
        )
    )
    bucket = S3Store("s3://b", S3Access("http://127.0.0.1:1", "", "key", "secret"))
    entry = {"Size": 1, "LastModified": "2027-01-01T00:00:00Z"}
    contents = [entry | {"Key": name, "StorageClass": kind} for name, kind in classes.items()]
    monkeypatch.setattr(
        bucket, "_list_page", lambda _: {"IsTruncated": False, "Contents": contents}
    )
    list(bucket.list("data/"))
    monkeypatch.setattr(Repository, "archived", Repository(bucket, target.key).archived)
    assert "archive class" in (await running.run_now(first.client, "out")).errors["target nas"]
    assert sum(bool(point.stored) for point in (await newest_points(target.open())).values()) == 1


@pytest.mark.parametrize("days", [30, 1999, 2000, 2555, 3000])
def test_no_lock_ends_more_than_3000_days_ahead(days, monkeypatch):
    for now in range(0, 4000 * DAY, 7 * DAY + 1):
        monkeypatch.setattr(time, "time", lambda now=now: now)
        assert min(days, 2969) <= (locking.lock_end(days * DAY) - now) / DAY < 3000
