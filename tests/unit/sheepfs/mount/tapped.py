"""Send FUSE requests to a mount without a kernel."""

from __future__ import annotations

import mmap
import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from itertools import count

import trio

from fakes.memory_backend import MemoryCluster, memory_namespace
from fakes.waiting import wait_until
from sheepfs.mount import protocol
from sheepfs.mount.handles import Handles
from sheepfs.mount.protocol import Op
from sheepfs.mount.tap import Tap, socketpair
from sheepfs.mount.unanswered import Unanswered
from sheepfs.runtime.journal import Journal


@asynccontextmanager
async def tap_with_a_disk(nursery: trio.Nursery) -> AsyncIterator[tuple[Tap, Handles, int]]:
    """Return a tap without a kernel, its open files, and the id of a VDI."""
    async with memory_namespace(MemoryCluster(), asynchronous=True) as namespace:
        vdi = (await namespace.create("vm.raw", 0o600, os.getuid(), os.getgid())).id
        handles = Handles(namespace, nursery, Journal())
        kernel, libfuse = socketpair()
        with kernel, libfuse:
            tap = Tap(kernel.fileno(), libfuse, handles, nursery, Journal(), lambda: None)
            yield tap, handles, vdi
        await handles.shut_down()


class Kernel:
    """Hands requests over, and knows which have no reply."""

    def __init__(self) -> None:
        self.pending: dict[int, bytes] = {}
        self._numbers = count(2, 2)

    def is_pending(self, unique: int) -> bool:
        return unique & ~1 in self.pending

    def send(self, kept: Unanswered, size: int, op: Op = Op.WRITE, unique: int = 0) -> int:
        unique = unique or next(self._numbers)
        header = protocol.IN_HEADER.pack(protocol.IN_HEADER_SIZE + size, op, unique, 7, *[0] * 5)
        request = header + bytes([unique % 251]) * size

        def read(buffer: memoryview) -> int:
            buffer[: len(request)] = request
            if op not in protocol.NO_REPLY:
                self.pending[unique] = request
            return len(request)

        kept.receive(read, kept.buffer)
        return unique

    def reply(self, kept: Unanswered, unique: int) -> None:
        del self.pending[unique]
        kept.forget(unique)

    def next_process(self, memory: mmap.mmap) -> Unanswered:
        kept = Unanswered(memory)
        assert kept.recover(self.is_pending) == list(self.pending.values())
        return kept


def request(op, unique, fh, offset=0, data=b"", flags=0):
    body = protocol.TRANSFER.pack(fh, offset, len(data), 0, 0, flags, 0) + data
    return protocol.IN_HEADER.pack(protocol.IN_HEADER_SIZE + len(body), op, unique, *[0] * 6) + body


def burst(tap, *requests):
    for each in requests:
        tap._socket.send(each)  # Here it is the other end of the tap's device.
    with open(tap._device, "rb", 0, closefd=False) as device:
        assert tap._read(device.readinto)


@asynccontextmanager
async def writing(nursery, monkeypatch):
    """Return a tap, a file that holds its disk, and the replies: number -> errno."""
    async with tap_with_a_disk(nursery) as (tap, handles, vdi):
        replies = {}

        def note(*messages):
            for message in messages:
                _, code, unique = protocol.OUT_HEADER.unpack_from(message)
                assert unique not in replies
                replies[unique] = -code

        monkeypatch.setattr(tap._replies, "_write", note)
        monkeypatch.setattr(tap._replies, "send", lambda parts: note(parts[0]))
        handle = await handles.open(vdi, os.O_RDWR)
        burst(tap, request(Op.WRITE, 1, handle.fh, 0, b"a"))
        await wait_until(lambda: replies)
        assert replies.pop(1) == 0
        yield tap, handle, replies
