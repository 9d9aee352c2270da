"""Spread: how many members of one group a rack and a zone may have. Pure.

Always holds:
- Racks never cost a zone: the limits of zones are the same with and without racks.
- Within them, members are spread over the racks as evenly as possible.
- A zone without a rack is bound by no rack's limit, and changes none. So neither the first host
  that gets a rack nor the last one without is given a member of every group.
- An absent zone keeps its place: no other zone gets more members of a group because of it.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping, Sequence
from typing import NamedTuple


class Places(NamedTuple):
    """How many members a group can have now, and how many of them one zone may have."""

    members: int
    in_one_zone: int


def places_for(copies: int, present: Iterable[str], absent: Iterable[str]) -> Places:
    """Return the places for a group's copies.

    Args:
        present: the zone of each node that can take a copy.
        absent: the zone of each node that is down, but has not been removed.
    """
    sizes = Counter(present)
    known = sizes + Counter(absent)

    def room(zones: Counter[str], most: int) -> int:
        return sum(min(size, most) for size in zones.values())

    most = next((n for n in range(1, copies) if room(known, n) >= copies), copies)
    return Places(min(copies, room(sizes, most)), most)


class Spread:
    """The fewest and the most members of a group in each zone and rack.

    Args:
        sizes: zone -> its nodes, of which there are at least `copies` in all.
        racks: zone -> its rack, if it has one. The others form the rack without a name.
    """

    def __init__(self, sizes: Mapping[str, int], racks: Mapping[str, str], copies: int) -> None:
        self.copies = copies
        self.low, self.high = _level(dict.fromkeys(sizes, 0), sizes, copies)
        self.rack = {zone: racks.get(zone, "") for zone in sizes}
        if len(set(racks.values())) < 2:
            self.rack = dict.fromkeys(sizes, "")
        self.zones_in: dict[str, list[str]] = defaultdict(list)
        for zone, rack in self.rack.items():
            self.zones_in[rack].append(zone)
        self.has_racks = len(self.zones_in) > 1
        self._least = {r: sum(self.low[z] for z in zones) for r, zones in self.zones_in.items()}
        most = {r: sum(self.high[z] for z in zones) for r, zones in self.zones_in.items()}
        named = {rack: count for rack, count in most.items() if rack}
        self.rack_low, self.rack_high = _level(self._least, named, copies)
        if "" in most:
            self.rack_low, self.rack_high[""] = self._least, most[""]
        self._owed = {rack: low for rack, low in self.rack_low.items() if low}

    def closed(self, zones: Sequence[str]) -> set[str]:
        """Return the zones that may not take one more member of a group that has a gap.

        Args:
            zones: of its members.
        """
        closed = {zone for zone in zones if zones.count(zone) >= self.high[zone]}
        if not (self.has_racks or self._owed):
            return closed
        # What each rack has, or must yet get for the sake of its zones.
        bound = {rack: self._least[rack] for rack in self._owed}
        for zone, count in Counter(zones).items():
            rack = self.rack[zone]
            bound[rack] = bound.get(rack, 0) + max(0, count - self.low[zone])
        is_tight = sum(max(n, self.rack_low[rack]) for rack, n in bound.items()) >= self.copies
        limit = self.rack_low if is_tight else self.rack_high
        for rack in self.zones_in if is_tight else bound:
            if bound.get(rack, 0) >= limit[rack]:
                inside = self.zones_in[rack]
                if self._least[rack]:
                    inside = [zone for zone in inside if zones.count(zone) >= self.low[zone]]
                closed.update(inside)
        return closed

    def are_apart(self, zones: Sequence[str]) -> bool:
        """Return whether members in these zones share nothing, so that they surely fit."""
        domains = {self.rack[zone] for zone in zones} if self.has_racks else set(zones)
        return len(domains) == len(zones) <= self.copies and not self._owed


def _level(
    least: Mapping[str, int], most: Mapping[str, int], copies: int
) -> tuple[dict[str, int], dict[str, int]]:
    """Return the fewest and the most members in each domain, if all fill up at the same pace."""

    def filled(level: int) -> dict[str, int]:
        return {name: max(least[name], min(count, level)) for name, count in most.items()}

    level = next((n for n in range(1, copies) if sum(filled(n).values()) >= copies), copies)
    return filled(level - 1), filled(level)
