"""A guest's virtio-blk driver without the guest, for a disk that qemu-storage-daemon exports.

Requests take the same way through QEMU's block layer as those of a VM, and their data lies in
shared memory. Debian 12's fio cannot speak vhost-user, and its NBD engine would add two copies.

Source: QEMU, docs/interop/vhost-user.rst; Linux, include/uapi/linux/virtio_{ring,blk}.h.
"""

from __future__ import annotations

import mmap
import os
import select
import socket
import struct
import threading
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from enum import IntEnum
from pathlib import Path

from benchmarks.machine_counters import SECTOR
from sheepctl.quickstart.processes import ManagedProcess, StartError
from sheepfs.runtime.syscalls import memfd_create

SLOTS = 32
"""So many requests can be in flight. Each slot has its own descriptors and buffer."""
LARGEST_REQUEST = 1 << 20
PATIENCE_S = 120

_RING_SIZE = 128
# Where the parts lie in the shared memory, which starts with the table of descriptors.
_AVAILABLE, _USED, _HEADERS, _STATUSES, _BUFFERS = range(4096, 6 * 4096, 4096)
_MEMORY_BYTES = _BUFFERS + SLOTS * LARGEST_REQUEST
_HEADER = struct.Struct("<I4xQ")
_DESCRIPTOR = struct.Struct("<QIHH")
_CHAIN = 3
"""A request has descriptors for its header, its data and its status."""
_HAS_NEXT, _DEVICE_WRITES = 1, 2
_FEATURES = 1 << 32 | 1 << 9
"""VIRTIO_F_VERSION_1 and VIRTIO_BLK_F_FLUSH."""
_NO_STATUS = 0xFF


class Operation(IntEnum):
    """The types of request of virtio-blk."""

    READ = 0
    WRITE = 1
    FLUSH = 4


class _Message(IntEnum):
    GET_FEATURES = 1
    SET_FEATURES = 2
    SET_OWNER = 3
    SET_MEM_TABLE = 5
    SET_VRING_NUM = 8
    SET_VRING_ADDR = 9
    SET_VRING_BASE = 10
    SET_VRING_KICK = 12
    SET_VRING_CALL = 13


class VirtioDisk:
    """One queue of requests. `cleanup` closes what it opens.

    Args:
        slots: how many will be used. Only their buffers take memory.
    """

    def __init__(
        self, connection: socket.socket, qemu: ManagedProcess, cleanup: ExitStack, slots: int
    ) -> None:
        self._connection, self.qemu = connection, qemu
        memory_fd = memfd_create("guest")
        self._kick, self._call = os.eventfd(0, os.EFD_NONBLOCK), os.eventfd(0, os.EFD_NONBLOCK)
        for fd in memory_fd, self._kick, self._call:
            cleanup.callback(os.close, fd)
        os.ftruncate(memory_fd, _MEMORY_BYTES)
        self._memory = memoryview(mmap.mmap(memory_fd, _MEMORY_BYTES))
        for slot in range(slots):
            self.buffer(slot)[:] = os.urandom(LARGEST_REQUEST)
        # Both rings begin with their flags and their index, of 16 bits each.
        self._available = self._memory[_AVAILABLE:_USED].cast("H")
        self._used = self._memory[_USED:_HEADERS].cast("H")
        self._submitted = self._completed = 0
        self._barrier = threading.Lock()
        self._barrier.acquire()
        self._set_up_queue(memory_fd)

    def _set_up_queue(self, memory_fd: int) -> None:
        self._round_trip()
        self._send(_Message.SET_OWNER)
        self._send(_Message.SET_FEATURES, struct.pack("Q", _FEATURES))
        # One region at address 0, so that every address is an offset in the shared memory.
        region = struct.pack("I4xQQQQ", 1, 0, _MEMORY_BYTES, 0, 0)
        self._send(_Message.SET_MEM_TABLE, region, [memory_fd])
        self._send(_Message.SET_VRING_NUM, struct.pack("II", 0, _RING_SIZE))
        self._send(_Message.SET_VRING_BASE, struct.pack("II", 0, 0))
        self._send(_Message.SET_VRING_ADDR, struct.pack("IIQQQQ", 0, 0, 0, _USED, _AVAILABLE, 0))
        self._send(_Message.SET_VRING_CALL, bytes(8), [self._call])
        self._send(_Message.SET_VRING_KICK, bytes(8), [self._kick])
        self._round_trip()

    def _send(self, message: _Message, body: bytes = b"", fds: Sequence[int] = ()) -> None:
        socket.send_fds(self._connection, [struct.pack("III", message, 1, len(body)) + body], fds)

    def _round_trip(self) -> None:
        """Wait until QEMU has handled all messages. Most of them have no reply."""
        self._send(_Message.GET_FEATURES)
        if not self._connection.recv(struct.calcsize("=IIIQ"), socket.MSG_WAITALL):
            raise self._failure("QEMU has closed its socket")

    def buffer(self, slot: int) -> memoryview:
        """Return the memory that a slot writes from, and reads into. It starts as random bytes."""
        start = _BUFFERS + slot * LARGEST_REQUEST
        return self._memory[start : start + LARGEST_REQUEST]

    def submit(self, slot: int, operation: Operation, offset: int = 0, size: int = 0) -> None:
        """Queue a request in a free slot. QEMU sees it at the next `send` or `wait`."""
        memory, first, header = self._memory, _CHAIN * slot, _HEADERS + slot * _HEADER.size
        _HEADER.pack_into(memory, header, operation, offset // SECTOR)
        memory[_STATUSES + slot] = _NO_STATUS
        data_flags = _HAS_NEXT if operation else _HAS_NEXT | _DEVICE_WRITES
        memory[first * _DESCRIPTOR.size : (first + _CHAIN) * _DESCRIPTOR.size] = (
            _DESCRIPTOR.pack(header, _HEADER.size, _HAS_NEXT, first + (1 if size else 2))
            + _DESCRIPTOR.pack(_BUFFERS + slot * LARGEST_REQUEST, size, data_flags, first + 2)
            + _DESCRIPTOR.pack(_STATUSES + slot, 1, _DEVICE_WRITES, 0)
        )
        self._available[2 + self._submitted % _RING_SIZE] = first
        self._submitted = (self._submitted + 1) & 0xFFFF

    def wait(self) -> list[int]:
        """Send the queued requests, wait until any request is complete, and return those slots."""
        self.send()
        return Completions([self]).wait()[self]

    def send(self) -> None:
        """Tell QEMU of the queued requests."""
        if self._available[1] != self._submitted:
            self._order_memory()
            self._available[1] = self._submitted
            os.eventfd_write(self._kick, 1)

    @property
    def descriptors(self) -> tuple[int, int]:
        """The first becomes readable when a request is complete, the second when QEMU ends."""
        return self._call, self._connection.fileno()

    def collect(self, readable: int) -> list[int]:
        """Return the slots that are complete, after one of `descriptors` became readable."""
        if readable != self._call:
            raise self._failure("QEMU has ended")
        os.eventfd_read(self._call)
        end = self._used[1]
        self._order_memory()
        slots = []
        while self._completed != end:
            slot = self._used[2 + 4 * (self._completed % _RING_SIZE)] // _CHAIN
            self._completed = (self._completed + 1) & 0xFFFF
            if self._memory[_STATUSES + slot]:
                raise self._failure("a request has failed")
            slots.append(slot)
        return slots

    def _order_memory(self) -> None:
        """Act as a memory barrier, which Python lacks: arm64 could reorder a ring and its index."""
        self._barrier.release()
        self._barrier.acquire()

    def _failure(self, what: str) -> StartError:
        return StartError(f"{self.qemu.name}: {what}{self.qemu.last_words()}")


class Completions:
    """Waits for several disks at once."""

    def __init__(self, disks: Sequence[VirtioDisk]) -> None:
        self._disks = {fd: disk for disk in disks for fd in disk.descriptors}
        self._events = select.poll()
        for fd in self._disks:
            self._events.register(fd, select.POLLIN)

    def wait(self) -> dict[VirtioDisk, list[int]]:
        """Wait until any request is complete, and return each disk's complete slots."""
        done: dict[VirtioDisk, list[int]] = {}
        while not done:
            if not (events := self._events.poll(1000 * PATIENCE_S)):
                raise StartError(f"QEMU has completed no request for {PATIENCE_S} s")
            for fd, _ in events:
                disk = self._disks[fd]
                if slots := disk.collect(fd):
                    done[disk] = slots
        return done


def flush_all(disks: Sequence[VirtioDisk]) -> None:
    """Make all writes durable, on all disks at once. No request may be in flight."""
    for disk in disks:
        disk.submit(0, Operation.FLUSH)
        disk.send()
    for disk in disks:
        disk.wait()


@contextmanager
def virtio_disk(
    name: str, directory: Path, blockdev: str, env: dict[str, str], slots: int = SLOTS
) -> Iterator[VirtioDisk]:
    """Start a QEMU that logs in `directory`. `blockdev` has the driver and its options."""
    address = f"{name}.socket"
    export = f"addr.type=unix,addr.path={address},writable=on"
    line = [
        *("qemu-storage-daemon", "--blockdev", f"{blockdev},node-name=storage,cache.direct=on"),
        *("--blockdev", "driver=raw,node-name=disk,file=storage,cache.direct=on"),
        *("--export", f"vhost-user-blk,id=export,node-name=disk,{export}"),
    ]
    qemu = ManagedProcess(name, directory, line, env)
    with ExitStack() as cleanup:
        cleanup.callback(qemu.stop)
        qemu.start()
        # The directory's own name may be too long for the address of a socket.
        cleanup.callback(os.close, folder := os.open(directory, os.O_PATH))
        short_path = f"/proc/self/fd/{folder}/{address}"
        connection = cleanup.enter_context(socket.socket(socket.AF_UNIX))
        qemu.wait_ready(lambda: connection.connect_ex(short_path) == 0, PATIENCE_S)
        yield VirtioDisk(connection, qemu, cleanup, slots)
