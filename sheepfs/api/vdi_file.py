"""A disk as a binary file object."""

from __future__ import annotations

import io
import operator
import os
import sys
import threading
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING, TypeVar

from sheepfs.api.loop_thread import Entered, LoopThread
from sheepfs.core.errors import FileError, SheepError

if TYPE_CHECKING:
    from _typeshed import ReadableBuffer, WriteableBuffer

    from sheepfs.admin.disks.open_vdi import OpenVdi

_T = TypeVar("_T")

READ_AHEAD_BYTES = 8192
"""For `readline`, which would otherwise send a request for each byte."""


class VdiFile(io.BufferedIOBase):
    """An open disk or snapshot; see `Vdi.open`. Threads may share it, and share its position.

    Nothing is buffered in this process: `write` returns when all replicas have the data. It is
    durable when `flush` or `close` returns. Errors of the cluster are `FileError`.
    """

    def __init__(
        self,
        loop: LoopThread,
        opened: Entered[OpenVdi],
        mode: str,
        on_close: Callable[[VdiFile], None],
    ) -> None:
        self.name = opened.value.name
        self.mode = mode
        self._loop = loop
        self._opened = opened
        self._on_close = on_close
        self._position = 0
        self._is_closed = self._is_released = False
        self._lock = threading.RLock()

    def __repr__(self) -> str:
        return f"<sheepfs.VdiFile name={self.name!r} mode={self.mode!r}>"

    @property
    def closed(self) -> bool:
        """Whether it is closed; in a forked process it is."""
        return self._is_closed or self._loop.is_inherited

    def _check_open(self) -> None:
        if self.closed:
            raise ValueError("I/O operation on closed file")

    def _check_writable(self) -> None:
        if not self.writable():
            raise io.UnsupportedOperation(f"{self.name} is not open for writing")

    @contextmanager
    def _turn(self) -> Iterator[None]:
        self._check_open()  # First: a fork may have left the lock taken.
        with self._lock:
            self._check_open()
            yield

    def _call(self, work: Callable[[OpenVdi], Awaitable[_T]]) -> _T:
        with _as_file_errors():
            return self._opened.call(work)

    def readable(self) -> bool:
        """Return True."""
        self._check_open()
        return True

    def seekable(self) -> bool:
        """Return True."""
        return self.readable()

    def writable(self) -> bool:
        """Return whether it was opened with `r+b`."""
        self._check_open()
        return "+" in self.mode

    def tell(self) -> int:
        """Return the position."""
        with self._turn():
            return self._position

    def seek(self, offset: int, whence: int = os.SEEK_SET, /) -> int:
        """Set the position, also beyond the end, and return it."""
        offset = operator.index(offset)
        with self._turn():
            if whence == os.SEEK_CUR:
                offset += self._position
            elif whence == os.SEEK_END:
                offset += self._call(lambda vdi: vdi.size())
            elif whence != os.SEEK_SET:
                raise ValueError(f"whence {whence}: use SEEK_SET, SEEK_CUR or SEEK_END")
            if offset < 0:
                raise ValueError(f"negative seek position {offset}")
            self._position = offset
            return offset

    def read(self, size: int | None = -1, /) -> bytes:
        """Read `size` bytes, fewer only at the end; by default all that is left."""
        with self._turn():
            length = -1 if size is None else operator.index(size)
            if length < 0:
                length = max(0, self._call(lambda vdi: vdi.size()) - self._position)
            data = self._read(length)
            self._position += len(data)
            return data

    def _read(self, length: int) -> bytes:
        position = self._position
        return self._call(lambda vdi: vdi.read(position, length))

    def read1(self, size: int = -1, /) -> bytes:
        """Read up to `size` bytes."""
        return self.read(READ_AHEAD_BYTES if size < 0 else size)

    def readline(self, size: int | None = -1, /) -> bytes:
        """Read up to a newline, `size` bytes or the end."""
        line, most = bytearray(), sys.maxsize if size is None or size < 0 else size
        with self._turn():
            while not line.endswith(b"\n"):
                data = self._read(min(READ_AHEAD_BYTES, most - len(line)))
                if not data:
                    break
                data = data[: data.find(b"\n") + 1] or data
                self._position += len(data)
                line += data
        return bytes(line)

    def readinto(self, buffer: WriteableBuffer, /) -> int:
        """Fill a buffer, as `read` does; return the number of bytes."""
        with memoryview(buffer) as whole, whole.cast("B") as view:
            if view.readonly:
                raise TypeError("readinto() needs a writable buffer")
            data = self.read(len(view))
            view[: len(data)] = data
            return len(data)

    def write(self, buffer: ReadableBuffer, /) -> int:
        """Write all of it, or raise. Writing beyond the end grows the disk."""
        # A copy, since an interrupted write goes on after the caller has its buffer back.
        data = buffer if isinstance(buffer, bytes) else memoryview(buffer).tobytes()
        with self._turn():
            self._check_writable()
            position = self._position
            self._call(lambda vdi: vdi.write(position, data))
            self._position += len(data)
            return len(data)

    def truncate(self, size: int | None = None, /) -> int:
        """Shrink or grow the disk, by default to the position, which stays."""
        with self._turn():
            self._check_writable()
            wanted = self._position if size is None else operator.index(size)
            self._call(lambda vdi: vdi.truncate(wanted))
            return wanted

    def flush(self) -> None:
        """Make all that was written durable on every replica, as fsync does, or raise."""
        with self._turn():
            self._call(lambda vdi: vdi.flush())

    def close(self) -> None:
        """Flush and release the disk. It is closed even if that raises.

        After a Ctrl-C the flush goes on: the next call, or the connection's, waits for it again.
        """
        if self._loop.is_inherited:
            return
        with self._lock:
            if self._is_released:
                return
            self._is_closed = True
            try:
                with _as_file_errors():
                    self._opened.leave()
            except Exception:
                self._note_released()
                raise
            self._note_released()

    def _note_released(self) -> None:
        self._is_released = True
        self._on_close(self)


@contextmanager
def _as_file_errors() -> Iterator[None]:
    try:
        yield
    except SheepError as error:
        raise FileError(error) from error
