"""Layouts: whether some nodes can hold a code, and which losses it survives on them.

Pure. Always holds:
- A stripe fits if its k+m slots can be on different nodes, at most m in one zone (C2).
- Nodes of weight 0 do not count.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from typing import NamedTuple

from sheepfs.core.placement import AnyCandidate, place
from sheepfs.core.stripes import Code


class Tolerance(NamedTuple):
    """What a code survives on given nodes.

    Attributes:
        zones: how many zones may be lost at once, whichever they are.
        nodes: how many nodes (disks) may be lost at once, instead of those zones.
        has_spare: after the loss of any one zone, the others can take all its shards.
    """

    zones: int
    nodes: int
    has_spare: bool


def default_code(nodes: Mapping[int, AnyCandidate]) -> Code:
    """Return 4+2 from seven zones, 2+2 from five, and else 1+2, which may not fit either."""
    zones = len({node.zone for node in nodes.values() if node.weight > 0})
    return Code(4 if zones >= 7 else 2 if zones >= 5 else 1, 2)


def capacity(code: Code, nodes: Mapping[int, AnyCandidate]) -> int:
    """Return how many of a stripe's slots the nodes can take."""
    return min(code.shards, _usable(code, nodes).total())


def shortfall(code: Code, nodes: Mapping[int, AnyCandidate]) -> str:
    """Return what is missing for the nodes to hold the code, for people; empty if nothing is."""
    missing = code.shards - capacity(code, nodes)
    if not missing:
        return ""
    zones = -(-code.shards // code.parity)
    new_zones = zones - len(_usable(code, nodes))
    advice = f"add {_counted(missing, 'node')}"
    if new_zones > 0:
        advice += f", so that there {'is' if new_zones == 1 else 'are'} "
        advice += f"at least {_counted(new_zones, 'more zone')}"
    return (
        f"{code} needs {code.shards} nodes in at least {zones} zones, and counts at most "
        f"{code.parity} in each zone: {advice}"
    )


def tolerance(code: Code, nodes: Mapping[int, AnyCandidate]) -> Tolerance | None:
    """Return what every stripe survives once its moves have ended; None if it does not fit."""
    if capacity(code, nodes) < code.shards:
        return None
    # Rows differ in which zones have the most slots, but not in how many these have.
    (row,) = place(nodes, code.shards, 1)
    slots = sorted(Counter(nodes[n].zone for n in row).values(), reverse=True)
    zones = max(count for count in range(code.parity + 1) if sum(slots[:count]) <= code.parity)
    usable = _usable(code, nodes)
    return Tolerance(zones, code.parity, usable.total() - max(usable.values()) >= code.shards)


def _usable(code: Code, nodes: Mapping[int, AnyCandidate]) -> Counter[str]:
    """Return how many slots of one stripe each zone can take."""
    sizes = Counter(node.zone for node in nodes.values() if node.weight > 0)
    return Counter({zone: min(size, code.parity) for zone, size in sizes.items()})


def _counted(count: int, noun: str) -> str:
    return f"{count} {noun}{'' if count == 1 else 's'}"
