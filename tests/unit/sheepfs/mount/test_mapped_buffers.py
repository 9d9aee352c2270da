"""Memory for /dev/fuse is mapped before its use: in a killed process, a page fault gives EIO."""

import os
import subprocess
import sys

import pytest

from e2e.soak import in_soak
from fakes.mount_process import TIMEOUT_S, environment

# In a new process and without huge pages, so that no earlier use has mapped the memory.
CHECK = """
import ctypes, mmap, os
from sheepfs import kernels
from sheepfs.runtime import buffers
from sheepfs.kernels import socket_queues

PR_SET_THP_DISABLE, PRESENT, EXCLUSIVE = 41, 1 << 63, 1 << 56
ctypes.CDLL(None).prctl(PR_SET_THP_DISABLE, *map(ctypes.c_ulong, (1, 0, 0, 0)))
pagemap = os.open("/proc/self/pagemap", os.O_RDONLY)

def check(buffer):
    start = ctypes.addressof(ctypes.c_char.from_buffer(memoryview(buffer).obj))
    for page in range(start // mmap.PAGESIZE, (start + len(buffer) - 1) // mmap.PAGESIZE + 1):
        entry = int.from_bytes(os.pread(pagemap, 8, page * 8), "little")
        # The kernel's shared page of zeros is present too, but needs a fault all the same.
        assert entry & PRESENT and entry & EXCLUSIVE, (len(buffer), page)

for allocate in socket_queues.allocate, kernels.pick(socket_queues.allocate):
    for size in 1 << 20, (1 << 20) + 4096, (1 << 20) + 1:
        for _ in range(2):
            for buffer in [allocate(size) for _ in range(3)]:
                check(buffer)
            ctypes.CDLL(None).malloc_trim(0)
for size in 4096, 1 << 20, 4 << 20:
    check(zeros := buffers.zeros(size))
    assert zeros == bytes(size)
"""

# Each burst makes the mount take new buffers, and the kill comes while it fills them.
WRITER = """
import threading
fd = os.open("a.raw", os.O_RDWR | os.O_CREAT | os.O_DIRECT)
os.ftruncate(fd, 16 << 20)
data, errors = mmap.mmap(-1, 1 << 20), []
data.write(b"x" * len(data))

def write(number):
    try:
        assert os.pwrite(fd, data, number << 20) == len(data)
    except Exception as error:
        errors.append(error)

def bytes_read(process):
    return int(open(f"/proc/{process}/io").readline().split()[1])

for line in sys.stdin:
    before, process = bytes_read(int(line)), int(line)
    os.kill(process, signal.SIGSTOP)
    threads = [threading.Thread(target=write, args=(number,)) for number in range(16)]
    for thread in threads:
        thread.start()
    os.kill(process, signal.SIGCONT)
    while bytes_read(process) < before + (2 << 20):
        pass
    os.kill(process, signal.SIGKILL)
    for thread in threads:
        thread.join()
    print(errors)
"""


@pytest.mark.skipif(not os.path.exists("/proc/self/pagemap"), reason="needs /proc/self/pagemap")
def test_buffers_for_requests_and_zeros_for_replies_are_mapped():
    subprocess.run([sys.executable, "-c", CHECK], env=environment(), check=True)


@in_soak
def test_a_kill_during_large_writes_fails_none(unmounted):
    mount, state = unmounted, {"MEMORY_STATE": str(unmounted.state_file)}
    mount.start(**state)
    writer = mount.spawn(WRITER)
    for _ in range(12):
        print(mount.process.pid, file=writer.stdin, flush=True)
        mount.process.wait(TIMEOUT_S)
        mount.start(**state)
        assert writer.stdout.readline() == "[]\n"
