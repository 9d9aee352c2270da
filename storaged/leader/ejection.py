"""Outlier ejection: which nodes count as sick, and which of them the cluster does without. Pure.

Always holds:
- Only probers make a node slow: at least two, and most of those that report. Each speaks for one
  host (`probers`). A mount can only ask them to look.
- A mount that writes can have a node taken out that it does not reach, but only one zone, and only
  while its probes of other nodes are fast.
- A node that keeps pausing is not taken out during its own resync, which may be the cause.
- No node is taken out that a group needs in order to take writes, or a stripe to be read, and it
  is back as soon as one does.
- A sick node returns after a probation without complaints, which grows with each relapse.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence

from sheepfs.core.clustermap import ClusterMap, NodeState, Sickness
from sheepfs.core.outliers import CUT_S, LAG_S, MIN_SAMPLES, Observation, probers
from sheepfs.core.pools import copies_in
from sheepfs.core.records import AliveRecord, Patience
from sheepfs.core.stripe_placement import unreadable

CUT_FOR_S = 0.9
SLOW_FOR_S = 5.0
"""How long the reports must agree before a node counts as sick. Probers time a lag."""
GAP_S = 1.5
"""Without a look for this long, nobody knows whether they agreed meanwhile."""
PROBATION_S = 15.0
RELAPSE_FACTOR = 4.0
FORGIVEN_AFTER_S = 3600.0


class Ejection:
    """One leader's verdicts. They are kept in the map; a new leader only restarts the clocks."""

    def __init__(self) -> None:
        self._accused: dict[tuple[int, str], tuple[float, float]] = {}
        """(node, kind of complaint) -> since when it holds, and when it did last."""
        self._troubled: dict[int, float] = {}
        """Sick node -> when it was last found so."""
        self._returned: dict[int, tuple[int, float]] = {}
        """Node -> how often its sickness has ended, and when last."""
        self._was_sick: set[int] = set()

    def look(
        self,
        current: ClusterMap,
        observations: Mapping[int, Sequence[Observation]],
        heard: Collection[int],
        now: float,
        patience: Patience,
        pausing: Mapping[int, Sickness] | None = None,
    ) -> dict[int, Sickness]:
        """Return the nodes that are sick.

        Args:
            observations: node -> each observer's fresh report about its current run.
            heard: nodes that have just answered the leader, and its own.
            now: monotonic seconds.
            pausing: the nodes whose pauses are severe (sheepfs.core.pausing_nodes).
        """
        self._note_returns(current, now)
        if not patience.slow_s:
            return {}
        sick, pausing = {}, pausing or {}
        for node in filter(current.sickness, current.sick):
            is_bad = node in pausing or _is_still_sick(
                current, observations.get(node, ()), patience
            )
            if is_bad or node not in self._troubled:
                self._troubled[node] = now
            if now - self._troubled[node] < self._probation_s(node, patience):
                sick[node] = current.sick[node]
        up = {n.id for n in current.nodes.values() if n.state is not NodeState.DOWN}
        found = self._confirmed(current, observations, heard, now, patience, up)
        for node in up & pausing.keys() - current.sick.keys():
            run = current.nodes[node]
            if run.incarnation == pausing[node].incarnation and run.state is NodeState.ACTIVE:
                found.setdefault(node, pausing[node])
        # Others may just have died: then the accused node has the newest copies.
        unheard = up - current.sick.keys() - set(heard)
        return sick | {node: why for node, why in found.items() if unheard <= {node}}

    def _confirmed(
        self,
        current: ClusterMap,
        observations: Mapping[int, Sequence[Observation]],
        heard: Collection[int],
        now: float,
        patience: Patience,
        up: set[int],
    ) -> dict[int, Sickness]:
        """Return the nodes, not sick yet, against which the reports have agreed for long enough."""
        sick: dict[int, Sickness] = {}
        accused = {}
        for node in up & observations.keys() - current.sick.keys():
            about = observations[node]
            # A node that is silent to the leader too is voted out for that.
            cut = _cut(about) if node in heard else ""
            for kind, reason, wait_s in (
                ("cut", cut, CUT_FOR_S),
                ("lag", _slow(current, about, patience, lagging=True), 0.0),
                ("slow", _slow(current, about, patience, lagging=False), SLOW_FOR_S),
            ):
                if reason:
                    since, last = self._accused.get((node, kind), (now, now))
                    since = since if now - last < GAP_S else now
                    accused[node, kind] = since, now
                    if now - since >= wait_s:
                        sick.setdefault(node, Sickness(current.nodes[node].incarnation, reason))
        self._accused = accused
        return sick

    def _note_returns(self, current: ClusterMap, now: float) -> None:
        for node in self._was_sick - current.sick.keys():
            self._troubled.pop(node, None)
            self._returned[node] = self._returned.get(node, (0, now))[0] + 1, now
        self._was_sick = set(current.sick)
        self._returned = {
            node: (count, when)
            for node, (count, when) in self._returned.items()
            if node in current.sick or now - when < FORGIVEN_AFTER_S
        }

    def _probation_s(self, node: int, patience: Patience) -> float:
        returns, _ = self._returned.get(node, (0, 0.0))
        longer_s = PROBATION_S * RELAPSE_FACTOR ** min(returns, 16)
        return max(SLOW_FOR_S, min(longer_s, patience.longest_s))


def lags(current: ClusterMap, about: Sequence[Observation]) -> bool:
    """Return whether the reports about one node would make it sick for its link, by default."""
    return bool(_slow(current, about, Patience(), lagging=True))


def _cut(about: Sequence[Observation]) -> str:
    mounts = sorted(each.observer for each in about if each.writes and each.is_cut)
    return f"the mount {mounts[0]} cannot reach it" if mounts else ""


def _slow(
    current: ClusterMap, about: Sequence[Observation], patience: Patience, *, lagging: bool
) -> str:
    known = [each for each in _of_probers(current, about) if each.probes.is_known]
    slow = [
        each
        for each in known
        if each.probes.is_slow(patience.slow_s) and not each.is_busy
        if each.lag_s > LAG_S or not lagging
    ]
    if len(slow) < 2 or 2 * len(slow) <= len(known):
        return ""
    # One prober that gets late answers shows that the node has not merely paused. The others may
    # hear nothing at all, because TCP's backoff silences a lossy connection for seconds.
    if lagging and not any(each.is_lagging for each in slow):
        return ""
    probes = min((each.probes for each in slow), key=lambda probes: probes.upper_s)
    what = "its link" if lagging else "its drive or its link"
    return (
        f"{what} is slow (probes take {probes.upper_s * 1000:.0f} ms,"
        f" {probes.peers_s * 1000:.0f} ms on other nodes)"
    )


def _of_probers(current: ClusterMap, about: Sequence[Observation]) -> list[Observation]:
    chosen = probers(current, about[0].node) if about else ()
    return list({o.observer_node: o for o in about if o.observer_node in chosen}.values())


def _is_still_sick(current: ClusterMap, about: Sequence[Observation], patience: Patience) -> bool:
    """Less is needed to keep a node out than to take it out, so that it does not flap."""
    if any(each.writes and each.is_unreachable for each in about):
        return True
    reports = _of_probers(current, about)
    # Many sick nodes share a prober's budget, so their first samples may outlast a probation.
    bad = sum(
        o.silent_s > CUT_S
        or o.probes.is_slow(patience.slow_s)
        or 0 < o.probes.samples < MIN_SAMPLES
        for o in reports
    )
    return bad > 0 and 2 * bad >= len(reports)


def ejected(
    current: ClusterMap, live: Mapping[int, AliveRecord], sick: Mapping[int, Sickness]
) -> set[int]:
    """Return the sick nodes without which all groups of several copies take writes.

    Args:
        live: the nodes that are up in the next map, unless they are taken out.
    """
    candidates = [n for n in sick if n in live and live[n].incarnation == sick[n].incarnation]
    if not candidates:
        return set()
    staying = {
        n
        for n, record in live.items()
        if n in current.nodes and current.nodes[n].incarnation == record.incarnation
    }
    groups = [
        (c, group) for c, pool in current.used_pools.items() if copies_in(c) > 1 for group in pool
    ]
    members = {node for _, group in groups for node in group.members}
    out = set()
    # Those that are out already come first, so that two sick nodes do not take turns.
    for node in sorted(candidates, key=lambda node: (node in members, node)):
        others = staying - {node}
        has_shards = any(node in stripe.nodes for _, stripe in unreadable(current, others))
        if (
            others
            and not has_shards
            and all(
                len(others.intersection(group.sync)) >= current.needed(copies)
                for copies, group in groups
                # A group that is short of nodes would take this one, even if it has given it up.
                if node in (places := group.members + group.away)
                or (len(places) < copies_in(copies) and current.may_use(copies, node))
            )
        ):
            out.add(node)
            staying = others
    return out
