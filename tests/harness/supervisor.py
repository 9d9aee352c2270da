"""Run pytest, and remove what it leaves however it ends: `python -m harness.supervisor ARGUMENTS`.

Always holds:
- Orphans become children of this process, so it finds daemons that have left their session.
- It ends only its own descendants, and unmounts only below directories that it has made.
"""

import ctypes
import os
import re
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from contextlib import suppress
from pathlib import Path

from harness.process_tree import descendants
from sheepctl.quickstart.local_cluster import unmount_lazily

ENDING = {signal.SIGINT, signal.SIGTERM, signal.SIGHUP}
GRACE_S = 20
"""For fixtures to tear down and for pytest's summary. A second signal cuts it short."""
DYING_S = 30
PR_SET_CHILD_SUBREAPER = 36


def _run(*argv):
    return subprocess.run(argv, capture_output=True, text=True, check=False)


def keep_in_memory(directory):
    """Mount an ext4 that lies in memory, if there is plenty.

    To delete the tests' files from a disk that discards what is freed takes minutes.
    """
    free_kib = int(re.search(r"MemAvailable: *(\d+)", Path("/proc/meminfo").read_text())[1])
    has_room = free_kib > 16_000_000 and shutil.disk_usage("/dev/shm").free > 8 << 30
    if os.geteuid() == 0 and has_room and shutil.which("mkfs.ext4"):
        with tempfile.NamedTemporaryFile(prefix="sheepfs-tests-", dir="/dev/shm") as image:
            image.truncate(16 << 30)
            _run("mkfs.ext4", "-q", image.name)
            _run("mount", "-o", "loop,discard", image.name, directory)


def share_unmounts(directory):
    """Let unmounts reach other mount namespaces, as they do on a host with systemd.

    Otherwise a container that one test boots keeps the mounts of all other tests alive.
    """
    if os.geteuid() == 0:
        if not directory.is_mount():
            _run("mount", "--bind", directory, directory)
        _run("mount", "--make-shared", directory)


def reap():
    """Return pid -> exit code of the children that have ended."""
    codes = {}
    with suppress(ChildProcessError):
        while (ended := os.waitpid(-1, os.WNOHANG))[0]:
            codes[ended[0]] = os.waitstatus_to_exitcode(ended[1])
    return codes


def send(number, processes):
    for process in processes:
        with suppress(ProcessLookupError, PermissionError):
            os.kill(process.pid, number)


def wait(pid):
    """Wait for pytest, to which each ending signal is a Ctrl-C; return the run's exit code."""
    ending = None
    while (code := reap().get(pid)) is None:
        received = signal.sigwaitinfo({*ENDING, signal.SIGCHLD, signal.SIGALRM})
        if received.si_signo == signal.SIGCHLD:
            continue
        if ending:
            break
        ending = received.si_signo
        signal.alarm(GRACE_S)
        # A terminal has sent its Ctrl-C to the whole group, and a second one stops the teardown.
        if ending != signal.SIGINT or received.si_code <= 0:
            send(signal.SIGINT, [one for one in descendants() if one.group == os.getpgrp()])
    if ending:
        return 128 + ending
    return code if code >= 0 else 128 - code


def _is_below(path, directories):
    return any(Path(path).is_relative_to(directory) for directory in directories)


def mounts_below(directories):
    """Return (path, type) of the mounts there, the latest first."""
    found = []
    for line in reversed(Path("/proc/self/mounts").read_bytes().splitlines()):
        _, escaped, kind, *_ = line.split(b" ")
        path = os.fsdecode(re.sub(rb"\\(\d{3})", lambda code: bytes([int(code[1], 8)]), escaped))
        if _is_below(path, directories):
            found.append((Path(path), kind.decode()))
    return found


def loop_devices_below(directories):
    for file in Path("/sys/block").glob("loop*/loop/backing_file"):
        with suppress(OSError):
            if _is_below(file.read_text(), directories):
                yield f"/dev/{file.parents[1].name}"


def clean_up(directories):
    """End all descendants, and remove their mounts, loop devices, namespaces and files."""
    deadline = time.monotonic() + DYING_S
    while True:
        reap()
        left = descendants()
        send(signal.SIGKILL, left)
        # First, because a detached mount's files have no path. One in use goes with its last user.
        for device in list(loop_devices_below(directories)):
            _run("losetup", "--detach", device)
        # No signal ends a process that waits for a frozen file system or a dead FUSE server.
        for path, kind in mounts_below(directories):
            if kind in ("ext4", "xfs"):
                _run("fsfreeze", "--unfreeze", path)
            unmount_lazily(path)
        if not left:
            break
        if time.monotonic() > deadline:
            print(f"test: processes do not end: {[one.pid for one in left]}", file=sys.stderr)
            break
        time.sleep(0.05)
    if os.geteuid() == 0 and any(Path("/run/netns").glob("sheepfs-*")):
        # Only here, since it takes long to import.
        from e2e.partition import remove_left_over

        remove_left_over()
    if not mounts_below(directories):
        for directory in directories:
            shutil.rmtree(directory, ignore_errors=True)


def main(arguments):
    if signal.getsignal(signal.SIGHUP) is signal.SIG_IGN:
        ENDING.remove(signal.SIGHUP)
    signal.pthread_sigmask(signal.SIG_BLOCK, {*ENDING, signal.SIGCHLD, signal.SIGALRM})
    ctypes.CDLL(None).prctl(PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)
    # Short names: the path of a socket has at most 107 bytes.
    files, on_disk = (
        Path(tempfile.mkdtemp(prefix="sheepfs-", dir=at)).resolve() for at in (None, "/var/tmp")
    )
    try:
        if arguments[:1] == ["--in-memory"]:
            arguments = arguments[1:]
            keep_in_memory(files)
        scratch = files if files.is_mount() else on_disk
        scratch.chmod(0o755)
        share_unmounts(files)
        argv = [sys.executable, "-m", "pytest", f"--basetemp={files}/pytest", *arguments]
        environment = {**os.environ, "SHEEPFS_TEST_SCRATCH": str(scratch)}
        # It served to find this module, and would hide what an installed wheel lacks.
        environment.pop("PYTHONPATH", None)
        return wait(os.posix_spawn(argv[0], argv, environment, setsigmask=(), setsigdef=ENDING))
    finally:
        clean_up([files, on_disk])


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
