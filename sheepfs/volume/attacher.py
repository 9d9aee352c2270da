"""The etcd side of holding a VDI, as an open volume needs it."""

from __future__ import annotations

from typing import Protocol

from sheepfs.core.records import Purpose, VdiRecord
from sheepfs.metadata.attach import Attachment


class Attacher(Protocol):
    """The etcd side of holding a VDI (sheepfs.cluster.cluster)."""

    is_leaving: bool
    """The process is handing the mount over to the next one."""

    async def attach(self, vdi: int, purpose: Purpose) -> Attachment:
        """Become the one holder; every node refuses the former one on return."""
        ...

    async def is_kept_in_order(self, vdi: int) -> bool:
        """Return whether the VDI is locked for any purpose other than a resync."""
        ...

    async def is_used_elsewhere(self, vdi: int) -> bool:
        """Return whether another mount holds the VDI for programs that write to it."""
        ...

    async def read_record(self, vdi: int) -> tuple[str, VdiRecord]:
        """Return a VDI's name and record as they are now. Raises VdiNotFoundError."""
        ...

    async def use(self, attachment: Attachment) -> None:
        """Say in etcd that programs use the VDI, which was held for something else."""
        ...

    async def save(self, attachment: Attachment, record: VdiRecord) -> None:
        """Keep size and usage in etcd."""
        ...

    async def detach(
        self, attachment: Attachment, record: VdiRecord | None, *, clean: bool, dropped: bool
    ) -> None:
        """Let others attach.

        Args:
            record: to be kept in etcd; None: what is there stays as it is.
            dropped: objects of frozen layers may be dead now.
        """
        ...

    async def freeze_former(self, attachment: Attachment) -> None:
        """Have the record's `next` be the VDI's only open layer, and ask for a reclaim."""
        ...

    async def is_protected(self, family: int, layer: int) -> bool:
        """Return whether a map that was lost, and may come back, could name a layer's objects."""
        ...

    async def want_reclaim(self, family: int, vdi: int | None = None) -> None:
        """Request a reclaim of a family's unused objects."""
        ...
