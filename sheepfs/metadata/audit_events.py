"""The events that say what a user has changed, worded alike by the API and by mounts."""

from __future__ import annotations

from typing import NamedTuple

from sheepfs.runtime.units import format_size

AUDITED = frozenset(("deleted", "purged", "resized", "rolled-back", "console"))


class Change(NamedTuple):
    """What was done to a disk or snapshot. `text` is a sentence without its subject."""

    event: str
    name: str
    id: int
    text: str

    def details(self, user: str) -> dict[str, str]:
        """Return the fields of its event."""
        return {"user": user, "name": self.name, "id": str(self.id)}


def deleted(name: str, item: int, *, for_good: bool = False, snapshots: int = 0) -> Change:
    """Describe a deletion."""
    more = f" and {snapshots} snapshot{'s' * (snapshots > 1)} of it" if snapshots else ""
    return Change("deleted", name, item, f"deleted {name}{more}{' for good' * for_good}")


def purged(name: str, item: int) -> Change:
    """Describe a deletion from the trash."""
    return Change("purged", name, item, f"purged {name} from the trash")


def resized(name: str, vdi: int, old_bytes: int, new_bytes: int) -> Change:
    """Describe a change of size."""
    old, new = format_size(old_bytes), format_size(new_bytes)
    sizes = f"{old_bytes} to {new_bytes} bytes" if old == new else f"{old} to {new}"
    return Change("resized", name, vdi, f"resized {name} from {sizes}")


def rolled_back(name: str, vdi: int, to: str) -> Change:
    """Describe a rollback."""
    return Change("rolled-back", name, vdi, f"rolled {name} back to {to}")
