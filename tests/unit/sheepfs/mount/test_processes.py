"""Whether the sender of a request still runs. /proc is a folder here."""

import os
import shutil

import pytest

from e2e.soak import slow
from sheepfs.mount.processes import Life, Processes, Program

pytestmark = slow
PROCESS, THREAD, INODE = 4700, 4711, 77
EXITING, KERNEL_THREAD, SIGKILL_PENDING = 0x4, 0x200000, 0x100


def put(proc, thread, flags=0, pending=0, started=5):
    fields = ["0"] * 50
    fields[6], fields[19], fields[28] = str(flags), str(started), str(pending)
    for directory in (proc / str(thread), proc / f"{PROCESS}/task/{thread}"):
        (directory / "fd").mkdir(parents=True, exist_ok=True)
        (directory / "stat").write_text(f"{thread} (a) b) {' '.join(fields)}\n")
        (directory / "status").write_text(f"Name:\ta\nTgid:\t{PROCESS}\n")


def remove(proc, thread):
    shutil.rmtree(proc / f"{PROCESS}/task/{thread}")
    shutil.rmtree(proc / str(thread))


@pytest.fixture
def proc(tmp_path):
    (tmp_path / "self").symlink_to(str(os.getpid()))
    (tmp_path / "1/fd").mkdir(parents=True)
    put(tmp_path, PROCESS)
    put(tmp_path, THREAD)
    return tmp_path


async def life(proc, program=None):
    return await Processes(str(proc)).life_of(program or Program(THREAD), INODE)


@pytest.mark.parametrize("state", [{"flags": EXITING}, {"pending": SIGKILL_PENDING}])
async def test_a_process_has_ended_once_all_its_threads_are_ending(proc, state):
    put(proc, PROCESS, **state)
    assert await life(proc) is Life.RUNS
    put(proc, THREAD, **state)
    assert await life(proc) is Life.ENDED


async def test_a_process_outlives_its_worker_and_is_told_from_the_next_with_its_id(proc):
    program = Program(THREAD)
    assert await life(proc, program) is Life.RUNS
    remove(proc, THREAD)
    assert await life(proc, program) is Life.RUNS
    put(proc, PROCESS, started=6)
    assert await life(proc, program) is Life.ENDED


@pytest.mark.parametrize(("mount", "expected"), [(30, Life.UNKNOWN), (25, Life.ENDED)])
async def test_a_thread_that_was_never_seen_has_ended_if_the_disk_is_closed(proc, mount, expected):
    remove(proc, THREAD)
    directory = proc / str(PROCESS)
    (directory / "fd/3").symlink_to("/file")
    (directory / "fdinfo").mkdir()
    (directory / "fdinfo/3").write_text(f"mnt_id:\t{mount}\nino:\t{INODE}\n")
    (directory / "mountinfo").write_text("25 1 / /dev - devtmpfs\n30 1 / /mnt - fuse.x\n")
    assert await life(proc) is expected


async def test_kernel_threads_hidden_processes_and_other_namespaces_are_unknown(proc):
    assert await life(proc, Program(0)) is Life.UNKNOWN
    put(proc, PROCESS, flags=KERNEL_THREAD)
    assert await life(proc) is Life.UNKNOWN
    shutil.rmtree(proc / "1")
    assert await life(proc, Program(999)) is Life.UNKNOWN
    put(proc, PROCESS)
    (proc / "self").unlink()
    (proc / "self").symlink_to(str(os.getpid() + 1))
    assert await life(proc) is Life.UNKNOWN
