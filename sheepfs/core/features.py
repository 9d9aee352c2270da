"""Features: what a daemon announces that it can do, for changes that need it of all daemons."""

from __future__ import annotations

CLASSES = "classes"
"""As the leader, it places data by device class."""
PACKS = "packs"
"""It stores cold data."""
COLD_DELETE = "cold-delete"
"""It respects that a cold pool is closed, and lets it leave the map."""
STANDBY = "standby"
"""It takes no write for a group that the map marks as unwritten, and peers if it takes one over."""
SCALE = "scale"
"""It follows split groups, wide layer ids and maps that etcd holds in parts. Clients need it too,
once the map requires it."""

FEATURES = f"{CLASSES} {PACKS} {COLD_DELETE} {STANDBY} {SCALE}"
"""Those of this version, as they are announced."""
UPGRADE = "this cluster needs a newer version of sheepfs: upgrade this host"
"""Why a program that lacks a required feature is refused."""
