"""When a holder may save a larger size than its file has.

Always holds: only for a qcow2 image that QEMU grows. The holder's death leaves zeros at the file's
end, which QEMU ignores there. Other formats may keep a footer at the end.
Source: docs/internals/data-path.md.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

from sheepfs.core.backend import ReadDone
from sheepfs.core.wire import Buffer
from sheepfs.volume.quota_reservation import QuotaReservation

_QCOW2_STARTS = (b"QFI\xfb\0\0\0\2", b"QFI\xfb\0\0\0\3")
"""The magic number, and the format's version."""


class SizeRounding:
    """The decision for one attach."""

    def __init__(self, quota: QuotaReservation, read: Callable[[int, int, ReadDone], None]) -> None:
        self._quota = quota
        self._read = read
        self._is_asked = False
        self._is_qcow2 = False

    def is_allowed(self) -> bool:
        """Answer for a file that has just grown; False until its header has been read."""
        # A quota would count the added bytes.
        if self._quota.may_apply or not self._quota.is_written_by_qemu():
            return False
        if not self._is_asked:
            self._is_asked = True
            self._read(0, len(_QCOW2_STARTS[0]), self._take_header)
        return self._is_qcow2

    def _take_header(self, code: int, buffers: Sequence[Buffer]) -> None:
        self._is_qcow2 = not code and b"".join(buffers) in _QCOW2_STARTS
