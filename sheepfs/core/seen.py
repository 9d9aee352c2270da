"""High-water marks of the numbers that etcd allocates."""

from __future__ import annotations

from typing import NamedTuple


class HighestSeen(NamedTuple):
    """The highest number of each kind that somebody knows of; 0: none."""

    epoch: int = 0
    """Of a cluster map."""
    token: int = 0
    """Fencing token of a VDI."""
    layer: int = 0
    """Serial of a layer."""

    @classmethod
    def parse(cls, content: object) -> HighestSeen:
        """Parse the JSON of one (ValueError)."""
        match content:
            case [int(), int(), int()]:
                return cls(*content)
            case _:
                raise ValueError(f"{content!r} is not [epoch, token, layer]")


class LastWrite(NamedTuple):
    """The last transaction that somebody has seen in etcd (`sheepfs.metadata.history`)."""

    number: int = 0
    """How many transactions etcd had counted by then; 0: none was seen."""
    revision: int = 0

    def may_follow(self, earlier: LastWrite) -> bool:
        """Return whether an etcd that had the `earlier` write could now have this as its last."""
        return self == earlier or (
            self.number > earlier.number and self.revision > earlier.revision
        )


class EtcdMemory(NamedTuple):
    """What a program remembers of etcd. Nodes save it, and tell it to programs that start."""

    base: int = 0
    """Of the record `fencing`. An import or accept changes it, which voids the other fields."""
    last_write: LastWrite = LastWrite()
    is_refused: bool = False
    """The program has found etcd restored from older data."""

    @classmethod
    def parse(cls, content: object) -> EtcdMemory:
        """Parse the JSON of one. Anything else, as from an older version, remembers nothing."""
        match content:
            case [int(base), [int(number), int(revision)], bool(is_refused), *_]:
                return cls(base, LastWrite(number, revision), is_refused)
            case _:
                return cls()
