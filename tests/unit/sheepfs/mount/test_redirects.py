"""How the kernel takes an open from a mount to its worker.

Each process has a cluster of its own in memory, with the same disks.
tests/e2e/test_debian_kernel.py runs the journey on Debian's kernel.
"""

import os
import tempfile
from pathlib import Path

import pytest

from e2e.soak import in_soak
from fakes.mount_process import MountProcess, can_mount

WHERE = """
DIRECT = os.O_RDWR | os.O_DIRECT

def where(path, flags=DIRECT, **options):
    fd = os.open(path, flags, **options)
    try:
        return "worker" if "-workers/1/" in os.readlink(f"/proc/self/fd/{fd}") else "front"
    finally:
        os.close(fd)

def in_child(work):
    sys.stdout.flush()
    if not (pid := os.fork()):
        try:
            print(work(), flush=True)
        finally:
            os._exit(0)
    os.waitpid(pid, 0)
"""
KINDS_OF_OPEN = """
import ctypes
libc = ctypes.CDLL(None, use_errno=True)
print(where("a.raw", os.O_RDONLY), where("a.raw"), where("a.raw", DIRECT | os.O_CREAT))
print(where("b.raw", os.O_RDONLY | os.O_DIRECT, dir_fd=os.open(".", os.O_RDONLY)))
print(where("c.raw", DIRECT | os.O_NOFOLLOW), where("new.raw", DIRECT | os.O_CREAT))
print(where(f"/proc/self/fd/{os.open('d.raw', os.O_PATH)}"), os.path.islink("d.raw"))
how = struct.pack("QQQ", DIRECT, 0, 4)  # openat2 with RESOLVE_NO_SYMLINKS
print(libc.syscall(437, -100, b"e.raw", how, ctypes.c_size_t(len(how))) > 0)
in_child(lambda: (os.chroot("."), os.close(os.open("f.raw", DIRECT)), "chroot")[-1])
os.chmod(".", 0o1777), os.chmod("..", 0o700)
in_child(lambda: (os.setuid(1234), where("f.raw", os.O_RDONLY | os.O_DIRECT))[-1])
os.chmod("..", 0o755)
in_child(lambda: (os.setuid(1234), where("f.raw", os.O_RDONLY | os.O_DIRECT))[-1])
"""
IN_A_CROWD = """
import stat, threading
stop, wrong = threading.Event(), []

def look():
    while not stop.is_set():
        try:
            wrong.extend(name for name in os.listdir() if not stat.S_ISREG(os.lstat(name).st_mode))
        except OSError as error:
            wrong.append(error)

def open_often(flags):
    for _ in range(ROUNDS):
        try:
            wrong.extend({where("a.raw", flags)} - {"worker"})
        except OSError as error:
            wrong.append(error)

lookers = [threading.Thread(target=look) for _ in range(2)]
openers = [threading.Thread(target=open_often, args=(DIRECT | f,)) for f in (0, 0, os.O_CREAT)]
for thread in lookers + openers:
    thread.start()
for thread in openers:
    thread.join()
stop.set()
print(wrong)
"""


def journey(mount, rounds):
    disks = ",".join(f"{letter}.raw" for letter in "abcdef")
    mount.start("--workers=1", MEMORY_VDIS=disks)
    places = mount.python(WHERE + KINDS_OF_OPEN).splitlines()
    wrong = mount.python(f"{WHERE}ROUNDS = {rounds}{IN_A_CROWD}")
    expected = ["front worker worker", "worker", "front front", "front False", "True", "chroot"]
    assert (places, wrong) == ([*expected, "front", "worker"], "[]"), (places, wrong, mount.log)
    assert mount.stop() == 0
    assert not os.path.exists(f"{mount.path}.sheepfs-workers")


@in_soak
def test_only_the_opening_thread_meets_the_link():
    if os.geteuid() or not can_mount():
        pytest.skip("needs root and /dev/fuse")
    # Not in pytest's folders, which other users cannot enter.
    with tempfile.TemporaryDirectory(dir="/tmp") as directory:
        mount = MountProcess(Path(directory))
        try:
            journey(mount, rounds=100)
        finally:
            mount.clean_up()
