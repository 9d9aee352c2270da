"""What each byte of a file must hold, now and after a crash.

Unlike `disk_model.py` it knows sizes and parts of sectors, but only one request at a time.
"""

from __future__ import annotations

from torture.disk_model import Violation

_PIECE = 4096


def check_bytes(found: bytes, expected: bytes | bytearray, what: str, offset: int = 0) -> None:
    """Raise Violation unless the data that was read at `offset` is as expected."""
    if len(found) != len(expected):
        raise Violation(f"{what}: {len(found)} bytes at {offset} instead of {len(expected)}")
    if found != expected:
        at = next(n for n, byte in enumerate(found) if byte != expected[n])
        raise Violation(f"{what}: byte {offset + at} is {found[at]} instead of {expected[at]}")


class ByteModel:
    """A file between two crashes. Note a change before it is sent: one that fails may be made."""

    def __init__(self, content: bytes = b"") -> None:
        self.content = bytearray(content)
        self.flushed()

    @property
    def size(self) -> int:
        return len(self.content)

    def write(self, offset: int, data: bytes) -> None:
        if offset + len(data) > self.size:
            self.resize(offset + len(data))
        self.content[offset : offset + len(data)] = data
        self._unflushed.append((offset, data))

    def clear(self, offset: int, length: int) -> None:
        """Note a discard, which keeps the size."""
        if offset < self.size:
            self.write(offset, bytes(min(length, self.size - offset)))

    def resize(self, size: int) -> None:
        self.clear(size, self.size)
        del self.content[size:]
        self.content.extend(bytes(size - self.size))
        self._sizes.add(size)

    def flushed(self) -> None:
        """Note the success of a flush."""
        self._flushed = bytes(self.content)
        self._unflushed: list[tuple[int, bytes]] = []
        self._sizes = {self.size}

    def check_crashed(self, found: bytes, what: str) -> None:
        """Raise Violation unless the size and each byte are as flushed, or as changed since."""
        if len(found) not in self._sizes:
            raise Violation(f"{what}: size {len(found)} instead of one of {sorted(self._sizes)}")
        versions = [(0, self._flushed.ljust(len(found), b"\0")), *self._unflushed]
        for start in range(0, len(found), _PIECE):
            piece = found[start : start + _PIECE]
            if any(at <= start and data.startswith(piece, start - at) for at, data in versions):
                continue
            near = [(at, data) for at, data in versions if -_PIECE < start - at < len(data)]
            for n, byte in enumerate(piece, start):
                if not any(0 <= n - at < len(data) and data[n - at] == byte for at, data in near):
                    raise Violation(f"{what}: flushed data is missing: byte {n} is {byte}")
