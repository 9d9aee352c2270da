"""Racks: the failure domain above zones. Pure.

Always holds: placement sees each zone in at most one rack, whatever its nodes say.
"""

from __future__ import annotations

import re
from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass

from sheepfs.core.errors import UsageError
from sheepfs.core.quoting import excerpt
from sheepfs.core.record_format import Record

AUTO = "auto"
"""In place of a name: what the node's daemon was started with."""


@dataclass(frozen=True, slots=True)
class RackRecord(Record):
    """`settings/racks/<id>`: a node's rack; optional."""

    id: int
    announced: str = ""
    """What its daemon was last started with."""
    wanted: str = ""
    """What an operator has set instead."""

    @property
    def rack(self) -> str:
        """The one that counts; empty: none."""
        return self.wanted or self.announced


def check_rack(text: str) -> str:
    """Return a rack's name, which needs no quotes in a settings file. Raises UsageError."""
    if text == AUTO:
        raise UsageError(f"a rack cannot be called {AUTO}")
    if not isinstance(text, str) or not re.fullmatch(r"\w[\w.:/-]{0,62}", text):
        raise UsageError(f"rack {excerpt(text)}: use 1 to 63 letters, digits and . _ - : /")
    return text


def racks_of_zones(nodes: Iterable[tuple[str, str]]) -> dict[str, str]:
    """Return zone -> the rack that most of its nodes name, if any does. `nodes`: (zone, rack)."""
    named: dict[str, Counter[str]] = defaultdict(Counter)
    for zone, rack in nodes:
        if rack:
            named[zone][rack] += 1
    return {zone: max(sorted(racks), key=racks.__getitem__) for zone, racks in named.items()}


def vital_racks(rows: Iterable[Collection[int]], racks: Mapping[int, str], needed: int) -> set[str]:
    """Return the racks without which some row has fewer than `needed` nodes."""
    kinds = {tuple(racks.get(node, "") for node in row) for row in rows}
    return {rack for row in kinds for rack in row if rack and len(row) - row.count(rack) < needed}
