"""A limit on the receive buffers of many connections: each grows to its largest frame."""

from __future__ import annotations

from sheepfs.net.connection import Connection

KEPT_BYTES = 64 << 20


class BufferBudget:
    """Shrinks the buffers that grew longest ago. Those that hold part of a frame are spared."""

    def __init__(self) -> None:
        self._sizes: dict[Connection, int] = {}
        self._total_bytes = 0

    def resized(self, connection: Connection, size_bytes: int) -> None:
        """Serve as `Connection.on_resize`."""
        self._total_bytes += size_bytes - self._sizes.pop(connection, 0)
        if not size_bytes:
            return
        for other in list(self._sizes) if self._total_bytes > KEPT_BYTES else ():
            if other.shrink():
                self._total_bytes -= self._sizes.pop(other)
                if self._total_bytes <= KEPT_BYTES:
                    break
        self._sizes[connection] = size_bytes
