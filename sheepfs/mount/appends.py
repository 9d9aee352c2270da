"""Choosing the offset of O_APPEND writes.

The kernel takes the offset from its cached size without asking. Another host may have grown the VDI
since.

Always holds:
- An append never overwrites data that was in the VDI when this mount attached it, or that was
  appended since.
"""

from __future__ import annotations


class Appends:
    """The appends to one VDI since this mount attached it.

    Args:
        end: size of the VDI at the attach, in bytes.
    """

    __slots__ = ("_end", "_next", "_shift")

    def __init__(self, end: int = 0) -> None:
        self._end = end
        """The next append must not start before this offset."""
        self._next = 0
        """The kernel's next offset, if it has not learned the size meanwhile."""
        self._shift = 0

    def place(self, offset: int, size: int, end: int) -> int:
        """Return where to write `size` bytes that the kernel has for `offset`.

        One append may arrive as several requests in flight at once. No other append arrives until
        they are complete.

        Args:
            end: size of the VDI, in bytes.
        """
        if offset != self._next:
            self._shift = max(end - offset, 0) if offset < self._end else 0
        self._next = offset + size
        self._end = self._next + self._shift
        return offset + self._shift
