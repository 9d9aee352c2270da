"""What `stat` shows of a VDI.

Always holds: a file that may have data shows at least one block, whatever its record says.
`tar --sparse` takes a file without blocks for one hole, and reads none of it.
"""

from __future__ import annotations

from sheepfs.core.backend import Attributes
from sheepfs.core.geometry import BLOCK_SIZE
from sheepfs.core.records import SnapshotRecord, VdiRecord


def shown_space(record: VdiRecord | SnapshotRecord, *, is_written: bool = False) -> int:
    """Return the used bytes to show. `is_written`: there may be data that the record lacks."""
    may_have_data = record.size and (record.maps or is_written)
    return max(record.allocated, BLOCK_SIZE) if may_have_data else record.allocated


def vdi_attributes(name: str, record: VdiRecord, *, is_written: bool) -> Attributes:
    """Return a VDI's file attributes. `is_written`: see `shown_space`."""
    return Attributes(
        record.id, name, record.size, shown_space(record, is_written=is_written), record.mode,
        record.uid, record.gid, record.modified, record.changed, False, record.family,
    )  # fmt: skip
