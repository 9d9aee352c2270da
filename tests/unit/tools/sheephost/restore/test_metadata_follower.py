"""Changes of the metadata reach the drives as increments, and never spoil the copies there."""

import shutil
import threading
from contextlib import nullcontext
from dataclasses import replace
from pathlib import Path

import pytest
import trio

from fakes.memory_etcd import FakeServer
from sheepfs.admin.base.client import Client
from sheepfs.admin.base.session import Session
from sheepfs.admin.health.health import get_health
from sheepfs.admin.repair import export_directory, export_tip, metadata_backups
from sheepfs.admin.repair.export_directory import generations, increments_of, last_good
from sheepfs.core import export_increments, map_log
from sheepfs.core.clustermap import ClusterMap
from sheepfs.core.errors import SheepError
from sheepfs.core.kv import Delete, Put, Transaction
from sheepfs.core.metadata_export import Export, named_maps
from sheepfs.core.records import ClusterConfig, FencingRecord
from sheepfs.metadata import recent_changes
from sheepfs.metadata.catalog import Catalog
from sheepfs.runtime.tasks import plain_errors
from sheephost.restore import metadata_copies, metadata_follower
from sheephost.restore.metadata_follower import Follower
from unit.sheepfs.admin.repair.test_metadata_backups import KEYS
from unit.tools.sheephost.restore.test_metadata_copies import drives, make_drive  # noqa: F401

CONFIG = ClusterConfig("c" * 32, 8, 0.0)


class Host:
    """A host with two drives, and its etcd."""

    def __init__(self, machine, places):
        self.machine = machine
        self.drives = places
        self.copies = places[0] / "metadata"
        self.server = FakeServer()
        self.follower = None

    def client(self):
        store = self.server.client()
        store.trust(KEYS.fencing)
        return Client(Session(store, KEYS, Catalog(store, KEYS), CONFIG), None)

    async def change(self, *changes):
        await self.server.client().commit(Transaction([], changes))

    async def create(self, name):
        await self.client().catalog.vdis.create(name, 1 << 20, 1)

    async def export(self):
        await metadata_copies.back_up_everywhere(self.machine, self.client(), "", to_targets=False)

    async def restart(self):
        self.follower = Follower(self.machine, self.client(), "", {})
        await self.follower.begin()
        assert await self.copy()

    async def copy(self):
        with plain_errors():
            async with trio.open_nursery() as nursery:
                return await self.follower.copy(nursery)

    async def check_copies(self):
        wanted = await metadata_backups.full_export(self.client(), {})
        for drive in self.drives:
            _, found = last_good(drive / "metadata")
            assert (found.revision, found.keys) == (wanted.revision, wanted.keys)

    def files(self):
        return {path.name: path.read_bytes() for path in self.copies.iterdir()}

    def pinned(self):
        return [names(export_directory.read(p)) for p in sorted(self.copies.glob("*.pinned.*"))]

    async def is_warned(self):
        return "do not reach the drives" in str(await get_health(self.client()))


def names(export):
    return "".join(each.name for each in named_maps(export))


@pytest.fixture
async def host(machine, drives):  # noqa: F811
    """The disk `a` is in the export, and `b` in an increment."""
    machine.following.parent.mkdir(parents=True)
    host = Host(machine, drives)
    await host.change(Put(KEYS.config, CONFIG.encode()))
    await host.create("a")
    await host.restart()
    await host.create("b")
    await host.copy()
    return host


@pytest.fixture
def without_threads(monkeypatch):
    """An autojump clock would not wait for them."""

    async def run_here(work, *arguments, **_):
        return work(*arguments)

    monkeypatch.setattr(trio.to_thread, "run_sync", run_here)
    monkeypatch.setattr("trio._path.run_sync", run_here)  # trio.Path has imported it by name.


def test_format_1_is_read_up_to_any_damage():
    data = Path(__file__).with_name("metadata_format_1.increments").read_bytes()
    export = Export("c", "test", 1.5, 10, {"old": b"1"})
    first = replace(export, created=2.5, revision=12, keys={"old": b"1", "new": b"\xff\n"})
    second = replace(export, created=3.5, revision=15, keys={"new": b"\xff\n"})
    assert export_increments.apply(export, data) == second
    assert b"".join(each.encode() for each, _ in export_increments.parse(data, 1.5, 10)) == data
    boundary = data.index(b"\n") + 1
    for at in range(len(data)):
        for damaged in data[:at], data[:at] + b"\0" + data[at + 1 :]:
            assert export_increments.apply(export, damaged) == (export if at < boundary else first)
    assert export_increments.apply(export, data[boundary:]) == export
    assert export_increments.apply(replace(export, created=1.0), data).revision == 10


async def test_an_idle_cluster_writes_nothing(host):
    before, lease = host.files(), host.server.grant(10)
    await host.change(Put(KEYS.curves + "1", b"1"), Put(KEYS.leader, b"1", lease), Put("/x", b""))
    host.server.revoke(lease)
    await host.copy()
    assert host.files() == before
    await host.change(Delete(KEYS.vdi("a")))
    await host.copy()
    await host.check_copies()


async def test_a_map_that_etcd_has_in_parts_is_copied_whole(host, monkeypatch):
    monkeypatch.setattr(map_log, "is_logged", lambda _: True)
    write = map_log.plan_write(ClusterMap(3, CONFIG.cluster))
    parts = {**write.staged, **write.puts}
    assert len(parts) > 1
    await host.change(*(Put(KEYS.root + key, value) for key, value in parts.items()))
    await host.copy()
    await host.check_copies()


async def test_a_torn_tail_a_restart_and_a_long_lag_add_no_generation(host, monkeypatch):
    (export,) = generations(host.copies)
    increments_of(export).write_bytes(increments_of(export).read_bytes()[:-5])
    await host.change(Delete(KEYS.vdi("a")))
    await host.restart()
    await host.check_copies()
    monkeypatch.setattr(recent_changes, "MAX_KEYS", 1)
    await host.create("c")
    await host.copy()
    await host.check_copies()
    assert generations(host.copies) == [export]


async def test_an_export_that_the_increments_have_overtaken_is_continued(host):
    slow = await metadata_backups.full_export(host.client(), {})
    await host.create("c")
    await host.copy()
    await metadata_copies._spread(host.machine, host.client(), slow, False)
    await host.copy()
    await host.check_copies()
    await host.export()
    await metadata_copies._spread(host.machine, host.client(), slow, False)
    assert (len(generations(host.copies)), host.pinned()) == (3, [])


async def test_a_new_drive_a_damaged_export_and_long_increments_get_an_export(host, monkeypatch):
    host.drives.append(make_drive(host.drives[0].with_name("disk3")))
    generations(host.copies)[-1].write_text("{")
    await host.restart()
    await host.check_copies()
    monkeypatch.setattr(export_tip, "MIN_LIMIT_BYTES", 0)
    monkeypatch.setattr(export_directory, "RECENT", 1)
    for size in 1, 10_000:
        await host.change(Put(KEYS.setting("x"), b"x" * size))
        await host.copy()
    await host.check_copies()
    assert not list(host.copies.glob("000002-*"))


async def test_the_service_outlasts_a_recovery_that_is_abandoned(
    without_threads, host, autojump_clock
):
    async with trio.open_nursery() as nursery:
        nursery.start_soon(
            metadata_follower.follow, host.machine, lambda: nullcontext(host.client()), ""
        )
        await trio.sleep(60)
        saved = host.server.save()
        await host.change(Put(KEYS.fencing, FencingRecord(1 << 40).encode()))
        await trio.sleep(60)
        await host.create("c")
        await trio.sleep(10)
        host.server.restore(saved)
        await host.create("d")
        await trio.sleep(60)
        nursery.cancel_scope.cancel()
    await host.check_copies()
    assert host.pinned() == ["ab", "abc"]


@pytest.mark.parametrize("bump", [0, 1000])
async def test_nothing_is_copied_from_an_etcd_that_was_rolled_back(host, bump):
    saved = host.server.save()
    await host.create("c")
    await host.copy()
    before = host.files()
    host.server.restore(saved, bump)
    for attempt in host.copy, host.restart:
        with pytest.raises(SheepError, match=r"knows less|older data"):
            await attempt()
    assert host.files() == before
    await host.change(Put(KEYS.leader, b"1", host.server.grant(10)))
    await host.export()
    assert host.pinned() == ["abc"]
    await host.restart()


async def test_an_erasure_leaves_a_copy_with_disks(host):
    await host.change(Delete(KEYS.vdi("a")), Delete(KEYS.vdi("b")))
    await host.copy()
    await host.export()
    assert host.pinned() == ["a"]
    await host.change(Delete(KEYS.config))
    assert not await host.copy()


async def test_off_ends_the_copying(host):
    await metadata_backups.expect_no_exports(host.client())
    assert not await host.copy()


async def test_health_warns_while_all_drives_are_full(host, monkeypatch, mock_clock):
    full = shutil.disk_usage(host.copies)._replace(free=0)
    await host.create("c")
    with monkeypatch.context() as patch:
        patch.setattr(shutil, "disk_usage", lambda _: full)
        for is_late in False, True:
            await host.copy()
            assert await host.is_warned() == is_late
            mock_clock.jump(metadata_follower.LATE_S + 1)
    await host.copy()
    await host.check_copies()
    await host.copy()
    assert not await host.is_warned()


async def test_the_hourly_export_reports_a_missing_follower(
    without_threads, host, monkeypatch, autojump_clock
):
    monkeypatch.setenv("SHEEPFS_UNIT", "sheepfs-export.service")
    with metadata_copies.following(host.machine):
        await host.export()
    assert not await host.is_warned()
    await host.export()
    assert await host.is_warned()


async def test_a_hung_drive_stops_no_other(host, monkeypatch):
    append, ends, written = export_tip.append, threading.Event(), trio.Event()

    def hang_on_the_first(directory, *arguments):
        drive = directory.resolve().parent
        if drive == host.drives[0]:
            ends.wait()
        tip = append(directory, *arguments)
        if drive == host.drives[1]:
            trio.from_thread.run_sync(written.set)
        return tip

    monkeypatch.setattr(export_tip, "append", hang_on_the_first)
    await host.create("c")
    async with trio.open_nursery() as nursery:
        await host.follower.copy(nursery)
        await written.wait()
        found = [names(last_good(drive / "metadata")[1]) for drive in host.drives]
        ends.set()
    assert found == ["ab", "abc"]
