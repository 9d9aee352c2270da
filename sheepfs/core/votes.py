"""Counting hosts instead of nodes. Pure.

The nodes of a host share its power and its network link. They fail together, and make the same
mistakes about other hosts. So a host, that is a zone, has one vote, however many drives it has.

Always holds:
- The nodes of a zone share its vote equally, so two sides of a partition never both have a
  majority. If all nodes are in one zone, a majority of its vote is a majority of the nodes.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from fractions import Fraction
from typing import NamedTuple

from sheepfs.core.clustermap import Node


class Votes(NamedTuple):
    """So many votes of so many hosts."""

    given: Fraction
    hosts: int

    @property
    def is_majority(self) -> bool:
        """Whether more than half of the votes are given."""
        return 2 * self.given > self.hosts


def count_votes(nodes: Iterable[tuple[str, bool]]) -> Votes:
    """Count the votes of nodes, each given as its zone and whether it votes yes."""
    voting = list(nodes)
    sizes = Counter(zone for zone, _ in voting)
    yes = Counter(zone for zone, is_yes in voting if is_yes)
    return Votes(sum((Fraction(yes[zone], sizes[zone]) for zone in yes), Fraction()), len(sizes))


def across_hosts(nodes: Iterable[Node]) -> list[Node]:
    """Order nodes so that the first few are on as many hosts as possible."""
    seen: Counter[str] = Counter()

    def turn(node: Node) -> int:
        seen[node.zone] += 1
        return seen[node.zone]

    return sorted(nodes, key=turn)
