"""Which copies count when the members of a group return. Pure.

A higher version alone proves nothing: a node that was voted out may have a write that was never
acknowledged. So each node records when it last served a group, and with whom. A node is *behind* if
a later record does not name it. The record lies in the data directory, so an older copy of that
directory has an older record, and cannot call newer ones behind.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Any, NamedTuple

from sheepfs.core.geometry import pg_of

Group = tuple[int, int]
"""Pool and number."""


class Served(NamedTuple):
    """A group's `changed` epoch and `sync` members, as a node last served it; epoch 0: never."""

    epoch: int = 0
    sync: tuple[int, ...] = ()

    @classmethod
    def parse(cls, row: Any) -> Served:
        """Read its JSON. Raises one of MALFORMED."""
        return cls(int(row[0]), tuple(map(int, row[1])))


class Offer(NamedTuple):
    """One node's copy of an object. The best one sorts last."""

    version: int
    is_clean: bool
    node: int


@dataclass(slots=True)
class Baseline:
    """What a group had when it went on without comparing with one of its nodes.

    Later writes hide that they built on less than that node has. The baseline still shows it.

    Attributes:
        epoch: in which the group went on.
        witnesses: the records of the nodes that were compared. One of epoch 0, which calls nobody
            behind, has the nodes that have missed no flush according to the map.
        versions: object -> its version then; 0: its header was lost.
    """

    epoch: int
    witnesses: list[Served]
    versions: dict[int, int]

    @classmethod
    def parse(cls, epoch: Any, witnesses: Any, versions: Any) -> Baseline:
        """Read its JSON. Raises one of MALFORMED."""
        records = [Served.parse(row) for row in witnesses]
        return cls(int(epoch), records, {int(oid): int(version) for oid, version in versions})

    def split(self, count: int) -> defaultdict[int, Baseline]:
        """Return its part for each of `count` groups, by number."""
        parts = defaultdict[int, Baseline](lambda: Baseline(self.epoch, self.witnesses, {}))
        for oid, version in self.versions.items():
            parts[pg_of(oid, count)].versions[oid] = version
        return parts

    def has_all_flushes(self, node: int) -> bool:
        """Return whether no flush can have succeeded without a node."""
        return any(not each.epoch and node in each.sync for each in self.witnesses)

    def hides(self, offers: Mapping[int, Offer], own: Mapping[int, int]) -> bool:
        """Return whether the group has written over less than a node offers.

        The record of that use may be missing: it is saved in the background.
        """
        return any(
            self.versions.get(oid, 0) < offer.version < own.get(oid, 0)
            for oid, offer in offers.items()
        )


def is_behind(node: int, own: Served, others: Iterable[Served]) -> bool:
    """Return whether the group is known to have served without a node since its record `own`."""
    return any(other.epoch > own.epoch and node not in other.sync for other in others)


def better_copies(
    own: Mapping[int, int], offers: Iterable[tuple[int, Offer]]
) -> dict[int, list[Offer]]:
    """Return object -> the copies that are newer than the version in `own`, the best first."""
    better: dict[int, list[Offer]] = {}
    for oid, offer in offers:
        if offer.version > own.get(oid, 0):
            better.setdefault(oid, []).append(offer)
    return {oid: sorted(found, reverse=True) for oid, found in better.items()}
