"""Backup and restore on clusters of one node: full, increments, and everything that is refused."""

from __future__ import annotations

import errno
import io
import os
import subprocess
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest
import trio

from e2e.soak import slow
from fakes.one_node import Site, one_node
from sheepfs.admin.disks import snapshots, vdis
from sheepfs.admin.transfer import files as transfer_files
from sheepfs.admin.transfer.backup import ORIGIN, backup, restore
from sheepfs.admin.transfer.backup_stream import AlteredError, BackupError, TruncatedError
from sheepfs.admin.transfer.disk_settings import DiskSettings
from sheepfs.admin.transfer.switching import UPDATED
from sheepfs.cluster.space_used import stored_entries
from sheepfs.core.backend import Done
from sheepfs.core.errors import (
    HeldElsewhereError,
    NoSpaceError,
    UsageError,
    VdiExistsError,
    VdiNotFoundError,
)
from sheepfs.replication.object_reader import ObjectReader
from sheepfs.runtime.feedback import SHOW_NOTE
from sheepfs.volume.volume import Volume

pytestmark = slow


MIB = 1 << 20


@asynccontextmanager
async def clusters() -> AsyncIterator[tuple[Site, Site]]:
    """One with a VDI vm1 of 12 MiB and snapshots a and b, and an empty one."""
    async with one_node() as source, one_node() as target:
        await source.create("vm1.raw", 12 * MIB + 512, 2)
        await source.write("vm1", 3 * MIB, os.urandom(2 * MIB))
        await source.write("vm1", 12 * MIB, b"x" * 512)
        await source.snapshot("vm1.raw", "a", {})
        await source.write("vm1", 8 * MIB, os.urandom(8192))
        await source.punch("vm1", 3 * MIB, MIB)
        await source.resize("vm1", 14 * MIB)
        await source.snapshot("vm1.raw", "b", {})
        yield source, target


async def write_both(source: Site, folder: Path) -> tuple[str, str]:
    full, increment = str(folder / "full"), str(folder / "increment")
    await backup(source, "vm1@a", full)
    await backup(source, "vm1@b", increment, since="vm1@a")
    return full, increment


@pytest.mark.parametrize("compress", [False, True])
async def test_a_full_backup_makes_an_equal_vdi_with_its_snapshot(
    tmp_path: Path, compress: bool
) -> None:
    file = str(tmp_path / "full")
    async with clusters() as (source, target):
        done = await backup(source, "vm1@a", file, compress=compress)
        assert done.data == 2 * MIB + 512
        assert done.length == os.path.getsize(file)
        restored = await restore(target, file, "copy")
        assert (restored.name, restored.tag, restored.size) == ("copy.raw", "a", 12 * MIB + 512)
        wanted = await source.contents("vm1", "a")
        assert await target.contents("copy") == wanted
        assert await target.contents("copy", "a") == wanted
        assert target.names == ["copy.raw"]
        assert (await target.find("copy")).copies == 2
        origin = (await target.find("copy", "a")).attributes[ORIGIN]
        assert origin.startswith(f"{source.cluster}/")
        assert os.listdir(tmp_path) == ["full"]


async def test_an_increment_has_only_what_changed_and_brings_the_vdi_there(tmp_path: Path) -> None:
    async with clusters() as (source, target):
        full, increment = await write_both(source, tmp_path)
        await restore(target, full, "copy")
        done = await restore(target, increment, "copy")
        assert (done.since, done.tag, done.data, done.zeros) == ("a", "b", 8192, MIB)
        assert await target.contents("copy") == await source.contents("vm1")
        assert await target.contents("copy", "b") == await source.contents("vm1")
        await source.resize("vm1", 9 * MIB)
        await source.snapshot("vm1.raw", "c", {})
        await backup(source, "vm1@c", str(tmp_path / "third"), since="vm1@b")
        await restore(target, str(tmp_path / "third"), "copy")
        assert await target.contents("copy") == await source.contents("vm1")


async def test_an_increment_fits_on_the_original_too(tmp_path: Path) -> None:
    async with clusters() as (source, _):
        _, increment = await write_both(source, tmp_path)
        wanted = await source.contents("vm1")
        await source.rollback("vm1.raw", "a")
        await snapshots.delete(source.client, "vm1@b.raw")
        await restore(source, increment, "vm1")
        assert await source.contents("vm1") == wanted


async def test_an_increment_is_refused_where_its_base_is_not(tmp_path: Path) -> None:
    async with clusters() as (source, target):
        full, increment = await write_both(source, tmp_path)
        with pytest.raises(VdiNotFoundError):
            await restore(target, increment, "copy")
        await target.create("other.raw", 12 * MIB + 512, 3)
        await target.snapshot("other.raw", "a", {})
        with pytest.raises(UsageError, match=r"has no snapshot that is vm1\.raw@a"):
            await restore(target, increment, "other")
        await restore(target, full, "copy")
        with pytest.raises(UsageError, match="--copies"):
            await restore(target, increment, "copy", copies=1)
        with pytest.raises(UsageError, match="is a snapshot"):
            await restore(target, increment, "copy@a")
        await restore(target, increment, "copy")
        with pytest.raises(UsageError, match="has a snapshot 'b' already"):
            await restore(target, increment, "copy")


@pytest.mark.parametrize("change", ["write", "size"])
async def test_an_increment_is_refused_on_a_vdi_that_was_written_to(
    tmp_path: Path, change: str
) -> None:
    async with clusters() as (source, target):
        full, increment = await write_both(source, tmp_path)
        await restore(target, full, "copy")
        if change == "write":
            await target.write("copy", 10 * MIB, b"work")
        else:
            await target.resize("copy", 13 * MIB)
        before = await target.contents("copy")
        with pytest.raises(UsageError, match=r"vdi rollback copy\.raw a"):
            await restore(target, increment, "copy")
        assert await target.contents("copy") == before
        assert (await vdis.get(target.client, "copy.raw")).held_by is None


async def test_an_increment_is_refused_while_the_vdi_is_in_use(tmp_path: Path) -> None:
    async with clusters() as (source, target):
        full, increment = await write_both(source, tmp_path)
        await restore(target, full, "copy")
        async with target.held_elsewhere("copy"):
            with pytest.raises(HeldElsewhereError):
                await restore(target, increment, "copy")


@pytest.mark.parametrize("damage", ["cut", "flip", "more", "other"])
async def test_a_damaged_backup_touches_nothing(
    tmp_path: Path, damage: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    def never(*_: object) -> None:
        raise AssertionError("written")

    async with clusters() as (source, target):
        full, increment = await write_both(source, tmp_path)
        await restore(target, full, "copy")
        wanted: type[BackupError] = AlteredError
        for file in (full, increment):
            content = bytearray(Path(file).read_bytes())
            if damage == "cut":
                del content[-1]
                wanted = TruncatedError
            elif damage == "flip":
                content[-200] ^= 1
            elif damage == "more":
                content += b"\0"
            else:
                content = bytearray(b"x" * 1000)
                wanted = BackupError
            Path(file).write_bytes(content)
        before = await target.contents("copy")
        monkeypatch.setattr(Volume, "write", never)
        monkeypatch.setattr(Volume, "punch", never)
        monkeypatch.setattr(target, "create", never)
        with pytest.raises(wanted, match="full: "):
            await restore(target, full, "second")
        with pytest.raises(wanted, match="increment: "):
            await restore(target, increment, "copy")
        assert target.names == ["copy.raw"]
        assert await target.contents("copy") == before


real_write = Volume.write


def failing_write(self: Volume, offset: int, data: bytes, done: Done) -> None:
    real_write(self, offset, b"half", lambda _: done(errno.ENOSPC))


async def test_a_full_restore_that_fails_leaves_nothing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with clusters() as (source, target):
        full, _ = await write_both(source, tmp_path)
        with monkeypatch.context() as patch:
            patch.setattr(Volume, "write", failing_write)
            with pytest.raises(NoSpaceError):
                await restore(target, full, "copy")
        assert target.names == []

        await target.create("copy.raw", MIB, 3)
        with pytest.raises(VdiExistsError):
            await restore(target, full, "copy")
        monkeypatch.setattr(Site, "rename", _taken)
        with pytest.raises(VdiExistsError):
            await restore(target, full, "second")
        assert target.names == ["copy.raw"]
        assert not await snapshots.list_all(target.client)
        assert not await target.client.catalog.trash.all()


async def _taken(self: Site, old: str, new: str) -> None:
    raise VdiExistsError(new)


@pytest.mark.parametrize("how", ["error", "cancelled"])
async def test_an_increment_that_fails_leaves_the_vdi_as_its_base(
    tmp_path: Path, how: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with clusters() as (source, target):
        full, increment = await write_both(source, tmp_path)
        await restore(target, full, "copy")
        before = await target.contents("copy")
        if how == "error":
            monkeypatch.setattr(Volume, "write", failing_write)
            with pytest.raises(NoSpaceError):
                await restore(target, increment, "copy")
        else:

            def endless_write(volume: Volume, offset: int, *_: object) -> None:
                real_write(volume, offset, b"half", lambda _: scope.cancel())

            monkeypatch.setattr(Volume, "write", endless_write)
            with trio.CancelScope() as scope:
                await restore(target, increment, "copy")
            assert scope.cancelled_caught
        assert await target.contents("copy") == before
        with pytest.raises(VdiNotFoundError):
            await target.find("copy", "b")
        assert target.names == ["copy.raw"]


class Killed(BaseException):
    """The process is gone, and cleans nothing up."""


async def test_a_killed_increment_leaves_a_whole_disk_and_the_same_command_finishes_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    left = 0

    def counted(step):
        async def counting(*arguments):
            nonlocal left
            if not left:
                raise Killed
            left -= 1
            await step(*arguments)

        return counting

    async with clusters() as (source, target):
        full, increment = await write_both(source, tmp_path)
        before, after = await source.contents("vm1", "a"), await source.contents("vm1", "b")
        for steps in range(5):
            name, left = f"copy{steps}", steps
            await restore(target, full, name)
            with monkeypatch.context() as patch:
                patch.setattr(Volume, "punch", counted(Volume.punch))
                for step in ("snapshot", "roll_to", "rollback", "delete"):
                    patch.setattr(target, step, counted(getattr(target, step)))
                with pytest.raises(Killed):
                    await restore(target, increment, name)
            assert await target.contents(name) == (after if steps >= 3 else before)
            assert (await restore(target, increment, name)).tag == "b"
            assert await target.contents(name) == after
            a, b = await target.snapshots(await target.find(name))
            assert b.parent == a.snapshot
            assert UPDATED not in b.attributes
            await target.delete(name)
            assert target.names == []


async def test_a_disk_keeps_its_settings_and_copies_and_owns_an_increments_data(
    tmp_path: Path,
) -> None:
    file, settings = str(tmp_path / "increment"), DiskSettings(0o440, 7, 8, 900, 0, {"a": "b"})
    async with one_node() as site:
        await site.create("vm1.raw", MIB, 2)
        await site.snapshot("vm1", "a", {})
        await site.write("vm1", 0, b"new")
        await site.snapshot("vm1", "b", {})
        await backup(site, "vm1@b", file, since="vm1@a", data_only=True)
        for copies in (2, 3):
            await site.rollback("vm1", "a")
            await snapshots.delete(site.client, "vm1@b.raw")
            await site.mount.change_copies((await site.find("vm1")).vdi, copies)
            await site.apply("vm1", settings)
            await restore(site, file, "vm1")
            disk = (await vdis.get(site.client, "vm1.raw")).record
            assert (DiskSettings.of(disk), disk.copies) == (settings, copies)
            assert await site.contents("vm1") == b"new".ljust(MIB, b"\0")
            # Data follows the cold policy of its layer's disk.
            entries = stored_entries(ObjectReader(site.mount.router, 0), disk.map, disk.maps)
            [(_, layer)] = [each async for each in entries]
            assert layer in await site.client.catalog.layers.of_vdi(disk.id)


async def test_a_disk_that_is_deleted_during_an_increment_leaves_no_clone(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with clusters() as (source, target):
        full, increment = await write_both(source, tmp_path)
        await restore(target, full, "copy")
        punch = Volume.punch

        async def punch_and_delete(*arguments) -> None:
            await punch(*arguments)
            await target.mount.delete("copy.raw")

        monkeypatch.setattr(Volume, "punch", punch_and_delete)
        with pytest.raises(VdiNotFoundError):
            await restore(target, increment, "copy")
        assert await target.names_in_use() == []


async def test_a_pipe_is_kept_until_it_is_proven_good(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("TMPDIR", str(tmp_path))
    notes: list[str] = []
    SHOW_NOTE.set(notes.append)
    async with clusters() as (source, target):
        full, _ = await write_both(source, tmp_path)
        for command, problem in (("cat", None), ("head -c 1000000", TruncatedError)):
            with subprocess.Popen(
                [*command.split(), full], stdout=subprocess.PIPE, text=False
            ) as process:
                monkeypatch.setattr("sys.stdin", process.stdout)
                if problem:
                    with pytest.raises(problem):
                        await restore(target, "-", "second")
                else:
                    await restore(target, "-", "copy")
            assert str(tmp_path) in notes.pop()
        assert await target.contents("copy") == await source.contents("vm1", "a")
        assert target.names == ["copy.raw"]
        assert sorted(os.listdir(tmp_path)) == ["full", "increment"]


async def test_a_pipe_does_not_fill_the_disk_it_is_kept_on(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(transfer_files, "_SPOOL_RESERVE", 1 << 62)
    async with clusters() as (source, target):
        full, _ = await write_both(source, tmp_path)
        with subprocess.Popen(["cat", full], stdout=subprocess.PIPE) as cat:
            monkeypatch.setattr("sys.stdin", cat.stdout)
            with pytest.raises(Exception, match="set TMPDIR"):
                await restore(target, "-", "copy")
        assert target.names == []


async def test_a_backup_to_standard_output_is_the_same_stream(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with clusters() as (source, _):
        full, _ = await write_both(source, tmp_path)
        with (tmp_path / "out").open("wb") as file:
            monkeypatch.setattr("sys.stdout", file)
            await backup(source, "vm1@a", "-")
        assert (tmp_path / "out").read_bytes() == Path(full).read_bytes()


async def test_what_cannot_be_backed_up_is_refused(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    file = tmp_path / "file"
    async with clusters() as (source, _):
        with pytest.raises(UsageError, match="give NAME@TAG"):
            await backup(source, "vm1", str(file))
        with pytest.raises(VdiNotFoundError):
            await backup(source, "vm1@none", str(file))
        with pytest.raises(UsageError, match="not another snapshot"):
            await backup(source, "vm1@a", str(file), since="vm1@a")
        file.write_bytes(b"precious")
        with pytest.raises(UsageError, match="--force"):
            await backup(source, "vm1@a", str(file))

        class Terminal(io.StringIO):
            def isatty(self) -> bool:
                return True

        monkeypatch.setattr("sys.stdout", Terminal())
        with pytest.raises(UsageError, match="terminal"):
            await backup(source, "vm1@a", "-")
    assert file.read_bytes() == b"precious"
    assert ORIGIN == "sheepfs.origin"


@pytest.mark.parametrize("data_only", [False, True])
async def test_settings_are_restored_unless_left_out(tmp_path: Path, data_only: bool) -> None:
    # The largest attributes, with the character that JSON spends most on.
    settings = DiskSettings(0o660, 4321, 99, 777, 5000, {"notes": "\x01" * 80_000})
    file = tmp_path / "full"
    async with clusters() as (source, target):
        await source.apply("vm1.raw", settings)
        await backup(source, "vm1@a", str(file), data_only=data_only)
        await restore(target, str(file), "vm1")
        found = await target.settings(await target.find("vm1"))
    new = DiskSettings(uid=os.getuid(), gid=os.getgid())
    assert (found, file.read_bytes()[8]) == ((new, 1) if data_only else (settings, 2))


async def test_changes_at_a_second_site_go_back_as_an_increment(tmp_path: Path) -> None:
    full, back = str(tmp_path / "full"), str(tmp_path / "back")
    async with clusters() as (first, second):
        await backup(first, "vm1@b", full)
        await restore(second, full, "vm1")
        await second.write("vm1", 0, b"work at the second site")
        await second.snapshot("vm1.raw", "c", {})
        await backup(second, "vm1@c", back, since="vm1@b")
        assert (await restore(first, back, "vm1")).data == 4096
        assert await first.contents("vm1") == await second.contents("vm1")


async def test_an_origin_that_a_clone_inherited_is_not_believed(tmp_path: Path) -> None:
    full, back = str(tmp_path / "full"), str(tmp_path / "back")
    async with clusters() as (first, second):
        await backup(first, "vm1@b", full)
        await restore(second, full, "vm1")
        await second.create("clone.raw", 14 * MIB, 3)
        await second.snapshot("clone.raw", "x", (await second.find("vm1", "b")).attributes)
        await second.snapshot("clone.raw", "y", {})
        await backup(second, "clone@y", back, since="clone@x")
        with pytest.raises(UsageError, match="restore that backup first"):
            await restore(first, back, "vm1")
