"""A minimal NBD client for qemu-nbd: one request at a time.

Source: https://github.com/NetworkBlockDevice/nbd/blob/master/doc/proto.md
"""

from __future__ import annotations

import os
import struct
from collections.abc import AsyncGenerator

import trio

from sheepfs.core.errors import SheepError
from sheepfs.core.wire import Buffer

_OPTION = struct.Struct(">8sII")
_OPTION_REPLY = struct.Struct(">QIII")
_REQUEST = struct.Struct(">IHHQQI")
_REQUEST_MAGIC, _SIMPLE_REPLY_MAGIC = 0x25609513, 0x67446698
_FIXED_NEWSTYLE, _NO_ZEROES = 1, 2
_OPT_EXPORT_NAME, _OPT_STRUCTURED_REPLY, _OPT_SET_META_CONTEXT = 1, 8, 10
_REP_ACK = 1
_READ, _WRITE, _DISCONNECT, _FLUSH, _BLOCK_STATUS = 0, 1, 2, 3, 7
_CHUNK_DATA, _CHUNK_STATUS, _CHUNK_ERROR = 1, 5, 1 << 15
_FLAG_DONE = 1
_STATE_ZERO = 2
_STATUS_BYTES = 1 << 31
"""Asked about at a time; the length of a request has 32 bits."""


class NbdError(SheepError):
    """The server failed a request, or has gone."""


class NbdClient:
    """A connection to the default export of a server. Methods raise NbdError.

    Attributes:
        size: of the export in bytes, after `negotiate`.
    """

    def __init__(self, stream: trio.SocketStream) -> None:
        self._stream = stream
        self.size = 0

    async def negotiate(self) -> None:
        """Do the handshake."""
        await self._receive(18)
        await self._send(struct.pack(">I", _FIXED_NEWSTYLE | _NO_ZEROES))
        await self._option(_OPT_STRUCTURED_REPLY, b"")
        context = b"base:allocation"
        await self._option(_OPT_SET_META_CONTEXT, struct.pack(">III", 0, 1, len(context)) + context)
        await self._send(_OPTION.pack(b"IHAVEOPT", _OPT_EXPORT_NAME, 0))
        self.size, _ = struct.unpack(">QH", await self._receive(10))

    async def extents(self) -> AsyncGenerator[tuple[int, int]]:
        """Yield the ranges [start, end) that may hold data, in order."""
        offset = 0
        while offset < self.size:
            asked = offset
            length = min(_STATUS_BYTES, self.size - offset)
            for kind, payload in await self._request(_BLOCK_STATUS, offset, length):
                descriptors = payload[4:] if kind == _CHUNK_STATUS else b""
                for count, state in struct.iter_unpack(">II", descriptors):
                    if not state & _STATE_ZERO:
                        yield offset, min(offset + count, self.size)
                    offset += count
            if offset == asked:
                raise NbdError("no block status")

    async def read(self, offset: int, length: int) -> bytes:
        """Read up to 32 MiB."""
        data = bytearray(length)
        for kind, payload in await self._request(_READ, offset, length):
            if kind == _CHUNK_DATA:  # The other chunks are holes.
                start = int.from_bytes(payload[:8]) - offset
                data[start : start + len(payload) - 8] = memoryview(payload)[8:]
        return bytes(data)

    async def write(self, offset: int, data: Buffer) -> None:
        """Write up to 32 MiB."""
        await self._request(_WRITE, offset, len(data), data)

    async def flush(self) -> None:
        """Have the server write all that it caches."""
        await self._request(_FLUSH, 0, 0)

    async def disconnect(self) -> None:
        """End the session."""
        await self._send(_REQUEST.pack(_REQUEST_MAGIC, 0, _DISCONNECT, 0, 0, 0))

    async def _option(self, option: int, data: bytes) -> None:
        await self._send(_OPTION.pack(b"IHAVEOPT", option, len(data)) + data)
        reply = 0
        while reply != _REP_ACK:
            _, _, reply, length = _OPTION_REPLY.unpack(await self._receive(_OPTION_REPLY.size))
            await self._receive(length)
            if reply >> 31:
                raise NbdError(f"NBD option {option} is refused")

    async def _request(
        self, command: int, offset: int, length: int, data: Buffer = b""
    ) -> list[tuple[int, bytearray]]:
        """Return the type and payload of each chunk of the reply."""
        await self._send(_REQUEST.pack(_REQUEST_MAGIC, 0, command, 0, offset, length))
        if data:
            await self._send(data)
        chunks: list[tuple[int, bytearray]] = []
        flags = code = 0
        while not flags & _FLAG_DONE and not code:
            header = await self._receive(16)
            magic, flags, kind = struct.unpack_from(">IHH", header)
            if magic == _SIMPLE_REPLY_MAGIC:
                flags, code = _FLAG_DONE, int.from_bytes(header[4:8])
                continue
            payload = await self._receive(int.from_bytes(await self._receive(4)))
            code = int.from_bytes(payload[:4]) if kind & _CHUNK_ERROR else 0
            chunks.append((kind, payload))
        if code:
            raise NbdError(f"{os.strerror(code)} at byte {offset} of the disk")
        return chunks

    async def _send(self, data: Buffer) -> None:
        try:
            await self._stream.send_all(data)
        except trio.BrokenResourceError as error:
            raise NbdError("qemu-nbd has ended") from error

    async def _receive(self, length: int) -> bytearray:
        data = bytearray(length)
        rest = memoryview(data)
        while rest:
            try:
                count = await self._stream.socket.recv_into(rest)
            except ConnectionError:
                count = 0
            if not count:
                raise NbdError("qemu-nbd has ended")
            rest = rest[count:]
        return data
