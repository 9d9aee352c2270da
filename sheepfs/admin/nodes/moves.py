"""The words for a disk's unfinished move."""

from __future__ import annotations

from sheepfs.core.pools import describe_pool
from sheepfs.core.quoting import command
from sheepfs.core.records import VdiRecord


def describe_move(record: VdiRecord) -> str:
    """Return what the disk is doing, such as `moving to 3 copies`; empty if it has no move."""
    parts = [f"moving to {describe_pool(record.target_pool)}"] if record.changes_pool else []
    if record.is_flattening:
        parts.append("being flattened")
    return " and ".join(parts)


def cancel_command(name: str) -> str:
    """Return the command that cancels a disk's move."""
    return command("sheepctl vdi cancel-move", name)
