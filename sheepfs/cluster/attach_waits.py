"""Reports a program that waits for its disk to be attached as stalled (I12)."""

from __future__ import annotations

from sheepfs.replication.stalls import StallWatch


class AttachWait:
    """One disk's wait for an attach; implements `sheepfs.replication.stalls.Waits`.

    Attributes:
        why: what the attach waits for; empty once it has ended.
    """

    def __init__(self, vdi: int) -> None:
        self.why = ""
        self.watch = StallWatch(vdi, self)

    @property
    def oldest(self) -> object:
        """See `Waits`."""
        return self if self.why else None

    def why_stalled(self) -> str:
        """See `Waits`."""
        return f"waiting to be attached: {self.why}"
