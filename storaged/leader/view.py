"""What a decision is made from: its inputs, and the view of the nodes that follows from them."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from collections.abc import Set as AbstractSet
from dataclasses import dataclass, field, replace
from typing import NamedTuple

from sheepfs.core.clustermap import Sickness
from sheepfs.core.device_classes import with_stand_ins
from sheepfs.core.group_counts import GroupsRecord
from sheepfs.core.placement import AnyCandidate
from sheepfs.core.pools import class_of_pool, copies_in
from sheepfs.core.racks import RackRecord
from sheepfs.core.records import AcceptedLoss, AliveRecord, Patience
from sheepfs.core.room import Usage
from sheepfs.core.spread import Places, places_for
from sheepfs.core.stripes import Code
from storaged.leader.nodes import Wishes
from storaged.leader.reachability import Run
from storaged.leader.relief import Changes
from storaged.leader.standby import Runs


class Joined(NamedTuple):
    """A node's report that it holds all of a PG, as of the PG's `changed`.

    With `changed` negated, a `sync` member asks to end its mark (storaged.recovery.activation).
    """

    node: int
    incarnation: int
    pool: int
    pg: int
    changed: int


@dataclass(frozen=True, slots=True)
class Inputs:
    """All that a decision depends on, besides the map.

    Attributes:
        alive: the leased records of running nodes, by node id.
        unreachable: (node, incarnation) that can't be reached though its lease may live on.
        pools_wanted: numbers of copies that some VDI asks for.
        pg_count: placement groups of a new pool, at least.
        joined: reports since the last decision; those that no longer fit are ignored.
        now: seconds, on one clock for all decisions of a leader; stamped as `down_since`.
        overdue: nodes that have been down or sick for too long: their share is rebuilt elsewhere.
        wishes: what operators want of nodes.
        accepted: the losses that an operator has accepted; applied at most once.
        patience: the limits for flapping nodes.
        relief: what changes for nodes that are nearly full, or were.
        ended: former runs that stopped cleanly, and all of whose changes their nodes have.
        empty: pools that were just found unused: they are retired until they are wanted again.
        sick: the nodes to do without (storaged.leader.ejection).
        cold_wanted: the cold pools that operators ask for.
        classes: changes to the map's `class_rules`; an empty class ends a rule.
        cold_closed: see `with_deletions`.
        late: nodes that have been down for the whole peer wait.
        racks: by node; one without a record keeps its rack.
        groups: when pools split, and so how large new ones are.
        speed: a factor for the limits on moves.
        usage: of the nodes, as far as it is known. With None, every rebuild is taken to fit.
    """

    alive: Mapping[int, AliveRecord]
    unreachable: AbstractSet[Run]
    pools_wanted: Collection[int]
    pg_count: int
    joined: Collection[Joined]
    now: float
    overdue: Collection[int] = ()
    wishes: Wishes | None = None
    accepted: AcceptedLoss | None = None
    patience: Patience = field(default_factory=Patience)
    relief: Changes = field(default_factory=dict)
    ended: Collection[Run] = ()
    empty: Collection[int] = ()
    sick: Mapping[int, Sickness] | None = None
    cold_wanted: Mapping[int, Code] | None = None
    classes: Mapping[str, str] | None = None
    cold_closed: Mapping[int, int] | None = None
    late: Collection[int] = ()
    racks: Mapping[int, RackRecord] = field(default_factory=dict)
    groups: GroupsRecord = field(default_factory=GroupsRecord)
    speed: int = 1
    usage: Mapping[int, Usage] | None = None


@dataclass(frozen=True, slots=True)
class View:
    """What the nodes are to one decision."""

    epoch: int
    live: AbstractSet[int]
    """Nodes that run, can be reached, and are let in."""
    same: AbstractSet[int]
    """Those of them that are the incarnation of the current map."""
    intact: AbstractSet[int]
    """Those, plus nodes that restarted after a clean stop of the current map's incarnation."""
    renewed: AbstractSet[int]
    """Nodes whose incarnation differs from the current map's."""
    candidates: Mapping[int, AnyCandidate]
    """Nodes that may be given data: neither draining nor down for too long."""
    removed: AbstractSet[int]
    """Nodes to remove even if that leaves fewer copies."""
    full: AbstractSet[int]
    """Nodes that refuse writes though others have room."""
    aside: AbstractSet[int] = frozenset()
    """Sick nodes that are live only for the pool of one copy."""
    overdue: AbstractSet[int] = frozenset()
    hot: AbstractSet[int] = frozenset()
    """Nodes of the hot class; all, if there is none."""
    of_class: Mapping[str, AbstractSet[int]] = field(default_factory=dict)
    """Device class -> its nodes."""
    behind: AbstractSet[int] = frozenset()
    """Live nodes whose data directories have less than they acknowledged."""
    absent: Mapping[int, AnyCandidate] = field(default_factory=dict)
    """Nodes that would be candidates if they had not been down for too long."""
    zones: Mapping[int, str] = field(default_factory=dict)
    """The zone of every node."""
    stalled: AbstractSet[int] = frozenset()
    """Nodes that have no room to go on with a rebuild, and whose share was cut."""

    @property
    def runs(self) -> Runs:
        """The part that standbys depend on."""
        return Runs(self.live, self.same, self.aside, self.behind, self.intact)

    def of_pool(self, copies: int) -> View:
        """Return what applies to the groups of one pool."""
        if copies_in(copies) == 1 or not self.aside:
            return self
        out = self.aside
        live, same, intact = self.live - out, self.same - out, self.intact - out
        return replace(self, live=live, same=same, intact=intact).without(out & self.overdue)

    def without(self, gone: Collection[int]) -> View:
        """Return the view in which some candidates are absent."""
        candidates = {n: c for n, c in self.candidates.items() if n not in gone}
        absent = {n: c for n, c in self.candidates.items() if n in gone}
        return replace(self, candidates=candidates, absent={**self.absent, **absent})

    def places(self, pool: int) -> Places:
        """Return the places for a pool's groups. Any class may stand in for the hot class."""
        own = self.of_class[class_of_pool(pool)] if class_of_pool(pool) else self.zones
        present, absent = (
            [node.zone for n, node in nodes.items() if n in own and node.weight > 0]
            for nodes in (self.candidates, self.absent)
        )
        copies = copies_in(pool)
        # If no node has a weight, placement uses them all.
        return places_for(copies, present, absent) if present else Places(copies, copies)

    def in_class(self, pool: int) -> View:
        """Return the view with only the candidates of a pool's own class, or of the hot class."""
        if device_class := class_of_pool(pool):
            own = self.of_class[device_class]
            return replace(self, candidates={n: c for n, c in self.candidates.items() if n in own})
        copies = self.places(pool).members
        return replace(self, candidates=with_stand_ins(self.candidates, self.hot, copies))
