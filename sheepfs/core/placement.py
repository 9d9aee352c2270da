"""Placement: which nodes should hold each placement group. A pure function of its arguments.

Always holds:
- A PG's members are distinct nodes, over as many zones as there can be: with enough zones no two
  members share one, else the members are spread over all zones as evenly as the zones allow.
- They are spread over racks in the same way (sheepfs.core.spread).
- Every node gets its weight's share, rounded down or up, as far as the spread allows.
- Members move only to fill a gap, to even out a surplus, or to restore the spread.

How: quotas are computed first (weights, cut to what the spread allows, rounded towards what is
there). Gaps are filled and surpluses moved by weighted rendezvous hashing over zones then nodes
among those below their quota; where that is stuck, the shortest chain of moves is taken.
Source: Thaler and Ravishankar, "A name-based mapping scheme for rendezvous" (1996); weights as in
Schindelhain and Schomaker, "Weighted distributed hash tables" (2005).
"""

from __future__ import annotations

import math
from collections import defaultdict, deque
from collections.abc import Callable, Generator, Hashable, Iterable, Iterator, Mapping, Sequence
from functools import lru_cache
from typing import NamedTuple, TypeVar

from xxhash import xxh3_64_intdigest

from sheepfs.core.racks import racks_of_zones
from sheepfs.core.spread import Spread

_WINDOW = 64
"""Most candidates scored for one gap; more would cost time without improving the spread."""
_EPSILON = 1e-9
"""Shares this near to a whole number are whole."""


_Key = TypeVar("_Key", bound=Hashable)


class Candidate(NamedTuple):
    """A node that may hold data. `zone` is its failure domain, `weight` its relative share."""

    zone: str
    weight: float

    @property
    def rack(self) -> str:
        """None. Callers unpack a candidate into two values, so it is no field."""
        return ""


class CandidateInRack(NamedTuple):
    """A candidate whose rack is known."""

    zone: str
    weight: float
    rack: str


AnyCandidate = Candidate | CandidateInRack


def candidate(zone: str, weight: float, rack: str = "") -> AnyCandidate:
    """Return a candidate, with or without a rack."""
    return CandidateInRack(zone, weight, rack) if rack else Candidate(zone, weight)


Rows = Sequence[Sequence[int]]
Plan = Callable[[Mapping[int, AnyCandidate], int, int, Callable[[], Rows]], Rows | None]
"""Like `plan_now`, but it may answer None: not yet."""


def place(
    nodes: Mapping[int, AnyCandidate],
    copies: int,
    pg_count: int,
    previous: Sequence[Sequence[int]] | None = None,
) -> list[tuple[int, ...]]:
    """Return the members that each of `pg_count` placement groups should have.

    Args:
        nodes: candidates; those of weight 0 get nothing unless there are no others.
        copies: members wanted for each PG; with fewer candidates, all are members.
        previous: for each PG the members it has, those to keep first; may be more than `copies`.
    """
    return next(rows for rows in placing(nodes, copies, pg_count, previous) if rows is not None)


def placing(
    nodes: Mapping[int, AnyCandidate], copies: int, pg_count: int, previous: Rows | None = None
) -> Iterator[list[tuple[int, ...]] | None]:
    """Do `place` in short steps: yield None after each, and at last the result."""
    usable = {n: c for n, c in nodes.items() if c.weight > 0}
    usable = usable or {n: c._replace(weight=1.0) for n, c in nodes.items()}
    if len({c.zone for c in usable.values()}) == 1 and all(c.rack for c in usable.values()):
        # A trial on one machine: only its racks tell the nodes apart.
        usable = {n: Candidate(c.rack, c.weight) for n, c in usable.items()}
    copies = min(copies, len(usable))
    if not copies:
        yield [()] * pg_count
        return
    board = _Board(usable, copies, pg_count, previous or [()] * pg_count)
    yield from board.keep_previous()
    board.set_quotas(usable)
    yield from board.fill_gaps()
    yield from board.even_out()
    yield [tuple(row) for row in board.rows]


def plan_now(
    nodes: Mapping[int, AnyCandidate], copies: int, pg_count: int, previous: Callable[[], Rows]
) -> Rows:
    """Return what `place` does, and remember it: most decisions repeat the last one's question."""
    # Order matters only in rows with too many nodes. Sort the others, so that a node that goes down
    # for a while changes nothing.
    rows = tuple(tuple(row if len(row) > copies else sorted(row)) for row in previous())
    return _placed(tuple(sorted(nodes.items())), copies, pg_count, rows)


@lru_cache(maxsize=16)
def _placed(
    nodes: tuple[tuple[int, AnyCandidate], ...], copies: int, pg_count: int, previous: Rows
) -> Rows:
    return place(dict(nodes), copies, pg_count, previous)


class _Board:
    """Rows of members being changed until every quota is met.

    Always holds: every row can still be completed within the spread (`fits` refuses anything else).
    """

    def __init__(
        self,
        nodes: Mapping[int, AnyCandidate],
        copies: int,
        pg_count: int,
        previous: Sequence[Sequence[int]],
    ) -> None:
        self.copies = copies
        self.previous = previous
        self.zone = {n: nodes[n].zone for n in sorted(nodes)}
        self.by_zone: dict[str, list[int]] = defaultdict(list)
        for node, zone in self.zone.items():
            self.by_zone[zone].append(node)
        racks = racks_of_zones((node.zone, node.rack) for node in nodes.values())
        self.spread = Spread({z: len(ids) for z, ids in self.by_zone.items()}, racks, copies)
        self.node_key = {n: n.to_bytes(8, "little") for n in self.zone}
        self.zone_key = {z: z.encode(errors="surrogateescape") for z in self.by_zone}
        self.rows: list[list[int]] = [[] for _ in range(pg_count)]
        self.pgs_of: dict[int, dict[int, None]] = {n: {} for n in self.zone}
        self.lacking = dict.fromkeys(self.zone, 0)
        """Quota less what the node has; negative is surplus."""
        self.zone_lacking = dict.fromkeys(self.by_zone, 0)
        self.rack_lacking = dict.fromkeys(self.spread.zones_in, 0)
        self.lacking_in: dict[str, set[int]] = {}

    def keep_previous(self) -> Iterator[None]:
        """Begin with the members that the PGs have, as far as they fit."""
        for pg, row in enumerate(self.rows):
            known = [node for node in self.previous[pg] if node in self.zone]
            all_fit = self.spread.are_apart([self.zone[node] for node in known])
            for node in known:
                if all_fit or self.fits(pg, node):
                    row.append(node)
                    self.pgs_of[node][pg] = None
            yield

    def _set_zone_quotas(
        self, weights: Mapping[str, float], have: Mapping[str, int]
    ) -> dict[str, float]:
        """Divide all members among the racks, and each rack's among its zones; return shares."""
        spread, total = self.spread, self.copies * len(self.rows)
        low, high, rack_low, rack_high = (
            {name: count * len(self.rows) for name, count in limits.items()}
            for limits in (spread.low, spread.high, spread.rack_low, spread.rack_high)
        )
        rack_weights = {r: sum(weights[z] for z in zones) for r, zones in spread.zones_in.items()}
        rack_has = {r: sum(have[z] for z in zones) for r, zones in spread.zones_in.items()}
        of_racks = {"": float(total)}
        if spread.has_racks:
            of_racks = _share(total, rack_weights, rack_low, rack_high)
        shares: dict[str, float] = {}
        self.zone_quota: dict[str, int] = {}
        for rack, quota in _round(total, of_racks, rack_has).items():
            inside = {zone: weights[zone] for zone in spread.zones_in[rack]}
            inside = _share(of_racks[rack], inside, low, high)
            shares |= inside
            self.zone_quota |= _round(quota, inside, have)
            self.rack_lacking[rack] = quota - rack_has[rack]
        return shares

    def set_quotas(self, nodes: Mapping[int, AnyCandidate]) -> None:
        """Set how many PGs each node should have; the sums fit the spread exactly."""
        pg_count = len(self.rows)
        have = {n: len(pgs) for n, pgs in self.pgs_of.items()}
        have_in = {z: sum(have[n] for n in ids) for z, ids in self.by_zone.items()}
        shares = self._set_zone_quotas(
            {z: sum(nodes[n].weight for n in ids) for z, ids in self.by_zone.items()}, have_in
        )
        self.quota: dict[int, int] = {}
        for zone, ids in self.by_zone.items():
            weights = {n: nodes[n].weight for n in ids}
            wanted = _share(
                shares[zone], weights, dict.fromkeys(ids, 0), dict.fromkeys(ids, pg_count)
            )
            self.quota.update(_round(self.zone_quota[zone], wanted, have))
            self.zone_lacking[zone] = self.zone_quota[zone] - have_in[zone]
        self.lacking = {n: quota - have[n] for n, quota in self.quota.items()}
        for zone in sorted(self.by_zone, key=lambda z: (xxh3_64_intdigest(self.zone_key[z]), z)):
            if below := {n for n in self.by_zone[zone] if self.lacking[n] > 0}:
                self.lacking_in[zone] = below

    def put(self, pg: int, node: int) -> None:
        """Make a node a member."""
        self.rows[pg].append(node)
        self.pgs_of[node][pg] = None
        self._count(node, -1)

    def take(self, pg: int, node: int) -> None:
        """Remove a node from a PG."""
        self.rows[pg].remove(node)
        del self.pgs_of[node][pg]
        self._count(node, 1)

    def _count(self, node: int, step: int) -> None:
        zone = self.zone[node]
        self.lacking[node] += step
        self.zone_lacking[zone] += step
        self.rack_lacking[self.spread.rack[zone]] += step
        if self.lacking[node] > 0:
            self.lacking_in.setdefault(zone, set()).add(node)
        elif zone in self.lacking_in:
            self.lacking_in[zone].discard(node)
            if not self.lacking_in[zone]:
                del self.lacking_in[zone]

    def closed_zones(self, pg: int) -> set[str]:
        """Return the zones that may not take one more member of a PG that has a gap."""
        return self.spread.closed([self.zone[n] for n in self.rows[pg]])

    def fits(self, pg: int, node: int) -> bool:
        """Return whether the PG has a gap that the node may fill."""
        row = self.rows[pg]
        return (
            len(row) < self.copies
            and node not in row
            and self.zone[node] not in self.closed_zones(pg)
        )

    def pick(self, pg: int, remaining: int = 0) -> int | None:
        """Choose a node below its quota for the PG's gap; None if none fits.

        Args:
            remaining: PGs with gaps, this one included; a node that lacks as many must be in each
                of them.
        """
        for node in self.previous[pg]:
            if self.lacking.get(node, 0) > 0 and self.fits(pg, node):
                return node
        closed = self.closed_zones(pg)
        row = set(self.rows[pg])

        def choose(zones: Iterable[str]) -> int | None:
            best = [z for z in zones if z not in closed and not self.lacking_in[z] <= row]
            if not best:
                return None
            zone = min(best, key=lambda z: (_draw(self.zone_key[z], pg, self.zone_quota[z]), z))
            inside = list(self.lacking_in[zone] - row)
            must = [n for n in inside if self.lacking[n] >= remaining] if remaining else []
            return min(
                must or _window(inside, pg),
                key=lambda n: (_draw(self.node_key[n], pg, self.quota[n]), n),
            )

        zones = list(self.lacking_in)
        if remaining:
            forced = choose([z for z in zones if self.zone_lacking[z] >= remaining])
            if forced is None and self.spread.has_racks:
                forced = choose(self._of_pressing_racks(pg, remaining))
            if forced is not None:
                return forced
        chosen = choose(_window(zones, pg))
        return choose(zones) if chosen is None and len(zones) > _WINDOW else chosen

    def _of_pressing_racks(self, pg: int, remaining: int) -> list[str]:
        """Return zones of the racks that lack more than the PGs after this one could give them."""
        spread = self.spread
        return [
            zone
            for rack, lack in self.rack_lacking.items()
            if lack > (remaining - 1) * spread.rack_high[rack]
            for zone in _window(spread.zones_in[rack], pg)
            if zone in self.lacking_in
        ]

    def fill_gaps(self) -> Iterator[None]:
        """Complete every row, with nodes below their quota as long as they fit."""
        gaps = [pg for pg, row in enumerate(self.rows) if len(row) < self.copies]
        for done, pg in enumerate(gaps):
            while len(self.rows[pg]) < self.copies:
                node = self.pick(pg, len(gaps) - done)
                if node is None:
                    break
                self.put(pg, node)
            yield
        for pg in gaps:
            while len(self.rows[pg]) < self.copies:
                if not (yield from self._chain([(pg, None)])):
                    fitting = [n for n in self.zone if self.fits(pg, n)]
                    self.put(pg, min(fitting, key=lambda n: _draw(self.node_key[n], pg, 1)))

    def even_out(self) -> Iterator[None]:
        """Move members from nodes above their quota to nodes below it."""
        for node in [n for n, lack in self.lacking.items() if lack < 0]:
            yield from self._unload(node)
        for node, lack in list(self.lacking.items()):
            for _ in range(2 * -lack):
                if self.lacking[node] < 0:
                    yield from self._chain([(pg, node) for pg in self.pgs_of[node]])

    def _unload(self, node: int) -> Iterator[None]:
        """Hand PGs of `node` straight to nodes that lack some; first those that it fits least."""

        def order(pg: int) -> tuple[bool, float]:
            free = any(self.lacking.get(n, 0) > 0 for n in self.previous[pg])
            return not free, -_draw(self.node_key[node], pg, 1)

        for pg in sorted(self.pgs_of[node], key=order):
            if self.lacking[node] >= 0:
                return
            self.take(pg, node)
            other = self.pick(pg)
            self.put(pg, node if other is None else other)
            yield

    def _chain(self, starts: Iterable[tuple[int, int | None]]) -> Generator[None, None, bool]:
        """Make the shortest chain of moves that ends at a node below its quota.

        Breadth first over (PG, member that leaves it). Each member that enters a PG leaves
        another one, where the next of the chain takes its place.
        """
        seen: set[int] = set()
        came: dict[tuple[int, int | None], tuple[int, int | None] | None] = dict.fromkeys(starts)
        queue = deque(came)
        while queue:
            yield
            state = queue.popleft()
            pg, leaving = state
            if leaving is not None:
                self.take(pg, leaving)
            closed = self.closed_zones(pg)
            row = self.rows[pg]
            goal = self._goal(pg, closed, leaving)
            enter = [] if goal is not None else self._open_nodes(closed, seen, row, leaving)
            if leaving is not None:
                self.put(pg, leaving)
            if goal is not None:
                return self._apply(state, goal, came)
            seen.update(enter)
            for node in enter:
                for other in self.pgs_of[node]:
                    if other != pg and (other, node) not in came:
                        came[other, node] = state
                        queue.append((other, node))
        return False

    def _goal(self, pg: int, closed: set[str], leaving: int | None) -> int | None:
        row = {*self.rows[pg], leaving}
        open_ = [z for z in self.lacking_in if z not in closed]
        fitting = [n for z in open_ for n in self.lacking_in[z] if n not in row]
        return min(fitting, key=lambda n: _draw(self.node_key[n], pg, 1), default=None)

    def _open_nodes(
        self, closed: set[str], seen: set[int], row: list[int], leaving: int | None
    ) -> list[int]:
        return [
            n
            for z, ids in self.by_zone.items()
            if z not in closed
            for n in ids
            if n not in seen and n != leaving and n not in row
        ]

    def _apply(
        self,
        state: tuple[int, int | None] | None,
        node: int,
        came: Mapping[tuple[int, int | None], tuple[int, int | None] | None],
    ) -> bool:
        # From the end of the chain to its start, so that every step alone is a legal move.
        while state is not None:
            pg, leaving = state
            if leaving is not None:
                self.take(pg, leaving)
            if not self.fits(pg, node):
                # An earlier step of this chain changed this PG; what was done is legal as it is.
                if leaving is not None:
                    self.put(pg, leaving)
                return False
            self.put(pg, node)
            if leaving is not None:
                node = leaving
            state = came[state]
        return True


def _share(
    total: float, weights: Mapping[_Key, float], low: Mapping[_Key, int], high: Mapping[_Key, int]
) -> dict[_Key, float]:
    """Divide `total` in proportion to weights, each share kept within its bounds."""

    def shares(factor: float) -> dict[_Key, float]:
        return {k: min(max(w * factor, low[k]), high[k]) for k, w in weights.items()}

    points = sorted(bound[k] / w for k, w in weights.items() for bound in (low, high))
    first, last = 0, len(points) - 1
    while first < last:
        middle = (first + last + 1) // 2
        if math.fsum(shares(points[middle]).values()) <= total:
            first = middle
        else:
            last = middle - 1
    # Between this point and the next, the sum grows by the weights of those within bounds.
    factor = points[first]
    # The same quotients as in `points`: w * (high / w) can be rounded to less than high.
    free = {k for k, w in weights.items() if low[k] / w <= factor < high[k] / w}
    fixed = {k: min(max(w * factor, low[k]), high[k]) for k, w in weights.items() if k not in free}
    rest, weight = total - math.fsum(fixed.values()), math.fsum(weights[k] for k in free)
    return {
        k: fixed[k] if k in fixed else min(max(rest * w / weight, low[k]), high[k])
        for k, w in weights.items()
    }


def _round(total: int, shares: Mapping[_Key, float], have: Mapping[_Key, int]) -> dict[_Key, int]:
    """Round shares down or up so that they sum to `total`; up first where it saves a move."""
    quota = {k: math.floor(share + _EPSILON) for k, share in shares.items()}
    up = sorted(
        (k for k, share in shares.items() if share - quota[k] > _EPSILON),
        key=lambda k: (have[k] <= quota[k], quota[k] - shares[k], _tie(k)),
    )
    for key in up[: total - sum(quota.values())]:
        quota[key] += 1
    return quota


def _window(candidates: list[_Key], pg: int) -> list[_Key]:
    """Return the few of many candidates that are scored for the PG."""
    if len(candidates) <= _WINDOW:
        return candidates
    start = xxh3_64_intdigest(b"window", pg) % len(candidates)
    return (candidates[start:] + candidates[:start])[:_WINDOW]


def _tie(key: Hashable) -> int:
    """Order equals by hash, so that no end of the list is favoured."""
    return xxh3_64_intdigest(str(key).encode(errors="surrogateescape"))


def _draw(key: bytes, pg: int, weight: float) -> float:
    """Return an exponentially distributed number of rate `weight`; the least one wins."""
    return -math.log((xxh3_64_intdigest(key, pg) + 1) / (1 << 64)) / weight if weight else math.inf
