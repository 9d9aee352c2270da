"""`sheepctl backup mount` with a real kernel, on a target in a directory, and without a cluster."""

import errno
import os
import re
import shutil
import signal
import socket
import struct
import subprocess
import sys
from contextlib import contextmanager, suppress
from contextvars import copy_context
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from random import Random

import pytest
import trio

import releases
from e2e.guest import EMULATOR, IS_ARM, control
from e2e.mounted_cluster import run
from e2e.soak import in_soak, slow
from fakes.waiting import DEADLINE_S
from harness.prerequisites import needs
from sheepctl.__main__ import main
from sheepctl.quickstart.processes import wait_for
from sheepfs.admin.backup.targets import pruning
from sheepfs.admin.backup.targets.directory import DirectoryStore
from sheepfs.admin.backup.targets.repository import Repository, pack_name, page_name
from sheepfs.admin.backup.targets.retention import Keep
from sheepfs.admin.backup.targets.sealing import Key
from sheepfs.metadata.vm_sets import STATE_FOLDER
from sheepfs.mount import mountpoint
from sheepfs.runtime import mountinfo
from unit.sheepfs.admin.backup.targets.in_memory import BLOCK, Blocks, back_up
from unit.sheepfs.admin.backup.targets.mounted_target import mount_command, needs_fuse

pytestmark = [slow, needs_fuse]

TESTS = Path(__file__).parents[1]
RUNBOOK = TESTS.parent / "docs/operation/runbooks/open-backup.md"
MIB, GIB = 1 << 20, 1 << 30
A, B = b"a" * BLOCK, b"b" * BLOCK
WITH_TARGETS = list(releases.RELEASES)[2:]
"""The first two releases had no targets."""
RELEASED_BACKUP = """
import pathlib, sys, trio, sheepfs
from unit.sheepfs.admin.backup.targets.in_memory import Blocks, back_up
from sheepfs.api.backups.directory import DirectoryStore
from sheepfs.api.backups.repository import Repository
from sheepfs.api.backups.sealing import Key

assert sys.argv[1] in sheepfs.__file__
repository = Repository(DirectoryStore("target"), Key(pathlib.Path("test-key").read_text()))
trio.run(repository.create)
base = trio.run(back_up, repository, Blocks(3 * 4096, {0: b"a" * 4096}))
trio.run(back_up, repository, base.image.changed({2: b"b" * 4096}), base)
"""


class Target:
    """A target, its key and a mount point, in one folder."""

    def __init__(self, folder):
        self.path, self.mount, key = folder / "target", folder / "points", folder / "test-key"
        self.mount.mkdir()
        self.path.mkdir(exist_ok=True)
        if not key.exists():
            key.write_text(Key.generate().text)
        self.repository = Repository(DirectoryStore(str(self.path)), Key(key.read_text()))
        self.words = (str(self.path), str(self.mount), "--key-file", str(key))
        self.points = {}

    def back_up(self, disk, *images, full=False):
        """Store a point of a new disk for each image."""
        self.points[disk], base = [], None
        facts = {"name": f"{disk}.raw", "vdi": 100 + len(self.points), "allocated": MIB}
        for image in images:
            base = trio.run(
                partial(back_up, self.repository, image, None if full else base, **facts)
            )
            self.points[disk].append(base.point)

    def files(self, disk):
        return sorted((self.mount / disk).iterdir())

    @contextmanager
    def lost(self):
        away = self.path.rename(self.path.with_name("away"))
        try:
            yield
        finally:
            away.rename(self.path)

    def pins(self, point_id):
        return list(self.path.glob(f"backups/reading.{point_id}.*[0-9a-f]"))


def read(path, offset=0, length=BLOCK):
    with path.open("rb") as file:
        return os.pread(file.fileno(), length, offset)


def fails_with(code):
    return pytest.raises(OSError, match=os.strerror(code))


def boot_block(offset):
    """Return a PC's program that writes one sector, and prints 0 for success or 1 for an error."""
    code = bytes.fromhex(
        "31c0 8ed8 be007d"  # Point DS:SI at the request.
        "b80043 cd13"  # Call the BIOS's extended write.
        "b030 1400 e6e9"  # Print "0" plus the carry flag on QEMU's debug console.
        "f4 ebfd"  # Halt.
    )
    request = struct.pack("<HHIQ", 16, 1, 0x7C00, offset // 512)
    return struct.pack("<256s254sH", code, request, 0xAA55).ljust(BLOCK, b"\0")


def old_target(folder):
    """Return a copy of the oldest target. Its disk has two points."""
    stored = TESTS / "unit/sheepfs/admin/backup/targets/format_1"
    shutil.copytree(stored, folder, dirs_exist_ok=True)
    return Target(folder)


@pytest.fixture(scope="module")
def images():
    random = Random(0)
    first = Blocks(6 * MIB + 700).changed({n: random.randbytes(BLOCK) for n in range(300, 1537)})
    return first, first.changed({0: A, 400: bytes(BLOCK), 1323: B})


@pytest.fixture(scope="module")
def target(tmp_path_factory, images):
    """One mount for most tests, each of which has its own disk."""
    target = Target(tmp_path_factory.mktemp("mounted-target"))
    trio.run(target.repository.create)
    target.back_up("images/100/vm 1", *images)
    target.back_up("huge", Blocks(1 << 44, {(1 << 32) - 1: A}))
    target.back_up("many", *[Blocks(0)] * 40)
    target.back_up("pruned", Blocks(MIB, {0: A}), Blocks(MIB, {0: B}), full=True)
    target.back_up("guest", Blocks(2 * GIB, {0: boot_block(GIB), GIB // BLOCK: B}))
    for disk in ("altered", "short", "missing", "index", "lost"):
        first = Blocks(2 * GIB, {0: A})
        target.back_up(disk, first, first.changed({GIB // BLOCK: B}))
    with mount_command(*target.words):
        yield target


def test_each_point_is_a_private_read_only_file_with_its_bytes(target, images):
    disk = "images/100/vm 1"
    for path, point, image in zip(target.files(disk), target.points[disk], images, strict=True):
        assert path.name == f"{point.id}@t.raw"
        assert path.read_bytes() == trio.run(image.read, 0, image.size)
        assert path.samefile(target.mount / f"{point.id}.raw")
        assert (path.stat().st_mode & 0o777, path.stat().st_mtime) == (0o400, point.created)
    for change in (path.unlink, lambda: path.open("r+b"), (target.mount / "new").mkdir):
        with fails_with(errno.EROFS):
            change()
    assert str(target.mount) not in mountpoint.connections()


def test_holes_are_zeros_and_take_no_space(target):
    (path,) = target.files("huge")
    assert (path.stat().st_size, path.stat().st_blocks * 512) == (1 << 44, MIB)
    assert read(path, 1 << 43, MIB) == bytes(MIB)
    assert read(path, (1 << 44) - 2 * BLOCK, MIB) == bytes(BLOCK) + A


def test_a_program_can_skip_the_holes(target):
    (path,) = target.files("huge")
    last = (1 << 44) - BLOCK
    with path.open("rb") as file:
        seek = partial(os.lseek, file.fileno())
        assert (seek(0, os.SEEK_HOLE), seek(0, os.SEEK_DATA)) == (0, last)
        assert (seek(MIB, os.SEEK_HOLE), seek(MIB, os.SEEK_DATA)) == (MIB, last)
        assert seek(last, os.SEEK_HOLE) == 1 << 44
        for outside in (-1, 1 << 44):
            with fails_with(errno.ENXIO):
                seek(outside, os.SEEK_DATA)
    with target.files("guest")[0].open("rb") as file:
        for after_the_data in (GIB + BLOCK, GIB + MIB):
            with fails_with(errno.ENXIO):
                os.lseek(file.fileno(), after_the_data, os.SEEK_DATA)
        assert os.lseek(file.fileno(), BLOCK, os.SEEK_DATA) == GIB


def test_a_long_listing_has_every_point_that_is_left(target):
    gone, *left = target.points["many"]
    for path in target.path.glob(f"backups/{gone.id}.*"):
        path.unlink()
    assert [path.name for path in target.files("many")] == [f"{each.id}@t.raw" for each in left]


def test_an_open_point_is_not_pruned_and_a_forgotten_one_is_an_error(target):
    path, point = target.files("pruned")[0], target.points["pruned"][0]
    prune = partial(pruning.prune, target.repository, Keep(last=1), names=["pruned.raw"])
    with path.open("rb") as file:
        wait_for(lambda: target.pins(point.id), DEADLINE_S, "the pin")
        assert not trio.run(partial(prune, dry_run=True)).forgotten
        trio.run(pruning.forget, target.repository, [point.id])
        with fails_with(errno.ENOENT):
            read(path)
        trio.run(prune)
        with fails_with(errno.EIO):
            file.read()
    wait_for(lambda: not target.pins(point.id), DEADLINE_S, "the end of the pin")


@pytest.mark.parametrize("damage", ["altered", "short", "missing", "index"])
def test_damage_is_an_error_and_the_rest_is_read(target, damage):
    name_of = page_name if damage == "index" else pack_name
    stored = target.path / name_of(target.points[damage][0].id, 0)
    data = stored.read_bytes()
    stored.write_bytes(data[:-1] if damage == "short" else data[:-1] + bytes([data[-1] ^ 1]))
    if damage == "missing":
        stored.unlink()
    with fails_with(errno.EIO):
        read(target.files(damage)[1])
    assert read(target.files(damage)[1], GIB) == B
    stored.write_bytes(data)


def test_a_lost_target_is_an_error_until_it_is_back(target):
    def reads():
        with suppress(OSError):
            return os.pread(file.fileno(), BLOCK, 0) == A

    with target.files("lost")[0].open("rb") as file:
        with target.lost(), fails_with(errno.EIO):
            file.read(BLOCK)
        wait_for(reads, DEADLINE_S, "a good read")


@in_soak
@needs(EMULATOR, "qemu-img")
@pytest.mark.skipif(IS_ARM, reason="not applicable: its guest is a PC")
def test_with_the_runbooks_options_a_lost_target_pauses_a_guest_that_writes(target, tmp_path):
    def state():
        with suppress(OSError):
            return control(monitor, "query-status")["status"]

    def resume():
        control(monitor, "cont")
        return said.read_text()

    overlay, monitor, said = tmp_path / "overlay", tmp_path / "qmp", tmp_path / "said"
    (point,) = target.files("guest")
    read(point)  # The guest then boots from the cache, and first needs the target for its write.
    run("qemu-img", "create", "-f", "qcow2", "-F", "raw", "-b", point, overlay)
    policy = re.search(r"<driver .* error_policy='(\w+)'", RUNBOOK.read_text())[1]
    argv = [
        *(EMULATOR, "-S", "-nodefaults", "-display", "none", "-m", "16"),
        *("-debugcon", f"file:{said}", "-qmp", f"unix:{monitor},server=on,wait=off"),
        *("-drive", f"file={overlay},format=qcow2,if=virtio,werror={policy}"),
    ]
    with subprocess.Popen(argv) as qemu:
        try:
            wait_for(state, DEADLINE_S, "QEMU")
            with target.lost():
                resume()
                wait_for(lambda: said.read_text() or state() == "io-error", DEADLINE_S, "a pause")
                assert not said.read_text()
            wait_for(resume, DEADLINE_S, "the write")
            assert said.read_text() == "0"
        finally:
            qemu.kill()


def test_bad_input_is_refused(target, tmp_path, capsys, monkeypatch):
    monkeypatch.setattr("sheepctl.commands.backup.tune_malloc", lambda: None)
    location, _, *key = target.words
    (tmp_path / "file").touch()
    for words, message in (
        ([tmp_path], "is not empty"),
        ([tmp_path / "file"], "is not a directory"),
        ([tmp_path / "none"], "does not exist"),
        ([target.mount], "already has a mount"),
        ([target.path / "data"], "is in the target"),
        ([tmp_path, "--cache=1M"], "32 MiB is the least"),
        ([tmp_path, "--owner=no such user"], "--owner"),
    ):
        assert copy_context().run(main, ["backup", "mount", location, *map(str, words), *key]) == 2
        assert message in capsys.readouterr().err


@pytest.mark.parametrize(
    ("line", "code", "message"),
    [
        ("list ./target", 0, "POINT"),
        ("verify ./target", 0, "2 of 2 points are intact"),
        ("prune ./target --dry-run", 0, "Nothing to forget"),
        ("forget ./target 00000002-8f5a124f", 0, "Forgot"),
        ("restore ./target 00000002-8f5a124f --file out.raw", 0, "Restored"),
        ("mount ./target .", 2, "is not empty"),
        ("restore ./target --all", 2, "holds no identity"),
        ("run ./target --all", 2, "holds no identity"),
    ],
)
def test_only_what_uses_the_cluster_needs_a_certificate(
    tmp_path, capsys, monkeypatch, line, code, message
):
    monkeypatch.setattr("sheepctl.commands.backup.tune_malloc", lambda: None)
    monkeypatch.setenv("SHEEPFS_IDENTITY", "lost")
    monkeypatch.chdir(tmp_path)
    old_target(tmp_path)
    assert copy_context().run(main, ["backup", *line.split(), "--key-file=test-key"]) == code
    assert message in "".join(capsys.readouterr())


def test_as_of_leaves_out_later_points_and_explains_a_time_before_all(tmp_path, capsys):
    target = old_target(tmp_path)
    for path in target.path.rglob("*"):
        year = 2022 if path.name.startswith("00000002-") else 2020
        os.utime(path, (datetime(year, 6, 1, tzinfo=UTC).timestamp(),) * 2)
    with mount_command(*target.words, "--as-of=2021-01-01"):
        (first,) = target.mount.glob("*/*.raw")
        assert read(first, 0, 2 * BLOCK) == A + A
    location, _, *key = target.words
    assert copy_context().run(main, ["backup", "list", location, *key, "--as-of=2019-01-01"]) == 2
    assert "has nothing as old as 2019-01-01" in capsys.readouterr().err


def test_ctrl_c_unmounts_and_unpins_an_open_file_of_the_oldest_format(tmp_path, capfd):
    target = old_target(tmp_path)
    with mount_command(*target.words) as command:
        first, second = sorted(target.mount.glob("*/*.raw"))
        assert read(first, 0, 3 * BLOCK) == A + A + bytes(BLOCK)
        file = os.open(second, os.O_RDONLY)
        assert os.read(file, 3 * BLOCK) == A + bytes(BLOCK) + B
        command.send_signal(signal.SIGINT)
        assert command.wait(DEADLINE_S) == 0
        with fails_with(errno.ENOTCONN):
            os.pread(file, BLOCK, GIB)
        os.close(file)
    assert not mountinfo.at(target.mount)
    assert not target.pins("*")
    assert not capfd.readouterr().err


@pytest.mark.parametrize(
    ("stop", "end"),
    [(signal.SIGTERM, "close"), pytest.param(signal.SIGHUP, "Ctrl-C", marks=in_soak)],
)
def test_a_stop_waits_for_open_files_and_asks_systemd_for_time(tmp_path, monkeypatch, stop, end):
    target = old_target(tmp_path)
    monkeypatch.setenv("NOTIFY_SOCKET", f"@points-{os.getpid()}")
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as systemd:
        systemd.bind(f"\0points-{os.getpid()}")
        systemd.settimeout(DEADLINE_S)
        with mount_command(*target.words, enter=("env", "--default-signal")) as command:
            assert systemd.recv(100) == b"READY=1"
            first, second = sorted(target.mount.glob("*/*.raw"))
            with first.open("rb") as file:
                for _ in range(2):
                    command.send_signal(stop)
                    assert systemd.recv(100).startswith(b"EXTEND_TIMEOUT_USEC=")
                systemd.close()  # Or further messages would fill it, and block the command.
                assert file.read(BLOCK) == read(second) == A
                if end == "Ctrl-C":
                    command.send_signal(signal.SIGINT)
                else:
                    file.close()
                assert command.wait(DEADLINE_S) == 0
    assert not mountinfo.at(target.mount)
    assert not target.pins("*")


@pytest.mark.skipif(os.geteuid() != 0, reason="needs root to give files to another user")
def test_the_owner_reads_disks_but_no_state_disk_and_others_read_nothing(tmp_path):
    def can_read(user, name):
        # From inside the mount, because the test's own folder is closed to other users.
        done = subprocess.run(["cat", name], cwd=target.mount, user=user, capture_output=True)
        assert done.stdout == A or b"Permission denied" in done.stderr
        return done.stdout == A

    target, owner, other = Target(tmp_path), 1234, 1235
    readers = {"db": {0, owner}, f"{STATE_FOLDER}/db": {0}}
    trio.run(target.repository.create)
    for disk in readers:
        target.back_up(disk, Blocks(BLOCK, {0: A}))
    with mount_command(*target.words, f"--owner={owner}"):
        for disk, (point,) in target.points.items():
            for name in (f"{disk}/{point.id}@t.raw", f"{point.id}.raw"):
                assert {user for user in (0, owner, other) if can_read(user, name)} == readers[disk]


@in_soak
def test_a_read_that_keeps_failing_is_noted_once(tmp_path, capfd):
    target = old_target(tmp_path)
    with mount_command(*target.words):
        path = next(target.mount.glob("*/*.raw"))
        with path.open("rb") as file, target.lost():
            for _ in range(3):
                with fails_with(errno.EIO):
                    file.read(BLOCK)
    assert capfd.readouterr().err.count(f"cannot read {path.name}") == 1


@in_soak
def test_it_mounts_again_after_a_kill_and_ends_with_umount(tmp_path):
    target = old_target(tmp_path)
    with mount_command(*target.words) as command:
        command.kill()
    with mount_command(*target.words) as command:
        assert read(next(target.mount.glob("*/*.raw"))) == A
        run("fusermount3", "-u", target.mount)
        assert command.wait(DEADLINE_S) == 0
    assert not mountinfo.at(target.mount)


def test_what_each_release_has_written_is_read(tmp_path, soak):
    target = Target(tmp_path)
    writers = WITH_TARGETS if soak else [WITH_TARGETS[0], releases.LATEST]
    for release in writers:
        code = releases.unpack(release, tmp_path / release)["PYTHONPATH"]
        environment = os.environ | {"PYTHONPATH": f"{code}:{TESTS}"}
        argv = [sys.executable, "-c", RELEASED_BACKUP, code]
        subprocess.run(argv, cwd=tmp_path, env=environment, check=True)
        trio.run(target.repository.check)
    with mount_command(*target.words):
        contents = [path.read_bytes() for path in target.files("vm")]
    assert contents == [A + bytes(2 * BLOCK), A + bytes(BLOCK) + B] * len(writers)
