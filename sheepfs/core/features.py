"""Features: what a daemon announces that it can do, for changes that need it of all daemons."""

from __future__ import annotations

CLASSES = "classes"
"""As the leader, it places data by device class."""
PACKS = "packs"
"""It stores cold data."""

FEATURES = f"{CLASSES} {PACKS}"
"""Those of this version, as they are announced."""
