"""The protocol level: one number that says which releases of sheepfs can run together.

Level 0 is every release before 64228979, and level 1 begins with that release. Greetings and etcd
records spell a level as words, in a field named `features`, because 64228979 looks for these words.

Always holds: programs below `OLDEST_LEVEL` take no part in a running cluster, but all data that
they stored still opens (I17).
"""

from __future__ import annotations

from collections.abc import Collection

CLASSES, PACKS, COLD_DELETE, STANDBY, SCALE = "classes", "packs", "cold-delete", "standby", "scale"
"""The words that programs of 64228979 expect of a daemon."""
FENCE_RANGES = "fence-ranges"
"""The word of level 2, whose daemons enforce fences for ranges of ids."""
DISK_CLASSES = "disk-classes"
"""The word of level 3, whose programs know pools and object ids with a device class."""
CLAIMS = "claims"
"""The word of level 4, whose mounts end the claims of former members before they flush."""

_LEVEL_WORDS = (SCALE, FENCE_RANGES, DISK_CLASSES, CLAIMS)
"""The word that each level from 1 on adds. To begin a new level, append a word."""
LEVEL = len(_LEVEL_WORDS)
"""The level of this version."""
OLDEST_LEVEL = 1
"""The lowest level that this version works with."""
FEATURES = " ".join((CLASSES, PACKS, COLD_DELETE, STANDBY, *_LEVEL_WORDS))
"""The level of this version, as it is announced."""
REQUIRED = frozenset(_LEVEL_WORDS[:OLDEST_LEVEL])
"""`OLDEST_LEVEL`, as a cluster map requires it. Older programs refuse to read such a map."""
REQUIRED_BY_CLASSES = frozenset(_LEVEL_WORDS[:3])
"""What a cluster map requires from its first pool with a device class on."""

UPGRADE = "this cluster needs a newer version of sheepfs: upgrade this host"
"""What a program is told if its level is too low."""


def level_of(words: Collection[str]) -> int:
    """Return the protocol level that these words spell, up to the level of this version."""
    return sum(word in words for word in _LEVEL_WORDS)


def is_too_old(features: str) -> bool:
    """Return whether a program that announces these words is below `OLDEST_LEVEL`."""
    return level_of(features.split()) < OLDEST_LEVEL
