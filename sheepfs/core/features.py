"""Features: what a daemon announces that it can do, for changes that need it of all daemons."""

from __future__ import annotations

CLASSES = "classes"
"""As the leader, it places data by device class."""
PACKS = "packs"
"""It stores cold data."""
COLD_DELETE = "cold-delete"
"""It respects that a cold pool is closed, and lets it leave the map."""

FEATURES = f"{CLASSES} {PACKS} {COLD_DELETE}"
"""Those of this version, as they are announced."""
