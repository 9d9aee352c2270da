"""Which groups may begin to move to other nodes now: a few at a time.

Pure. Moves are made for balance, to empty a node, or to spread over zones; a group that lacks a
copy does not move, it recovers, and that is never held back.

Always holds:
- A move begins only in a group that has all its copies, and ends before the group's next move.
- No node takes part in more than `PER_NODE` changes of groups because of moves, and no more than
  `ALL` groups change at a time, or one for each node if that is more. Recovery counts, so moves
  wait for it, never the other way. Only nearly empty groups move in larger batches (`speed`).
- A move that has not begun is not stored: the next decision plans it again from the map.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable
from typing import NamedTuple

PER_NODE = 4
"""As many groups as a node resyncs at a time, so that no move has to queue."""
ALL = 64


class Move(NamedTuple):
    """A group that could begin to move.

    Attributes:
        nodes: those that would take part: the current members and the new ones.
        empties: it moves away from a node that is to be emptied.
    """

    pool: int
    pg: int
    nodes: frozenset[int]
    empties: bool


def to_begin(
    pending: Iterable[Move],
    under_way: Iterable[Collection[int]],
    node_count: int = 0,
    speed: int = 1,
) -> set[tuple[int, int]]:
    """Return (pool, pg) of the moves that begin now.

    `under_way`: for each group with a resync in progress, the nodes that take part.
    `speed`: a factor for both limits (storaged.leader.promotions).
    """
    busy: Counter[int] = Counter()
    count = 0
    for nodes in under_way:
        busy.update(nodes)
        count += 1
    begun = set()
    for move in sorted(pending, key=lambda move: (not move.empties, move.pool, move.pg)):
        if count >= max(ALL, node_count) * speed:
            break
        if all(busy[node] < PER_NODE * speed for node in move.nodes):
            busy.update(move.nodes)
            count += 1
            begun.add((move.pool, move.pg))
    return begun
