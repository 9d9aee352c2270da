"""Only a QEMU that is known to repeat a request is taken for one. /proc is a folder here."""

import os

import pytest

from sheepfs.mount import qemu_callers
from sheepfs.mount.qemu_callers import QemuCallers

THREAD, FH, INODE = 4711, 9, 77
DIRECT = os.O_RDWR | os.O_DIRECT


def start(root, name="kvm", comm="iou-wrk-4700", version="10.0.2", files=((INODE, DIRECT),)):
    """Let a thread run a program, and return the callers that see it."""
    directory, executable = root / str(THREAD), root / name
    for folder in ("fd", "fdinfo"):
        (directory / folder).mkdir(parents=True)
    executable.write_text(f"{'.' * 100}QEMU emulator version {version} (pve-qemu-kvm)")
    (directory / "exe").symlink_to(executable)
    (directory / "comm").write_text(f"{comm}\n")
    (directory / "mountinfo").write_text(
        "25 1 0:5 / /dev rw - devtmpfs udev rw\n30 1 0:47 / /mnt/vdis rw - fuse.glusterfs x rw\n"
    )
    (directory / "fd/98").symlink_to("/dev/null")
    (directory / "fdinfo/98").write_text(f"flags:\t02\nmnt_id:\t25\nino:\t{INODE}\n")
    (directory / "fd/99").symlink_to("anon_inode:[io_uring]")
    (directory / "fdinfo/99").mkdir()  # Reading it would fail.
    for number, (inode, flags) in enumerate(files):
        (directory / f"fd/{number}").symlink_to("/mnt/vdis/vm.raw")
        text = f"pos:\t0\nflags:\t0{flags:o}\nmnt_id:\t30\nino:\t{inode}\n"
        (directory / f"fdinfo/{number}").write_text(text)
    return QemuCallers(str(root))


@pytest.mark.parametrize(
    ("program", "repeats_flush", "repeats_discard"),
    [
        ({}, True, True),
        ({"name": "qemu-system-aarch64 (deleted)", "version": "7.2.22"}, True, True),
        ({"files": ((5, os.O_RDWR), (INODE, DIRECT))}, True, True),
        ({"comm": "worker"}, False, True),
        ({"name": "fio"}, False, False),
        ({"version": "%s"}, False, False),
        ({"version": "99.0.0"}, False, False),
        ({"files": ((INODE, os.O_RDWR),)}, False, False),
        ({"files": ((INODE + 1, DIRECT),)}, False, False),
    ],
)
async def test_who_repeats(tmp_path, monkeypatch, program, repeats_flush, repeats_discard):
    monkeypatch.setattr(qemu_callers, "_CHUNK_BYTES", 110)  # It ends within the version's text.
    callers = start(tmp_path, **program)
    assert await callers.repeats(THREAD, FH, INODE, is_flush=True) == repeats_flush
    assert await callers.repeats(THREAD, FH, INODE, is_flush=False) == repeats_discard


async def test_a_thread_that_is_unseen_or_only_has_a_former_ones_id_does_not_repeat(tmp_path):
    callers = start(tmp_path)
    assert await callers.repeats(THREAD, FH, INODE, is_flush=True)
    assert not await callers.repeats(0, FH, INODE, is_flush=True)
    (tmp_path / f"{THREAD}/exe").unlink()
    (tmp_path / f"{THREAD}/exe").symlink_to("/usr/bin/postgres")
    assert not await callers.repeats(THREAD, FH, INODE, is_flush=True)


@pytest.mark.parametrize(("state", "is_blocked"), [("D", True), ("S", False), (None, True)])
def test_whether_the_submitting_thread_is_blocked(tmp_path, state, is_blocked):
    callers = start(tmp_path)
    if state:
        (task := tmp_path / f"{THREAD}/task/4700").mkdir(parents=True)
        (task / "stat").write_text(f"4700 (IO a) D b) {state} 1 4700")
    assert callers.is_submitter_blocked(THREAD) == is_blocked
