"""When a holder may save a larger size than its file has.

Always holds: only for a qcow2 image that QEMU grows. The holder's death leaves zeros at the file's
end, which QEMU ignores there. Other formats may keep a footer at the end.
Source: docs/internals/data-path.md.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial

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
        self._size = 0
        """After the last growth."""
        self._question: object | None = None
        """Stands for the read of the header whose answer counts."""
        self._is_qcow2 = False

    def is_allowed(self, old_size: int, size: int) -> bool:
        """Answer for a file that has just grown; False until its header has been read."""
        if old_size != self._size:
            # After a truncation or a rollback, the file may have another format.
            self._question, self._is_qcow2 = None, False
        self._size = size
        # A quota would count the added bytes.
        if self._quota.may_apply or not self._quota.is_written_by_qemu():
            return False
        if self._question is None:
            self._question = object()
            self._read(0, len(_QCOW2_STARTS[0]), partial(self._take_header, self._question))
        return self._is_qcow2

    def _take_header(self, question: object, code: int, buffers: Sequence[Buffer]) -> None:
        if question is self._question:
            self._is_qcow2 = not code and b"".join(buffers) in _QCOW2_STARTS
