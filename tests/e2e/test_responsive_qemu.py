"""With aio=io_uring, QEMU answers while its requests wait for hung nodes.

Requests reach QEMU through its NBD server, so no guest boots. guests/test_proxmox_guest.py has one.
"""

import shutil
from contextlib import ExitStack

import pytest

from e2e.aio_modes import BLOCK, DEPTH, DISCARD, FLUSH, QEMU, WRITE, ZERO, Queue, start_qemu
from e2e.hung_nodes import Stopwatch, hung
from e2e.soak import gate_cases, slow
from fakes.waiting import becomes_readable

pytestmark = [slow, pytest.mark.skipif(not shutil.which(QEMU), reason=f"needs {QEMU}")]
MIB = 1 << 20
PART = 64 * BLOCK
"""Too large for the write cache, so that a discard of it needs the nodes."""
LOADS = {
    "flush": ([FLUSH], 2),
    "discard": ([DISCARD], 2),
    "all_threads": ([FLUSH, *[DISCARD, ZERO] * 32], 4),
    "full_queue": ([FLUSH], 160),
}
"""The requests that lock the file, and how many connections send writes. QEMU has 64 threads for
discards, and the kernel's queue usually takes 2,048 writes."""


@gate_cases("flush-main_loop", "discard-iothread")
@pytest.mark.parametrize("thread", ["main_loop", "iothread"])
@pytest.mark.parametrize("load", LOADS)
def test_the_monitor_answers_while_the_nodes_hang(mounted, tmp_path, record_stall, load, thread):
    kinds, connections = LOADS[load]
    disk, address, timed = mounted.create(f"{load}-{thread}", "32M"), tmp_path / "nbd", Stopwatch()
    expected = bytearray(b"a" * (MIB + len(kinds) * PART))
    with disk.open("r+b") as file:
        file.write(expected)
    # QEMU ends first: 7.2 aborts if a client of an export in an iothread disconnects.
    with ExitStack() as sockets, ExitStack() as stack:
        monitor = start_qemu(stack, disk, address, "io_uring", thread == "iothread")
        locking = [Queue(sockets, address) for _ in kinds]
        writing = [Queue(sockets, address) for _ in range(connections)]
        writing[0].call(WRITE, 0)
        with hung(mounted.cluster):
            for number, (queue, kind) in enumerate(zip(locking, kinds, strict=True)):
                queue.send(kind, at := MIB + number * PART, PART)
                if kind != FLUSH:
                    expected[at : at + PART] = bytes(PART)
            for at in range(0, DEPTH * BLOCK, BLOCK):
                for queue in writing:
                    queue.send(WRITE, at)
                expected[at : at + BLOCK] = b"x" * BLOCK
                timed(monitor, "query-blockstats", **{"query-nodes": True})
            assert not any(becomes_readable(queue.socket, 0) for queue in locking)
        for queue in locking + writing * DEPTH:
            queue.receive()
        writing[0].call(FLUSH)
    with disk.open("rb") as file:
        assert file.read(len(expected)) == expected
    record_stall("QEMU's monitor while the nodes hang", timed.longest_s, 1)
