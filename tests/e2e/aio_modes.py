"""Measures QEMU's `aio` modes on a mount, with and without an iothread (docs/guide/guests.md).

    cd tests && python -m e2e.aio_modes [--debian-kernel]

Requests reach QEMU through its NBD server, which stands in for a guest's device, so no KVM is
needed. With --debian-kernel everything runs in an emulator: compare its rows only with each other.
"""

import atexit
import itertools
import json
import os
import random
import signal
import socket
import struct
import subprocess
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

from e2e.lone_node import LoneNode
from fakes.waiting import DEADLINE_S, becomes_readable

QEMU = "qemu-system-x86_64"
BLOCK, WRITTEN = 4096, 16 << 20
READ, WRITE, FLUSH, DISCARD, ZERO = 0, 1, 3, 4, 6
DEPTH = 16
"""The most that QEMU's NBD server takes from one connection."""
HANG_S = 1.5
IN_GUEST = """
import os, pathlib
from e2e import aio_modes

os.environ["QEMU_MODULE_DIR"] = "/bin"
aio_modes.measure(pathlib.Path("/tmp"), rounds=1, seconds=0.15)
print("PASSED aio")
"""


class Queue:
    """One NBD connection."""

    def __init__(self, stack, path):
        self.socket = stack.enter_context(socket.socket(socket.AF_UNIX))
        self.socket.connect(str(path))
        self.socket.settimeout(DEADLINE_S)
        self.replies = stack.enter_context(self.socket.makefile("rb"))
        self.replies.read(18)
        self.socket.sendall(struct.pack(">I8sII", 3, b"IHAVEOPT", 1, 4) + b"disk")
        self.replies.read(10)

    def send(self, kind, offset=None, size=BLOCK):
        if offset is None:
            offset = random.randrange(0, WRITTEN, BLOCK)
        place = (0, 0) if kind == FLUSH else (offset, size)
        header = struct.pack(">IHHQQI", 0x25609513, 0, kind, kind, *place)
        self.socket.sendall(header + b"x" * size * (kind == WRITE))

    def receive(self):
        _, error, kind = struct.unpack(">IIQ", self.replies.read(16))
        assert not error
        self.replies.read(BLOCK * (kind == READ))

    def call(self, kind, offset=None):
        self.send(kind, offset)
        self.receive()

    def rate(self, kinds, depth, seconds):
        """Return how often a second the requests `kinds` are done, with `depth` in flight."""
        for _ in range(depth - 1):
            self.send(kinds[0])
        count, began = 0, time.monotonic()
        while (took_s := time.monotonic() - began) < seconds:
            for kind in kinds:
                self.call(kind)
            count += 1
        for _ in range(depth - 1):
            self.receive()
        self.call(FLUSH)
        return round(count / took_s)


def start_qemu(stack, disk, address, aio, has_iothread, image_format="raw"):
    """Export a disk over NBD; return a function that runs a monitor command."""
    argv = [
        *(QEMU, "-machine", "none", "-accel", "tcg,tb-size=1", "-nodefaults", "-display", "none"),
        *("-qmp", "stdio", "-object", "iothread,id=io", "-blockdev"),
        f"{image_format},node-name=disk,cache.direct=on,discard=unmap,"
        f"file.driver=file,file.filename={disk},file.aio={aio}",
    ]
    qemu = subprocess.Popen(argv, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
    stack.enter_context(qemu)
    stack.callback(qemu.kill)
    atexit.register(qemu.kill)  # A failed torture run abandons its threads.
    qemu.stdout.readline()

    def monitor(command, **arguments):
        print(json.dumps({"execute": command, "arguments": arguments}), file=qemu.stdin, flush=True)
        assert becomes_readable(qemu.stdout), f"QEMU does not answer {command}"
        reply = json.loads(qemu.stdout.readline())
        assert "return" in reply, reply

    monitor("qmp_capabilities")
    unix = {"type": "unix", "data": {"path": str(address)}}
    monitor("nbd-server-start", addr=unix, **{"max-connections": 0})
    export = {"node-name": "disk"} | ({"iothread": "io"} if has_iothread else {})
    monitor("block-export-add", type="nbd", id="guest", writable=True, **export)
    return monitor


def waits_ms(node, monitor, flushes, writes, reads):
    """Stop the node, flush and write; return how long two commands and a read of a hole take."""

    def timed(work, *arguments, **more):
        began = time.monotonic()
        work(*arguments, **more)
        return round(1000 * (time.monotonic() - began))

    flushes.call(WRITE)
    reads.call(READ, WRITTEN)
    with ThreadPoolExecutor(1) as commands, ThreadPoolExecutor(1) as reader:
        os.kill(node, signal.SIGSTOP)
        flushes.send(FLUSH)
        time.sleep(0.05)
        writes.send(WRITE)
        time.sleep(0.05)
        waits = [
            commands.submit(timed, monitor, "query-status"),
            commands.submit(timed, monitor, "query-blockstats", **{"query-nodes": True}),
            reader.submit(timed, reads.call, READ, WRITTEN),
        ]
        time.sleep(HANG_S)
        os.kill(node, signal.SIGCONT)
    flushes.receive()
    writes.receive()
    return [wait.result() for wait in waits]


def measure(directory, rounds=3, seconds=0.7):
    cluster, disk = LoneNode(directory / "cluster", 1), directory / "mnt/vm.raw"
    address = directory / "nbd"
    try:
        cluster.start()
        cluster.sheepctl("vdi", "create", "vm", str(2 * WRITTEN), "--copies", "1")
        cluster.mount(disk.parent)
        with disk.open("r+b") as file:
            file.write(b"a" * WRITTEN)
        print("Linux", os.uname().release)
        print("aio iothread reads/s writes/s commits/s status_ms blockstats_ms read_ms")
        modes = itertools.product(("threads", "native", "io_uring"), (False, True))
        for aio, has_iothread in list(modes) * rounds:
            # QEMU ends first: 7.2 aborts if a client of an export in an iothread disconnects.
            with ExitStack() as sockets, ExitStack() as stack:
                monitor = start_qemu(stack, disk, address, aio, has_iothread)
                queues = [Queue(sockets, address) for _ in range(3)]
                loads = ([READ], DEPTH), ([WRITE], DEPTH), ([WRITE, FLUSH], 1)
                queues[0].rate([WRITE, READ], DEPTH, seconds / 3)  # Attaches, and starts threads.
                rates = [queues[0].rate(*load, seconds) for load in loads]
                print(aio, has_iothread, *rates, *waits_ms(cluster.nodes[1].pid, monitor, *queues))
    finally:
        cluster.destroy()


def measure_on_debians_kernel(directory):
    from e2e import debian_kernel as debian

    debian.PROGRAMS += (QEMU, *map(str, Path("/usr/lib").glob("*/qemu/accel-tcg-x86_64.so")))
    debian.run_in_guest(directory, IN_GUEST, ("aio",))


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as top:
        (measure_on_debians_kernel if "--debian-kernel" in sys.argv else measure)(Path(top))
