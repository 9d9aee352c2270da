"""What a joining node knows of its copies, and which it must resync: pure.

A copy is *in sync* when it equals a sync member's.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Iterable
from dataclasses import dataclass, field
from typing import NamedTuple, Protocol

from sheepfs.core.geometry import layer_of, serial_of
from storaged.replica.gate import Gate
from storaged.replica.object_ids import ObjectIds


class JoinedGroup(NamedTuple):
    """A group that a node joins, or has joined, as of the group's change in epoch `changed`."""

    pool: int
    pg: int
    changed: int


@dataclass(slots=True, eq=False)
class Join:
    """What a joining node knows of its copies of one group.

    Attributes:
        group: when it changes, all of this is invalid.
        knows_fences: the node has learned who was fenced while it was away, and takes changes.
        in_sync: objects found or made equal to a sync member's since the node began to join.
            Changes keep them so.
        missed: other objects -> the newest version that this node acknowledged without having
            it, because a sync member has it: the copy to come must be as new, unless a holder
            undoes the change. 0: any will do.
        is_complete: everything is in sync, and the leader may have been told. From then on the
            node may miss nothing.
    """

    group: JoinedGroup
    knows_fences: bool = False
    in_sync: ObjectIds = field(default_factory=ObjectIds)
    missed: dict[int, int] = field(default_factory=dict)
    is_complete: bool = False
    is_durable: bool = False
    """The copied data is durable too, so the node reports the group as resynced."""
    too_large: dict[int, int] = field(default_factory=dict)
    """Objects whose patches found no room -> their sizes at the source then."""
    voided: int = 0
    """How often `void` was called."""
    lacked: Counter[int] = field(default_factory=Counter)
    """Object -> `voided` after the last call for that object."""
    had_objects: bool | None = None
    """Whether the node had objects of the group when it began to join; None if it does not join."""

    def resynced(self, oid: int) -> None:
        """An object equals a sync member's."""
        self.in_sync.add(oid)
        self.missed.pop(oid, None)

    def miss(self, oid: int, version: int) -> None:
        """An object lacks a change; a sync member has this version of it."""
        self.in_sync.discard(oid)
        self.missed[oid] = max(version, self.missed.get(oid, 0))

    def lack(self, oid: int) -> None:
        """An object must be copied again; the changes it missed may have been rolled back."""
        self.in_sync.discard(oid)
        self.missed[oid] = 0
        self.void(oid)

    def void(self, oid: int) -> None:
        """No copy or listed version of an object counts that was asked for until now.

        It may have a version that `missed` would not refuse, such as a higher one than the source
        has by now.
        """
        self.voided += 1
        self.lacked[oid] = self.voided


class Joins:
    """What a node knows of the groups that it joins.

    Whenever a group changes, the node starts over: it may have been out of the group in an epoch
    that it never saw.

    Args:
        has_objects: (pool, pg) -> whether the node stores any object of that group.
    """

    def __init__(
        self, gate: Gate, has_objects: Callable[[int, int], bool] = lambda pool, pg: False
    ) -> None:
        self._gate = gate
        self._has_objects = has_objects
        self._joins: dict[tuple[int, int], Join] = {}

    def of(self, oid: int) -> Join:
        """Return what is known of an object's group."""
        return self.of_group(*self._gate.place_of(oid))

    def of_group(self, pool: int, pg: int) -> Join:
        """Return what is known of a group."""
        changed = self._gate.map.pools[pool][pg].changed
        known = self._joins.get((pool, pg))
        if known is None or known.group.changed != changed:
            had_objects = self._had_objects(pool, pg, known)
            known = Join(JoinedGroup(pool, pg, changed), had_objects=had_objects)
            self._joins[pool, pg] = known
        return known

    def _had_objects(self, pool: int, pg: int, before: Join | None) -> bool | None:
        if self._gate.node not in self._gate.map.pools[pool][pg].joining:
            return None
        # What an unfinished join has copied does not make the group the node's own.
        if before is not None and before.had_objects is not None and not before.is_complete:
            return before.had_objects
        return self._has_objects(pool, pg)

    def current(self) -> list[Join]:
        """Return the `Join` of each group that the node joins now, and forget all others."""
        node = self._gate.node
        joins = [
            self.of_group(pool, pg)
            for pool, pg in self._gate.map.groups_of(node)
            if node in self._gate.map.pools[pool][pg].joining
        ]
        self._joins = {join.group[:2]: join for join in joins}
        return joins

    def resynced_groups(self) -> list[JoinedGroup]:
        """Return the groups that the node joins and has durably resynced."""
        joins = self._joins.values()
        return [join.group for join in joins if join.is_durable and self.is_current(join)]

    def is_current(self, join: Join) -> bool:
        """Return whether the node still joins a group that has not changed since."""
        pool, pg, changed = join.group
        group = self._gate.map.pools[pool][pg]
        return group.changed == changed and self._gate.node in group.joining


class Copy(Protocol):
    """What the comparison reads of a listed object."""

    @property
    def oid(self) -> int: ...
    @property
    def version(self) -> int: ...
    @property
    def lineage(self) -> int: ...
    @property
    def damaged(self) -> bool: ...


class Plan(NamedTuple):
    """Objects to resync, objects found equal, and strays: the sync member does not have them."""

    resync: list[int]
    equal: list[int]
    strays: list[int]


def plan(
    ours: Iterable[Copy],
    theirs: Iterable[Copy],
    in_sync: Collection[int],
    missed: Collection[int] = (),
) -> Plan:
    """Compare this node's objects of a group with a sync member's.

    Objects `in_sync` are skipped. Those in `missed` lack a change here, whatever the lists say.
    """
    own = {copy.oid: copy for copy in ours}
    resync, equal, seen = [], [], set()
    for copy in theirs:
        seen.add(copy.oid)
        mine = own.get(copy.oid)
        if copy.oid in in_sync:
            continue
        if (
            mine is not None
            and not (mine.damaged or copy.damaged)
            and (mine.version, mine.lineage) == (copy.version, copy.lineage)
            and copy.oid not in missed
        ):
            equal.append(copy.oid)
        else:
            resync.append(copy.oid)
    resync += [oid for oid in missed if oid not in seen]
    strays = [oid for oid in own if not (oid in seen or oid in in_sync or oid in missed)]
    return Plan(resync, equal, strays)


def waves(oids: Iterable[int], missed: Collection[int] = ()) -> list[list[int]]:
    """Put objects in the order in which they may be copied, each wave after the one before.

    A child comes after the parents that it may share blocks with: objects of earlier layers.
    Within a wave, what clients write to comes first.
    """
    by_serial: dict[int, list[int]] = {}
    for oid in oids:
        by_serial.setdefault(serial_of(layer_of(oid)), []).append(oid)
    return [
        sorted(by_serial[serial], key=lambda oid: oid not in missed) for serial in sorted(by_serial)
    ]
