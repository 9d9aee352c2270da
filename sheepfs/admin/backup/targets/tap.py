"""The tap between the kernel and libfuse for a mounted target.

    kernel <--/dev/fuse--> Tap <--socket pair--> libfuse/pyfuse3

pyfuse3 has no LSEEK, by which programs find holes, so the tap answers it. The tap also answers
READ, whose replies are too large for the socket. libfuse answers the rest.

Always holds:
- Nothing that libfuse waits for holds up a read.
- libfuse's socket never fills: its thread is ours, so a blocking write there would deadlock.
"""

from __future__ import annotations

import errno
import os
import socket
from collections.abc import Awaitable, Callable
from contextlib import suppress
from contextvars import copy_context
from functools import partial
from math import inf
from typing import Protocol

import trio

from sheepfs.core.wire import Buffer
from sheepfs.mount import protocol
from sheepfs.mount.protocol import Op
from sheepfs.runtime import poller
from sheepfs.runtime.feedback import note

LIBFUSE_TASKS = 32
"""The most requests that libfuse may work on. All their replies fit into its socket at once."""
_READDIR_BYTES = 4096
_LARGEST_REPLY_BYTES = protocol.OUT_HEADER_SIZE + _READDIR_BYTES
_UNMOUNTED = (errno.ENODEV, errno.ECONNABORTED)


class OpenFiles(Protocol):
    """What the tap needs of the file system."""

    async def read_range(self, fh: int, offset: int, length: int) -> Buffer:
        """Return a range of an open file. Raises OSError."""

    async def seek(self, fh: int, offset: int, whence: int) -> int | None:
        """Return the offset that SEEK_DATA or SEEK_HOLE finds; None if there is none."""

    def seek_nowait(self, fh: int, offset: int, whence: int) -> int | None:
        """Like `seek`, but raise trio.WouldBlock unless the answer is known already."""


class Tap:
    """Serves one mount.

    Args:
        device: /dev/fuse of this mount, not blocking.
        libfuse: our end of the pair whose other end libfuse has, not blocking.

    Attributes:
        started: set once the kernel has the reply to INIT, which settles the mount's limits.
    """

    def __init__(self, device: int, libfuse: socket.socket, files: OpenFiles) -> None:
        self.started = trio.Event()
        self._device = device
        self._libfuse = libfuse
        self._files = files
        self._to_libfuse, self._queued = trio.open_memory_channel[bytearray](inf)

    async def serve(self) -> None:
        """Answer the kernel until the mount is gone."""
        buffer = memoryview(bytearray(protocol.RECEIVE_BUFFER))
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._pass_requests)
            nursery.start_soon(self._pass_replies)
            # The poller calls this outside any task, but notes need this task's context.
            receive = partial(copy_context().run, self._receive, buffer, nursery)
            await poller.while_readable(self._device, receive)
            nursery.cancel_scope.cancel()

    def _receive(self, buffer: memoryview, nursery: trio.Nursery) -> bool:
        """Take the kernel's next request; return False if the mount is gone."""
        try:
            size = os.readv(self._device, [buffer])
        except (BlockingIOError, FileNotFoundError):  # A signal has withdrawn the request.
            return True
        except OSError as error:
            if error.errno in _UNMOUNTED:
                return False
            raise
        self._take(bytearray(buffer[:size]), nursery)
        return True

    def _take(self, request: bytearray, nursery: trio.Nursery) -> None:
        op, unique, _ = protocol.IN_ADDRESS.unpack_from(request)
        if op == Op.READ:
            nursery.start_soon(self._answer, unique, self._read, request)
        elif op == Op.LSEEK:
            try:
                self._reply_offset(unique, self._files.seek_nowait(*protocol.decode_lseek(request)))
            except trio.WouldBlock:
                nursery.start_soon(self._answer, unique, self._seek, request)
        # Requests without a reply need no action: inodes are never forgotten, and an interrupted
        # read ends by the mount's timeout. A long BATCH_FORGET would not fit into the socket.
        elif op not in protocol.NO_REPLY:
            if op in (Op.READDIR, Op.READDIRPLUS):
                protocol.limit_readdir(request, _READDIR_BYTES)
            self._to_libfuse.send_nowait(request)

    async def _read(self, unique: int, request: Buffer) -> None:
        fh, offset, length, *_ = protocol.TRANSFER.unpack_from(request, protocol.IN_HEADER_SIZE)
        data = await self._files.read_range(fh, offset, length)
        self._reply(protocol.OUT_HEADER.pack(protocol.OUT_HEADER_SIZE + len(data), 0, unique), data)

    async def _seek(self, unique: int, request: Buffer) -> None:
        self._reply_offset(unique, await self._files.seek(*protocol.decode_lseek(request)))

    async def _answer(
        self, unique: int, work: Callable[[int, Buffer], Awaitable[None]], request: Buffer
    ) -> None:
        try:
            await work(unique, request)
        except OSError as error:
            self._reply(protocol.encode_error(unique, error.errno or errno.EIO))
        except Exception as error:  # One bad request must not take a VM's disk away.
            note(f"cannot answer a request: unexpected {type(error).__name__}: {error}")
            self._reply(protocol.encode_error(unique, errno.EIO))

    def _reply_offset(self, unique: int, offset: int | None) -> None:
        if offset is None:
            self._reply(protocol.encode_error(unique, errno.ENXIO))
        else:
            self._reply(protocol.encode_reply(unique, protocol.pack_offset(offset)))

    def _reply(self, *parts: Buffer) -> None:
        try:
            os.writev(self._device, parts)
        except OSError as error:
            # ENOENT: the kernel no longer waits for this reply.
            if error.errno not in (errno.ENOENT, *_UNMOUNTED):
                note(f"the kernel refused a reply: {error.strerror}")

    async def _pass_requests(self) -> None:
        async for request in self._queued:
            await trio.lowlevel.wait_writable(self._libfuse)
            self._libfuse.send(request)

    async def _pass_replies(self) -> None:
        while True:
            await trio.lowlevel.wait_readable(self._libfuse)
            # Take all replies before libfuse runs again, so that it finds its socket empty.
            with suppress(BlockingIOError):
                while reply := bytearray(self._libfuse.recv(_LARGEST_REPLY_BYTES)):
                    if not self.started.is_set():  # The first request is always INIT.
                        protocol.limit_writes(reply)
                    self._reply(reply)
                    self.started.set()
