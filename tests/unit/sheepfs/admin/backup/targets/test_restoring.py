"""Restores that are interrupted, pruned under, refused, or meet another disk under their name."""

from __future__ import annotations

import os
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from unittest.mock import AsyncMock, Mock

import pytest
import trio
from xxhash import xxh3_64_intdigest

from e2e.soak import slow
from fakes.snapshot_taker import KEYS, put
from sheepfs.admin.backup.targets import checkpoints, pins, pruning, reading, restoring, sending
from sheepfs.admin.backup.targets.checkpoints import Checkpoint
from sheepfs.admin.backup.targets.directory import DirectoryStore
from sheepfs.admin.backup.targets.index import SEGMENT_BYTES
from sheepfs.admin.backup.targets.repository import Repository
from sheepfs.admin.backup.targets.retention import Keep
from sheepfs.admin.backup.targets.sealing import Key
from sheepfs.admin.backup.targets.store import DamagedError, DeniedError
from sheepfs.admin.backup.targets.verifying import verify
from sheepfs.admin.disks import snapshots, trash, vdis
from sheepfs.admin.transfer import digests, partial_disks, partial_files
from sheepfs.admin.transfer.access import Access
from sheepfs.core.errors import (
    ConflictError,
    HeldElsewhereError,
    NoSpaceError,
    SheepError,
    UnreachableError,
)
from sheepfs.core.names import MAX_ATTRIBUTES_BYTES
from sheepfs.core.records import OpenerRecord
from sheepfs.metadata.trash_records import PARTIAL_KEEP_S
from unit.sheepfs.admin.backup.targets.in_memory import BLOCK, Blocks, MemoryStore, back_up
from unit.sheepfs.admin.backup.targets.sites import VM, send, sites

pytestmark = slow


PLACES = [n * SEGMENT_BYTES for n in range(4)]


class Line(Repository):
    """Notes the segments of the pieces that it serves, and fails at one."""

    def __init__(self):
        super().__init__(MemoryStore(), Key.generate())
        self.served, self._cut = [], {}

    async def piece(self, segment, piece):
        if segment in self._cut:
            raise self._cut[segment]("cut")
        self.served.append(segment)
        return await super().piece(segment, piece)

    @contextmanager
    def cut_at(self, segment, error=UnreachableError):
        self._cut = {segment: error}
        with pytest.raises(error):
            yield
        self.served, self._cut = [], {}


@pytest.fixture
def line(monkeypatch) -> Line:
    monkeypatch.setattr(reading, "_BATCHES_IN_FLIGHT", 1)
    return Line()


async def spread(site, line, places=PLACES):
    """Change two blocks in some segments, and back the disk up."""
    for at in places:
        await site.write(VM, at, os.urandom(2 * BLOCK - 7))
    return (await sending.run(site.client, line, VM)).point


class Destination:
    """One of the ways to restore."""

    def __init__(self, way, site, line, folder):
        self.site, self.file = site, folder / VM if way == "file" else None
        self.restore = {
            "file": partial(restoring.to_file, line, file=str(self.file)),
            "disk": partial(restoring.restore, site.client, line),
        }.get(way, partial(restoring.update, site.client, line, deep=False))

    async def assert_equals(self, source):
        expected = [await source.read(VM, at, 3 * BLOCK) for at in PLACES]
        if self.file:
            with self.file.open("rb") as file:
                assert [os.pread(file.fileno(), 3 * BLOCK, at) for at in PLACES] == expected
            assert list(self.file.parent.iterdir()) == [self.file]
        else:
            assert [await self.site.read(VM, at, 3 * BLOCK) for at in PLACES] == expected
            assert (self.site.names, await partials(self.site)) == ([VM], [])
            assert not (await self.site.find(VM)).attributes


async def partials(site):
    return [each for each in await trash.list_all(site.client) if "incoming" in each.name]


@pytest.mark.parametrize("way", ["file", "disk", "first copy", "update"])
async def test_a_restore_resumes_even_with_a_later_point(line, tmp_path, way):
    async with sites() as (first, second):
        to = Destination(way, second, line, tmp_path)
        if way == "update":
            await to.restore(await send(first, line, "a"))
        old = await spread(first, line)
        for segment in (1, 3):
            with line.cut_at(segment):
                await to.restore(old)
        if way != "file":
            (left,) = await partials(second)
            assert left.until - left.deleted == pytest.approx(PARTIAL_KEEP_S)
        await first.punch(VM, PLACES[2], SEGMENT_BYTES)
        new = await spread(first, line, [PLACES[1]])
        await pruning.forget(line, [old.id])
        await pruning.prune(line, Keep())
        await to.restore(new)
        # A backup moves small pieces, and in an update only digests show what came and went.
        moved = [n for n, s in (await line.page(new, 0)).items() if s.pieces[-1].backup == new.id]
        assert way == "update" or set(line.served) == {*moved, 3} != {0, 1, 3}
        await to.assert_equals(first)
        assert not await line.objects(pins.PINS)


@pytest.mark.parametrize("way", ["file", "disk", "update"])
async def test_a_killed_restore_resumes_at_its_last_checkpoint(line, tmp_path, way, monkeypatch):
    async with sites() as (first, second):
        to = Destination(way, second, line, tmp_path)
        if way == "update":
            await to.restore(await send(first, line, "a"))
        point = await spread(first, line)
        with monkeypatch.context() as patch, line.cut_at(3):
            patch.setattr(checkpoints, "STEP_S", 0)
            patch.setattr(checkpoints, "_LAST_SAVE_S", 0)
            patch.setattr(second.mount.catalog.vdis, "bury", AsyncMock())
            await to.restore(point)
        await to.restore(point)
        assert line.served in ([2, 3], [3])
        await to.assert_equals(first)


@pytest.mark.parametrize("step", ["apply", "rename", "roll_to"])
async def test_an_outage_of_etcd_costs_no_download(line, step, monkeypatch):
    async with sites() as (first, second):
        to = Destination("update", second, line, None)
        if step == "roll_to":
            await to.restore(await send(first, line, "a"))
        point, store = await spread(first, line), partial_disks.set_checkpoint
        outages = [UnreachableError("etcd")]

        async def store_later(*arguments):
            if outages:
                raise outages.pop()
            await store(*arguments)

        with monkeypatch.context() as patch, line.cut_at(None):
            patch.setattr(checkpoints, "STEP_S", 0)
            patch.setattr(partial_disks, "RETRY_S", 0)
            patch.setattr(partial_disks, "set_checkpoint", store_later)
            patch.setattr(partial_disks, "CLEAN_UP_S", 0)
            patch.setattr(Access, step, AsyncMock(side_effect=UnreachableError("etcd")))
            await to.restore(point)
        await to.restore(point)
        assert not line.served
        await to.assert_equals(first)


@pytest.mark.parametrize("way", ["file", "disk"])
async def test_data_with_the_checksum_of_zeros_is_restored(line, tmp_path, way):
    start = "b8fe6c39ef3b8ab07c01812c88811454" + "00" * 48 + "8639eb9cf721ad1c501cf1d2839097db"
    block = bytes.fromhex(start).ljust(BLOCK, b"\0")
    assert xxh3_64_intdigest(block) == xxh3_64_intdigest(bytes(BLOCK))
    async with sites() as (first, second):
        await first.write(VM, 2 * BLOCK, block)
        to = Destination(way, second, line, tmp_path)
        await to.restore(await spread(first, line))
        await to.assert_equals(first)
        assert not (await verify(line)).damaged


@pytest.mark.parametrize("way", ["file", "disk"])
async def test_a_point_without_digests_resumes(line, tmp_path, way):
    async with sites() as (first, second):
        to = Destination(way, second, line, tmp_path)
        point = replace(await spread(first, line), digests=None)
        for segment in (1, 1, 3):
            with line.cut_at(segment):
                await to.restore(point)
        await to.restore(point)
        assert line.served == [3]
        await to.assert_equals(first)


async def test_no_checkpoint_covers_a_sync_that_failed(line, tmp_path, monkeypatch):
    point, _ = await back_up(line, Blocks(BLOCK, {0: b"a" * BLOCK}))
    monkeypatch.setattr(checkpoints, "STEP_S", 0)
    monkeypatch.setattr(os, "fdatasync", Mock(side_effect=[OSError(5, "lost"), None]))
    with pytest.raises(SheepError, match="lost"):
        await restoring.to_file(line, point, f"{tmp_path}/file")
    assert not list(tmp_path.iterdir())


@pytest.mark.parametrize("has_digests", [True, False])
@pytest.mark.parametrize("way", ["file", "disk"])
async def test_what_an_earlier_attempt_left_is_checked(line, tmp_path, way, has_digests):
    async with sites() as (first, second):
        to, point = Destination(way, second, line, tmp_path), await spread(first, line)
        point = point if has_digests else replace(point, digests=None)
        with line.cut_at(3):
            await to.restore(point)
        if way == "file":
            with next(tmp_path.iterdir()).open("r+b") as file:
                os.pwrite(file.fileno(), b"x" * 3 * BLOCK, PLACES[1])
        else:
            name = await trash.restore(second.client, (await partials(second))[0].id)
            await second.write(name, PLACES[1], b"x" * 3 * BLOCK)
        await to.restore(point)
        await to.assert_equals(first)


@pytest.mark.parametrize("has_digests", [True, False])
async def test_a_resumed_restore_forgets_no_damage(line, tmp_path, has_digests):
    async with sites() as (first, second):
        to, point = Destination("file", second, line, tmp_path), await spread(first, line)
        point = point if has_digests else replace(point, digests=None)
        piece = (await line.page(point, 0))[1].pieces[0]
        pack = bytearray(line.store.objects[name := f"data/{point.id}/pack-{piece.pack}"])
        pack[piece.offset + piece.length - 1] ^= 1
        line.store.objects[name] = bytes(pack)
        with line.cut_at(3):
            await to.restore(point, skip_damaged=True)
        with pytest.raises(DamagedError):
            await to.restore(point)
        ((start, _),) = (await to.restore(point, skip_damaged=True)).damaged
        assert start == PLACES[1]


async def test_an_update_that_gave_up_its_base_resumes_without(line):
    async with sites() as (first, second):
        to = Destination("update", second, line, None)
        for at in PLACES:
            await first.write(VM, at, b"." * 100 * BLOCK)
        await to.restore(await spread(first, line))
        (base,) = await second.snapshots(await second.find(VM))
        await second.annotate(base, {digests.DIGEST: "1"})
        point = await spread(first, line, [0])
        await line.commit(replace((await line.points())[0], digests={0: 1}))
        with line.cut_at(3):
            await to.restore(point)
        await to.restore(point)
        assert line.served == [3]
        await to.assert_equals(first)


async def test_a_partial_disk_goes_if_it_is_of_no_use_or_room_is_short(line):
    async with sites() as (first, second):
        old, new = await send(first, line, "a"), await spread(first, line)
        for error, kept in ((NoSpaceError, 0), (KeyboardInterrupt, 1)):
            with line.cut_at(2, error):
                await restoring.restore(second.client, line, new)
            assert len(await partials(second)) == kept
        await restoring.restore(second.client, line, old)
        assert await second.contents(VM) == await first.contents(VM, "a")
        assert not await partials(second)


async def test_a_checkpoint_of_format_1_is_read_and_no_other(line):
    point = replace((await back_up(line, Blocks(1))).point, id="00000002-0123abcd")
    stored = '{"format": 1, "job": "c/2/3", "stages": [[5, "00000002-0123abcd"]]}'
    found = Checkpoint.find(stored, point, "3")
    assert (found.end_bytes, found.encode()) == (20 << 20, stored)
    summed = stored[:-1] + ', "digest": "00000000000000ff"}'
    assert Checkpoint.find(summed, point, "3").encode() == summed
    for other in ("", "[]", stored[:-3], stored.replace(": 1", ": 2"), stored.replace("/3", "/2")):
        assert not Checkpoint.find(other, point, "3").stages


async def test_retention_spares_a_point_until_its_reader_is_done_or_gone(line):
    first = await back_up(line, Blocks(BLOCK, {0: b"a" * BLOCK}))
    await back_up(line, first.image, first)
    prune = partial(pruning.prune, line, Keep(last=1))

    async def write(offset, data):
        assert not (await prune()).forgotten

    assert await reading.read_point(line, first.point, write)
    assert (await prune(dry_run=True)).forgotten
    with line.cut_at(0):
        await reading.read_point(line, first.point, write)
    assert not (await prune()).forgotten
    assert (await prune(abandoned_after_s=0)).forgotten
    assert not await line.objects(pins.PINS)


async def test_a_reader_makes_no_folder_that_the_owner_of_a_target_cannot_enter(tmp_path):
    repository = Repository(DirectoryStore(str(tmp_path)), Key.generate())
    point, _ = await back_up(repository, Blocks(1))
    before = set(tmp_path.rglob("*"))
    async with pins.pinned(repository, [point.id]):
        assert [each.is_file() for each in set(tmp_path.rglob("*")) - before] == [True]
        assert not await pins.unpinned(repository, [point], 3600)
    assert set(tmp_path.rglob("*")) == before


async def test_pins_are_renewed_and_need_not_be_allowed(line, autojump_clock):
    line.put = AsyncMock(side_effect=DeniedError("read-only"))
    async with pins.pinned(line, ["00000001-00000000"]):
        await trio.sleep(2.5 * pins.RENEW_S)
    assert line.put.await_count == 3


@pytest.mark.parametrize("is_open", [False, True])
async def test_a_deleted_disk_comes_back_and_its_snapshots_stay(line, is_open):
    async with sites() as (site, _):
        point = await send(site, line, "a")
        async with site.open(VM) as volume:
            if is_open:
                await volume.attach()
            await site.mount.delete(VM)
            await restoring.restore(site.client, line, point)
        assert await site.contents(VM) == await site.contents(f"vm-deleted-{point.vdi}.raw", "a")
        await trash.restore(site.client, point.vdi, "old.raw")
        files = {each.name for each in await snapshots.list_all(site.client)}
        assert files == {"old@start.raw", "old@a.raw", "vm@a.raw"}


async def test_refusals_come_before_the_download(line, tmp_path, monkeypatch):
    monkeypatch.setattr(partial_disks, "LOCK_WAIT_S", 0)
    async with sites() as (site, _):
        point, _ = [await send(site, line, tag) for tag in "ab"]
        await site.mount.make_folder("folder", 0o755, 0, 0)
        await site.mount.make_link("link", VM, 0, 0)
        await put(site.etcd.client(), KEYS.opener(point.vdi, "x"), OpenerRecord("x", True).encode())
        (tmp_path / f"link{partial_files.SUFFIX}").symlink_to(tmp_path / "other")
        restore, line.served = partial(restoring.restore, site.client, line), []
        async with partial_files.building(f"{tmp_path}/busy", False):
            for refused in (
                *(partial(restore, point, name) for name in ("folder", "link", "link/a", "a@b")),
                partial(restore, point, "new", copies=0),
                partial(restore, replace(point, tag="-"), "new"),
                partial(restoring.update, site.client, line, point, overwrite=True),
                *(
                    partial(restoring.to_file, line, point, f"{tmp_path}/{name}")
                    for name in ("new/", "no/file", "x" * 300, "link", "busy")
                ),
            ):
                with pytest.raises(SheepError):
                    await refused()
                assert not line.served

        async def beside(segment, piece):
            with pytest.raises(HeldElsewhereError, match="another restore"):
                await restore(point, "twice")
            return await Repository.piece(line, segment, piece)

        line.piece = beside
        await restore(point, "twice")


@pytest.mark.parametrize("is_pruned", [False, True])
async def test_a_standby_follows_a_disk_that_was_replaced(line, is_pruned):
    async with sites() as (first, standby):
        update = partial(restoring.update, standby.client, line, deep=False)
        await update(oldest := await send(first, line, "a"))

        async def replaced(tag):
            await vdis.rename(first.client, VM, f"before-{tag}")
            await first.create(VM, 90 * BLOCK, 1)
            await first.write(VM, 0, tag.encode() * 90 * BLOCK)
            if is_pruned:
                await pruning.forget(line, [each.id for each in await line.points()])
            return await send(first, line, tag)

        for tag in "bc":
            before = await standby.contents(VM)
            await update(point := await replaced(tag))
            assert (await update(point)).is_current
            assert (await update(await send(first, line, "e"))).data == BLOCK
            assert await standby.contents(VM) == await first.contents(VM)
            kept, _ = await standby.snapshots(await standby.find(VM))
            assert await standby.contents(VM, kept.tag) == before
        point = await replaced("d")
        for other in (oldest, replace(point, name="other.raw"), replace(point, cluster="other")):
            with pytest.raises(ConflictError):
                await update(other, VM)
        await standby.write(VM, 0, b"own")
        with pytest.raises(ConflictError):
            await update(point)


async def test_a_disk_full_of_attributes_is_backed_up_and_restored(line):
    full = {"a": "x" * (MAX_ATTRIBUTES_BYTES - 1)}
    async with sites() as (first, second):
        await vdis.set_attributes(first.client, VM, full)
        await first.mount.set_attributes((await first.find(VM)).vdi, 0o660, 77)
        for _ in range(2):
            await restoring.update(second.client, line, point := await spread(first, line, [0]))
            assert (await second.find(VM)).attributes == full
            ((_, _, made, _),) = await second.mount.catalog.snapshots.all()
            assert (made.mode, made.uid) == (0o440, 77)
            assert made.attributes[digests.DIGEST] == point.digest
