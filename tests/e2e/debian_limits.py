"""What `test_debian_limits.py` runs on Debian's kernel."""

import mmap
import os
import re
from pathlib import Path

from sheepfs import kernels
from sheepfs.core.geometry import OBJECT_SIZE
from sheepfs.kernels import block_reads
from sheepfs.mount import protocol
from sheepfs.mount.unanswered import SLOTS_AT, Unanswered
from sheepfs.runtime import buffers
from storaged.store.direct_writer import DirectWriter

DRIVES = 100
NOBODY = 65534
"""Root is exempt from the limit on locked memory, but our units are not."""


def setting(name):
    return " ".join(Path("/proc/sys", name).read_text().split())


def memory_bytes(field):
    text = Path("/proc/self/smaps_rollup").read_text()
    return 1024 * int(re.search(rf"{field}: +(\d+)", text)[1])


def an_objects_buffer_lies_wholly_in_huge_pages():
    before = memory_bytes("AnonHugePages")
    buffer = buffers.take(mmap.PAGESIZE + OBJECT_SIZE)
    for offset in range(0, len(buffer), mmap.PAGESIZE):
        buffer[offset] = 1
    taken = memory_bytes("AnonHugePages") - before
    assert taken == OBJECT_SIZE + (2 << 20), taken  # It shares the third with the next buffer.


def a_mount_can_lock_its_buffer():
    os.seteuid(NOBODY)
    requests = Unanswered(mmap.mmap(-1, SLOTS_AT))
    os.seteuid(0)
    assert memory_bytes("Locked") >= len(requests.buffer) == protocol.RECEIVE_BUFFER


def the_nodes_of_a_large_host_get_aio_and_io_uring():
    ring = kernels.pick(block_reads.Ring)
    os.seteuid(NOBODY)
    nodes = [(DirectWriter(), ring(), ring()) for _ in range(DRIVES)]
    os.seteuid(0)
    assert int(setting("fs/aio-nr")) == len(nodes)
