"""On a kernel that cannot resend requests, programs notice the end of a process just as little.

tests/e2e/test_debian_kernel.py runs some of these tests on such a kernel.
"""

from __future__ import annotations

import signal
import subprocess
import time

import pytest

from e2e.soak import gate_cases, slow
from fakes.mount_process import TIMEOUT_S, MountProcess

pytestmark = slow


def start(mount: MountProcess, *options: str, **variables: str) -> None:
    mount.start(*options, MEMORY_STATE=str(mount.state_file), MEMORY_NO_RESEND="1", **variables)


def start_after_death(mount: MountProcess, **variables: str) -> None:
    assert mount.process is not None
    assert mount.process.wait(TIMEOUT_S) == -signal.SIGKILL
    start(mount, **variables)


def replace(mount: MountProcess) -> None:
    former = mount.process
    start(mount, "--replace")
    assert former is not None
    assert former.wait(TIMEOUT_S) == 0


def output(program: subprocess.Popen[str]) -> str:
    said = program.communicate(timeout=TIMEOUT_S)[0]
    assert program.returncode == 0
    return said.strip()


def test_a_write_that_was_just_read_is_carried_out_by_the_next_process(
    unmounted: MountProcess,
) -> None:
    start(unmounted, MEMORY_VDIS="a.raw", MEMORY_DIE_AFTER="read WRITE")
    program = unmounted.spawn("""
fd, data = os.open("a.raw", os.O_RDWR), os.urandom(1 << 19)
print(os.pwrite(fd, data, 0), os.pread(fd, len(data), 0) == data)
""")
    start_after_death(unmounted)
    assert output(program) == f"{1 << 19} True"


def test_a_write_that_was_just_answered_never_covers_newer_data(unmounted: MountProcess) -> None:
    """It is still in the journal, and a version that does not look there serves in between."""
    start(unmounted, MEMORY_VDIS="a.raw", MEMORY_DIE_AFTER="reply WRITE")
    program = unmounted.spawn("""
fd = os.open("a.raw", os.O_RDWR)
os.pwrite(fd, b"old", 0)
os.pwrite(fd, b"new", 0)
print("written")
input()
print(os.pread(fd, 3, 0))
""")
    start_after_death(unmounted, MEMORY_KEEP_NOTHING="1")
    assert program.stdout is not None
    assert program.stdout.readline() == "written\n"
    replace(unmounted)
    assert program.communicate("\n", timeout=TIMEOUT_S)[0] == "b'new'\n"
    assert unmounted.journal.count("write a.raw 0 3") == 2


@gate_cases("write a.raw 0 4", "rename c.raw")
@pytest.mark.parametrize(
    "what", ["create a.raw", "write a.raw 0 4", "delete b.raw", "rename c.raw"]
)
def test_what_was_done_and_not_answered_counts_once(unmounted: MountProcess, what: str) -> None:
    start(unmounted, MEMORY_VDIS="b.raw,c.raw", MEMORY_KILL=what)
    program = unmounted.spawn("""
fd = os.open("a.raw", os.O_RDWR | os.O_CREAT | os.O_EXCL | os.O_APPEND)
os.write(fd, b"once")
os.unlink("b.raw")
os.rename("c.raw", "d.raw")
print(os.pread(fd, 100, 0), sorted(os.listdir()))
""")
    start_after_death(unmounted)
    assert output(program) == "b'once' ['a.raw', 'd.raw']"


def test_a_program_waits_for_its_lock_through_several_processes(unmounted: MountProcess) -> None:
    start(unmounted, MEMORY_VDIS="a.raw", MEMORY_DIE_AFTER="read SETLKW")
    holder = unmounted.spawn("""
fcntl.lockf(os.open("a.raw", os.O_RDWR), fcntl.LOCK_EX | fcntl.LOCK_NB)
print("locked")
sys.stdin.read()
""")
    assert holder.stdout is not None
    assert holder.stdout.readline() == "locked\n"
    waiter = unmounted.spawn(
        'fcntl.lockf(os.open("a.raw", os.O_RDWR), fcntl.LOCK_EX); print("mine")'
    )
    start_after_death(unmounted)
    replace(unmounted)
    assert waiter.poll() is None
    output(holder)
    assert output(waiter) == "mine"


def test_a_signal_that_the_dead_process_was_told_of_still_ends_a_program(
    unmounted: MountProcess,
) -> None:
    start(unmounted, MEMORY_VDIS="endless.raw", MEMORY_DIE_AFTER="read INTERRUPT")
    program = unmounted.spawn('os.ftruncate(os.open("endless.raw", os.O_RDWR), 5)')
    deadline = time.monotonic() + TIMEOUT_S
    while "attach endless.raw" not in unmounted.journal:
        assert time.monotonic() < deadline
        time.sleep(0.01)
    program.terminate()
    start_after_death(unmounted, MEMORY_PATIENCE="0.1")
    assert program.wait(TIMEOUT_S) == -signal.SIGTERM
