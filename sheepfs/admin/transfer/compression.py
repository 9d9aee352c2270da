"""gzip, xz, bzip2, zstd and lz4 as streams, in bounded memory.

The libraries' file classes are not used: they ignore a damaged later member of a stream, or have
no limit on memory.
"""

from __future__ import annotations

import bz2
import lzma
import zlib
from collections.abc import Iterator
from typing import Any, Protocol

from sheepfs.admin.transfer.image_formats import ImageError, shown
from sheepfs.admin.transfer.sources import Source
from sheepfs.core.wire import Buffer
from sheepfs.core.zstd import zstd_module
from sheepfs.runtime.units import format_size

MAX_WINDOW_BYTES = 256 << 20
"""Of one decompressor: enough for `xz -9` and `zstd --ultra -22`."""
MAX_UNPACKED_BYTES = 64 << 40
"""Of one compressed stream."""
_STEP = 1 << 20


class Compressor(Protocol):
    """What the standard library's compressors have in common."""

    def compress(self, data: Buffer, /) -> bytes:
        """Take data; return what is ready of the stream."""

    def flush(self) -> bytes:
        """Return the rest of the stream."""


def _lz4() -> Any:
    import lz4.frame

    return lz4.frame


class _Gunzip:
    """zlib with the interface of the other decompressors."""

    def __init__(self) -> None:
        self._zlib = zlib.decompressobj(zlib.MAX_WBITS | 16)
        self.eof, self.needs_input, self.unused_data = False, True, b""

    def decompress(self, data: bytes, max_length: int) -> bytes:
        result = self._zlib.decompress(self._zlib.unconsumed_tail + data, max_length)
        self.eof, self.unused_data = self._zlib.eof, self._zlib.unused_data
        self.needs_input = len(result) < max_length
        return result


class _Lz4Compressor:
    def __init__(self) -> None:
        self._frame = _lz4().LZ4FrameCompressor(content_checksum=True)
        self._header = self._frame.begin()

    def compress(self, data: Buffer, /) -> bytes:
        header, self._header = self._header, b""
        return bytes(header + self._frame.compress(data))

    def flush(self) -> bytes:
        return bytes(self._header + self._frame.flush())


def compressor(kind: str) -> Compressor:
    """Return a compressor with a checksum, at the default level of its program."""
    if kind == "zstd":
        options = {zstd_module().CompressionParameter.checksum_flag: 1}
        made: Compressor = zstd_module().ZstdCompressor(options=options)
        return made
    if kind == "gzip":
        return zlib.compressobj(wbits=zlib.MAX_WBITS | 16)
    if kind == "lz4":
        return _Lz4Compressor()
    return lzma.LZMACompressor() if kind == "xz" else bz2.BZ2Compressor()


def _decompressor(kind: str) -> tuple[Any, type[Exception]]:
    """Return a decompressor for one member, and the error that it raises."""
    if kind == "zstd":
        zstd = zstd_module()
        options = {zstd.DecompressionParameter.window_log_max: MAX_WINDOW_BYTES.bit_length() - 1}
        return zstd.ZstdDecompressor(options=options), zstd.ZstdError
    if kind == "xz":
        return lzma.LZMADecompressor(lzma.FORMAT_XZ, MAX_WINDOW_BYTES), lzma.LZMAError
    if kind == "lz4":
        return _lz4().LZ4FrameDecompressor(), RuntimeError
    return (_Gunzip(), zlib.error) if kind == "gzip" else (bz2.BZ2Decompressor(), OSError)


def decompress(kind: str, source: Source) -> Iterator[bytes]:
    """Yield the contents of all members of a compressed stream.

    Raises:
        ImageError: it is truncated, damaged or beyond a limit.
    """
    data, total = source.read(_STEP), 0
    while data:
        member, damage = _decompressor(kind)
        while not member.eof:
            if member.needs_input and not data and not (data := source.read(_STEP)):
                raise ImageError(f"truncated: its {kind} stream ends after {source.position} bytes")
            try:
                result = member.decompress(data, _STEP)
            except damage as error:
                raise _failure(kind, error) from error
            data, total = b"", total + len(result)
            if total > MAX_UNPACKED_BYTES:
                raise ImageError(f"unpacks to more than {format_size(MAX_UNPACKED_BYTES)}")
            yield result
        # Zeros may pad a member: xz specifies that, and tapes and block devices do it.
        data = (member.unused_data or b"").lstrip(b"\0")
        while not data and (data := source.read(_STEP)):
            data = data.lstrip(b"\0")


def _failure(kind: str, error: Exception) -> ImageError:
    if "memory" in str(error).lower():
        limit = format_size(MAX_WINDOW_BYTES)
        return ImageError(f"its {kind} stream needs more than {limit} of memory: unpack it first")
    return ImageError(f"damaged: its {kind} stream: {shown(str(error))}")
