"""A mount's process ends, and the next one goes on: programs notice nothing."""

from __future__ import annotations

import os
import pwd
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Callable
from contextlib import ExitStack, suppress
from pathlib import Path

import pytest

from e2e.soak import gate_cases, slow
from fakes.mount_process import PROGRAM, TIMEOUT_S, MountProcess, environment, mounted
from sheepctl.quickstart.processes import wait_for
from sheepfs.mount import keeper
from sheepfs.mount.mountpoint import connection_at

pytestmark = slow

WRITER = """
fd = os.open("a.raw", os.O_RDWR | os.O_CREAT)
fcntl.lockf(fd, fcntl.LOCK_EX | fcntl.LOCK_NB, 1, 100)
number = 0
for line in sys.stdin:
    end = time.monotonic() + float(line)
    while time.monotonic() < end:
        number += 1
        data = b"%08d" % number
        os.pwrite(fd, data, number * 8)
        assert os.pread(fd, 8, number * 8) == data
        assert os.fstat(fd).st_size == number * 8 + 8
    print(number)
"""


@pytest.fixture
def mount(unmounted: MountProcess) -> MountProcess:
    """A mount whose cluster outlives its process."""
    unmounted.start(MEMORY_STATE=str(unmounted.state_file))
    return unmounted


def go_on(mount: MountProcess, *options: str) -> None:
    mount.start(*options, MEMORY_STATE=str(mount.state_file))


def replace(mount: MountProcess) -> None:
    former = mount.process
    go_on(mount, "--replace")
    assert former is not None
    assert former.wait(TIMEOUT_S) == 0


def kill(mount: MountProcess) -> None:
    assert mount.stop(signal.SIGKILL) == -signal.SIGKILL
    go_on(mount)


def ask(writer: subprocess.Popen[str], seconds: float) -> int:
    assert writer.stdin is not None
    assert writer.stdout is not None
    print(seconds, file=writer.stdin, flush=True)
    return int(writer.stdout.readline())


@pytest.mark.parametrize("end", [replace, kill])
def test_open_files_and_locks_outlive_the_process(
    mount: MountProcess, end: Callable[[MountProcess], None]
) -> None:
    writer = mount.spawn(WRITER)
    before = ask(writer, 0.1)
    for _ in range(2):
        assert writer.stdin is not None
        print(0.5, file=writer.stdin, flush=True)
        end(mount)
        assert writer.stdout is not None
        now = int(writer.stdout.readline())
        assert now > before
        before = now
    mount.fails(
        "Resource temporarily unavailable",
        sys.executable,
        "-c",
        "import fcntl; fcntl.lockf(open('a.raw', 'r+b'), fcntl.LOCK_EX | fcntl.LOCK_NB, 1, 100)",
    )
    mount.ok("rm", "a.raw")
    end(mount)
    assert ask(writer, 0.1) > before
    writer.communicate(timeout=TIMEOUT_S)
    assert mount.ok("ls") == ""
    assert mount.stop() == 0
    assert not mounted(mount.path)


def test_a_process_that_cannot_flush_leaves_the_mount_all_the_same(
    unmounted: MountProcess,
) -> None:
    unmounted.start(MEMORY_STATE=str(unmounted.state_file), MEMORY_STUCK="1")
    writer = unmounted.spawn(WRITER)
    before = ask(writer, 0.1)
    assert unmounted.stop(signal.SIGUSR1) == 0
    assert "flushing takes too long" in unmounted.log
    go_on(unmounted)
    assert ask(writer, 0.1) > before
    writer.communicate(timeout=TIMEOUT_S)
    unmounted.ok("rm", "a.raw")


def begin_restart(mount):
    """The first steps of systemd's restart: SIGUSR1, and SIGTERM after a timeout."""
    mount.process.send_signal(signal.SIGUSR1)
    wait_for(lambda: "goes on serving" in mount.log, TIMEOUT_S, "the mount to postpone")
    mount.process.terminate()
    wait_for(lambda: "stays mounted" in mount.log, TIMEOUT_S, "the mount to stay")


def test_under_its_unit_even_an_unused_mount_waits_for_a_successor(unmounted):
    unmounted.start(SHEEPFS_UNIT="sheepfs-mount@mnt.service")
    begin_restart(unmounted)
    unmounted.ok("touch", "a.raw")
    assert unmounted.stop() == 0
    assert not mounted(unmounted.path)


def test_a_trial_mounts_elsewhere_and_leaves_the_running_mount_alone(mount, tmp_path):
    (directory := tmp_path / "trial").mkdir()
    with socket.create_server(("127.0.0.1", 0)) as taken:
        options = ["-f", "--replace", "--metrics", f"127.0.0.1:{taken.getsockname()[1]}"]
        done = subprocess.run(
            [sys.executable, PROGRAM, *options, mount.path],
            env=environment(SHEEPFS_TRIAL=str(directory)),
            capture_output=True,
            text=True,
            timeout=TIMEOUT_S,
        )
    assert (done.returncode, f"is mounted at {directory}" in done.stderr) == (0, True), done.stderr
    assert not mounted(directory)
    assert mount.process.poll() is None


def test_under_its_unit_it_serves_until_a_successor_has_started(unmounted):
    mount, variables = unmounted, {"MEMORY_STATE": str(unmounted.state_file)}
    mount.start("-o", "sigterm=unmount", SHEEPFS_UNIT="sheepfs-mount@mnt.service", **variables)
    former, writer = mount.process, mount.spawn(WRITER)
    ask(writer, 0.01)
    begin_restart(mount)
    before = ask(writer, 0.01)
    with socket.create_server(("127.0.0.1", 0)) as taken:
        go_on(mount, "--replace", "--metrics", f"127.0.0.1:{taken.getsockname()[1]}")
    assert former.wait(TIMEOUT_S) == 0
    assert "goes on without metrics" in mount.log
    wait_for(lambda: "metrics are served" in mount.log, TIMEOUT_S, "the port to be taken later")
    assert ask(writer, 0.1) > before
    writer.communicate(timeout=TIMEOUT_S)


def kill_keeper(mount: MountProcess, number: str) -> None:
    assert mount.process is not None
    wanted = {keeper.__file__, number, str(mount.process.pid)}
    for process in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):
            if wanted <= set((process / "cmdline").read_text().split("\0")):
                os.kill(int(process.name), signal.SIGKILL)
                return
    pytest.fail("there is no keeper")


@pytest.mark.parametrize("is_orderly", [True, False])
def test_open_files_outlive_the_process_though_the_keeper_was_killed_before(
    mount: MountProcess, is_orderly: bool
) -> None:
    writer, number = mount.spawn(WRITER), connection_at(str(mount.path))
    before = ask(writer, 0.1)
    assert number is not None
    kill_keeper(mount, number)
    if not is_orderly:
        # Another one has come.
        deadline = time.monotonic() + TIMEOUT_S
        while not keeper.tell_again(number, ()):
            assert time.monotonic() < deadline
            time.sleep(0.1)
    mount.stop(signal.SIGUSR1 if is_orderly else signal.SIGKILL)
    go_on(mount)
    assert ask(writer, 0.1) > before
    writer.communicate(timeout=TIMEOUT_S)
    mount.ok("rm", "a.raw")


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can be somebody else")
def test_another_user_of_the_host_gets_nothing_of_a_mount_and_does_not_end_it(
    unmounted: MountProcess, monkeypatch: pytest.MonkeyPatch
) -> None:
    """He has taken the usual address of each keeper to come."""
    nobody = pwd.getpwnam("nobody").pw_uid
    with ExitStack() as stack:
        os.seteuid(nobody)
        stack.callback(os.seteuid, 0)
        for number in range(1000):
            taken = stack.enter_context(socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET))
            with suppress(OSError):  # Another test's mount is there.
                taken.bind(f"\0sheepfs-keeper/0:{number}")
                taken.listen(0)
        os.seteuid(0)
        go_on(unmounted)
        writer = unmounted.spawn(WRITER)
        before = ask(writer, 0.1)
        connection = connection_at(str(unmounted.path))
        assert connection is not None
        os.seteuid(nobody)
        monkeypatch.setattr(keeper, "_is_trusted", lambda sock: True)
        assert keeper.ask(connection) is None
        keeper.end(connection)
        os.seteuid(0)
        monkeypatch.undo()
        kill(unmounted)
        assert ask(writer, 0.1) > before
        writer.communicate(timeout=TIMEOUT_S)
        unmounted.ok("rm", "a.raw")


def test_who_ends_while_nobody_serves_the_mount_leaves_nothing_open(
    mount: MountProcess,
) -> None:
    writer, other = mount.spawn(WRITER), mount.spawn("input(); print(os.listdir())")
    ask(writer, 0.1)
    assert mount.stop(signal.SIGKILL) == -signal.SIGKILL
    assert writer.stdin is not None
    print(0.1, file=writer.stdin, flush=True)
    writer.kill()
    assert other.stdin is not None
    print(file=other.stdin, flush=True)
    go_on(mount)
    assert other.communicate(timeout=TIMEOUT_S)[0] == "['a.raw']\n"
    writer.communicate(timeout=TIMEOUT_S)
    mount.ok("rm", "a.raw")


@gate_cases("create a.raw", "rename c.raw")
@pytest.mark.parametrize("what", ["create a.raw", "delete b.raw", "rename c.raw"])
def test_what_was_done_and_not_told_is_no_error_when_it_is_asked_again(
    unmounted: MountProcess, what: str
) -> None:
    unmounted.start(
        MEMORY_STATE=str(unmounted.state_file), MEMORY_VDIS="b.raw,c.raw", MEMORY_KILL=what
    )
    program = unmounted.spawn("""
os.close(os.open("a.raw", os.O_RDWR | os.O_CREAT | os.O_EXCL))
os.unlink("b.raw")
os.rename("c.raw", "d.raw")
print(sorted(os.listdir()))
""")
    assert unmounted.process is not None
    assert unmounted.process.wait(TIMEOUT_S) == -signal.SIGKILL
    go_on(unmounted)
    assert program.communicate(timeout=TIMEOUT_S)[0] == "['a.raw', 'd.raw']\n"
    unmounted.ok("rm", "a.raw")


def test_the_next_mount_gets_the_number_of_one_that_has_ended_but_not_its_keeper(
    mount: MountProcess, tmp_path: Path
) -> None:
    number = connection_at(str(mount.path))
    assert number is not None
    assert mount.process is not None
    mount.process.send_signal(signal.SIGSTOP)
    subprocess.run(["umount", "-fl", mount.path], timeout=TIMEOUT_S, check=True)
    (tmp_path / "other").mkdir()
    other = MountProcess(tmp_path / "other")
    try:
        go_on(other)
        if connection_at(str(other.path)) != number:
            pytest.skip("not applicable: another program has mounted something meanwhile")
        kept = keeper.ask(number)
        assert kept is not None
        assert other.process is not None
        assert keeper.server(kept.journal) == other.process.pid
    finally:
        other.clean_up()
        mount.process.send_signal(signal.SIGCONT)


def test_one_that_waits_for_the_cluster_gives_up_when_the_mount_ends(mount: MountProcess) -> None:
    """It has the device: programs would hang, and then it would serve what is mounted nowhere."""
    writer = mount.spawn(WRITER)
    ask(writer, 0.01)
    options = ("-f", "--replace", "--wait", "600", "--cluster", "unreachable")
    command = [sys.executable, PROGRAM, *options, str(mount.path)]
    with subprocess.Popen(command, env=environment(), stderr=subprocess.PIPE, text=True) as waiting:
        try:
            assert waiting.stderr is not None
            assert any("waiting for the cluster" in line for line in waiting.stderr)
            assert mount.stop(signal.SIGQUIT) == 0
            assert "was unmounted" in waiting.communicate(timeout=TIMEOUT_S)[1]
        finally:
            waiting.kill()
    assert waiting.returncode == 1
