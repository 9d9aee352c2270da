"""A mount's process cannot end, because a thread waits for a hung drive. Its successor goes on."""

import os
import signal
import subprocess
import sys
from contextlib import contextmanager
from pathlib import Path

import pytest

from e2e import power
from e2e.soak import in_soak, slow
from e2e.volatile_device import VolatileDevice
from fakes.mount_process import PROGRAM, TIMEOUT_S, environment
from sheepctl.quickstart.processes import process_start, wait_for
from sheepfs.mount import keeper
from sheepfs.runtime.journal import create_file

APPENDER = """
fd = os.open("a.raw", os.O_RDWR | os.O_CREAT | os.O_APPEND)
for line in sys.stdin:
    os.write(fd, b"x")
    print(os.fstat(fd).st_size)
"""
SERVER = """
import mmap, os, sys
from sheepfs.mount import keeper
from sheepfs.runtime import syscalls
read = lambda *arguments: syscalls.preadv(*arguments, 0)
keeper.become_server(int(sys.argv[1]), wait=True)
print("serves", flush=True)
drive = os.open(input(), os.O_RDWR | os.O_DIRECT | os.O_SYNC)
{}(drive, [mmap.mmap(-1, 4096)], 0)
"""


@pytest.fixture
def drive(tmp_path):
    """A block device that hangs."""
    if reason := power.missing("ext4"):
        pytest.skip(reason)
    image = tmp_path / "drive.img"
    image.write_bytes(bytes(1 << 20))
    device = VolatileDevice(image)
    device.hang()
    yield device
    device.resume()
    subprocess.run(["losetup", "--detach", device.path], check=True)
    device.cut()


@pytest.fixture
def journal():
    yield (file := create_file())
    os.close(file)


def wait_until_at_drive(process):
    def is_at_drive():
        return any(") D " in s.read_text() for s in Path(f"/proc/{process}/task").glob("*/stat"))

    wait_for(is_at_drive, TIMEOUT_S, "a thread to wait for the drive")


def append(appender):
    print(file=appender.stdin, flush=True)
    return int(appender.stdout.readline())


def start(mount, drive, *options, **variables):
    mount.start(*options, MEMORY_STATE=str(mount.state_file), MEMORY_DRIVE=drive.path, **variables)
    wait_until_at_drive(mount.process.pid)
    return mount.process


@slow
def test_successors_of_killed_and_of_replaced_processes_go_on(unmounted, drive):
    killed, appender = start(unmounted, drive), unmounted.spawn(APPENDER)
    assert append(appender) == 1
    killed.kill()
    replaced = start(unmounted, drive, "--replace")
    assert append(appender) == 2
    unmounted.start("--replace", MEMORY_STATE=str(unmounted.state_file))
    assert append(appender) == 3
    assert (killed.poll(), replaced.poll()) == (None, None)
    drive.resume()
    assert (killed.wait(TIMEOUT_S), replaced.wait(TIMEOUT_S)) == (-signal.SIGKILL, 0)
    assert append(appender) == 4


@in_soak
def test_the_keeper_starts_the_successor_of_a_daemon(unmounted, drive, tmp_path):
    pid_file = tmp_path / "pid"
    variables = environment(
        MEMORY_STATE=str(unmounted.state_file), MEMORY_DRIVE=drive.path, MEMORY_PID=str(pid_file)
    )
    command = [sys.executable, PROGRAM, "--log-file", unmounted.log_file, unmounted.path]
    subprocess.run(command, env=variables, check=True, timeout=TIMEOUT_S)
    appender, killed = unmounted.spawn(APPENDER), int(pid_file.read_text())
    assert append(appender) == 1
    wait_until_at_drive(killed)
    os.kill(killed, signal.SIGKILL)
    assert append(appender) == 2
    assert process_start(killed) is None
    assert Path(f"/proc/{killed}").exists()


@in_soak
def test_the_keeper_has_systemd_start_the_successor(unmounted, drive, tmp_path):
    systemctl, calls = tmp_path / "systemctl", tmp_path / "calls"
    systemctl.write_text(f'#!/bin/sh\necho "$@" >>{calls}\n')
    systemctl.chmod(0o755)
    calls.touch()
    unit, path = "sheepfs-mount@mnt.service", f"{tmp_path}:{os.environ['PATH']}"
    unmounted.start(MEMORY_STATE=str(unmounted.state_file), SHEEPFS_UNIT=unit, PATH=path)
    unmounted.stop(signal.SIGKILL)  # systemd notices this one by itself.
    stuck = start(unmounted, drive)
    assert not calls.read_text()
    stuck.kill()
    wait_for(calls.read_text, TIMEOUT_S, "a call of systemctl")
    assert calls.read_text() == f"--no-block try-restart {unit}\n"
    drive.resume()
    stuck.wait(TIMEOUT_S)


@contextmanager
def server(journal, call="read"):
    command = [sys.executable, "-c", SERVER.format(call), str(journal)]
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
    with subprocess.Popen(command, env=environment(), pass_fds=[journal], **pipes) as process:
        try:
            assert process.stdout.readline() == "serves\n"
            yield process
        finally:
            process.kill()


@pytest.mark.skipif(os.uname().machine != "x86_64", reason="not applicable: no local reads")
@pytest.mark.parametrize(("call", "is_harmless"), [("read", True), ("os.pwritev", False)])
def test_a_main_thread_counts_as_stuck_only_in_a_read(journal, drive, call, is_harmless):
    with server(journal, call) as process:
        try:
            print(drive.path, file=process.stdin, flush=True)
            wait_until_at_drive(process.pid)
            process.kill()
            wait_for(lambda: len(os.listdir(f"/proc/{process.pid}/task")) == 1, TIMEOUT_S, "a kill")
            assert keeper.server(journal) == 0
            assert keeper._is_stuck(process.pid) == is_harmless
        finally:
            drive.resume()


def test_a_running_server_keeps_out_successors_of_this_and_of_earlier_releases(journal):
    with server(journal) as process:
        assert keeper.server(journal) == process.pid
        assert not keeper.become_server(journal, wait=False)
        with pytest.raises(BlockingIOError):
            os.lockf(journal, os.F_TLOCK, 0)
