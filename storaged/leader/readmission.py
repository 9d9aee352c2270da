"""Readmission: a run enters the map only after a probe with the traffic of a disk in use.

Always holds:
- It does not matter why the node was out, or whether this leader saw it leave. A leader that is out
  itself must also pass with another node.
- A node that a group needs to take writes, or a stripe to be read, waits for no probe.
- A pass counts for one return, and only for seconds.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Collection, Mapping
from math import inf

import trio

from sheepfs.core.clustermap import ClusterMap, NodeState, Sickness
from sheepfs.core.errors import SheepError
from sheepfs.core.node_status import Trouble
from sheepfs.core.outliers import PROBERS
from sheepfs.core.pools import copies_in
from sheepfs.core.records import AliveRecord
from sheepfs.core.stripe_placement import unreadable
from storaged.leader.complaints import MAX_SHOWN
from storaged.leader.reachability import Run

log = logging.getLogger(__name__)

Probe = Callable[[str], Awaitable[None]]
"""Probes the daemon at an address. Raises SheepError."""

WAIT_S = 0.5
"""A decision waits so long for first probes: a quick restart then takes one epoch, not two."""
VALID_S = 5.0
RETRY_S = 2.0
PARALLEL_PROBES = 16


class _Trial:
    """The probes of one run at one address."""

    def __init__(self) -> None:
        self.scope = trio.CancelScope()
        self.tried = trio.Event()
        self.passed = inf
        self.failure = ""


class Readmission:
    """Probes the runs that want in, while this daemon leads. Without a `probe`, all pass."""

    def __init__(self, node: int, probe: Probe | None, on_news: Callable[[], None]) -> None:
        self._node = node
        self._probe = probe
        self._on_news = on_news
        self._trials: dict[tuple[int, int, str], _Trial] = {}
        self._limit = trio.CapacityLimiter(PARALLEL_PROBES)
        self._nursery: trio.Nursery

    async def run(self, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Hold the probes of one term, until cancelled."""
        self._trials = {}
        async with trio.open_nursery() as self._nursery:
            task_status.started()
            await trio.sleep_forever()

    @property
    def complaints(self) -> list[Trouble]:
        """Why nodes stay out (I12)."""
        return [
            Trouble("node-fails-probe", str(node), trial.failure)
            for (node, *_), trial in self._trials.items()
            if trial.failure
        ][:MAX_SHOWN]

    @property
    def has_failed(self) -> bool:
        """Whether this node stays out; it would then fail sound nodes too."""
        return any(key[0] == self._node and trial.failure for key, trial in self._trials.items())

    async def hold_back(
        self,
        current: ClusterMap,
        alive: Mapping[int, AliveRecord],
        unreachable: frozenset[Run],
        sick: dict[int, Sickness],
    ) -> tuple[frozenset[Run], dict[int, Sickness]]:
        """Return `unreachable` and `sick`, with the runs added that have yet to pass."""
        if self._probe is None or not current.pools:
            return unreachable, sick
        staying, entering = {}, {}
        for node, record in alive.items():
            if (node, record.incarnation) in unreachable:
                continue
            known = current.nodes.get(node)
            if known is None or known.incarnation != record.incarnation:
                entering[node] = record
                continue
            if known.state is not NodeState.DOWN:
                staying[node] = record
            if node not in sick and (node not in staying or current.sickness(node)):
                entering[node] = record
        if entering:
            needed = _needed(current, entering, staying)
            entering = {node: record for node, record in entering.items() if node not in needed}
        await self._try_all(self._probe, entering.values(), staying.values())
        held = {key[:2] for key, trial in self._trials.items() if trial.passed == inf}
        # A verdict stays: with it a node may be up, for its only copies.
        kept = {n: each for n, each in current.sick.items() if (n, each.incarnation) in held}
        return unreachable | {run for run in held if run[0] not in kept}, sick | kept

    async def _try_all(
        self, probe: Probe, entering: Collection[AliveRecord], staying: Collection[AliveRecord]
    ) -> None:
        wanted = {(each.id, each.incarnation, each.address): each for each in entering}
        for key, trial in list(self._trials.items()):
            if key not in wanted or trial.passed < trio.current_time() - VALID_S:
                self._trials.pop(key).scope.cancel()
        begun = {key: _Trial() for key in wanted if key not in self._trials}
        self._trials |= begun
        for key, trial in begun.items():
            record = wanted[key]
            partners = _partners(record, staying) if record.id == self._node else []
            self._nursery.start_soon(self._try, probe, trial, record, partners)
        with trio.move_on_after(WAIT_S):
            for trial in begun.values():
                await trial.tried.wait()

    async def _try(
        self, probe: Probe, trial: _Trial, record: AliveRecord, partners: list[str]
    ) -> None:
        with trial.scope:
            while True:
                async with self._limit:
                    why = await _failure(probe, [record.address]) or await _failure(probe, partners)
                trial.tried.set()
                if not why:
                    break
                failure = f"node {record.id} stays out until it passes a probe: {why}"
                if not trial.failure:
                    log.warning("%s", failure)
                    self._on_news()
                trial.failure = failure
                await trio.sleep(RETRY_S)
            trial.passed, trial.failure = trio.current_time(), ""
            self._on_news()


async def _failure(probe: Probe, addresses: list[str]) -> str:
    """Return why the last address fails, unless one passes."""
    why = ""
    for address in addresses:
        try:
            await probe(address)
            return ""
        except SheepError as error:
            why = str(error)
    return why


def _partners(me: AliveRecord, staying: Collection[AliveRecord]) -> list[str]:
    """Return a few addresses that only this host's network port leads to, if there are any."""
    others = [each for each in staying if each.id != me.id]
    # One node of each host, or a single cut link would fail them all.
    far = {each.zone: each for each in others if each.zone != me.zone}
    return [each.address for each in far.values() or others][:PROBERS]


def _needed(current: ClusterMap, entering: Collection[int], staying: Collection[int]) -> set[int]:
    """Return the nodes of the groups and stripes that cannot serve with those that stay."""
    up = set(staying)
    needed: set[int] = set()
    for copies, groups in current.used_pools.items():
        enough = current.needed(copies)
        suitable = {node for node in entering if current.may_use(copies, node)}
        for pg, group in enumerate(groups):
            if len(up.intersection(group.sync)) < enough:
                places = group.members + group.away
                if len(places) < copies_in(copies):
                    needed |= suitable  # It has given nodes up, and takes any of its class.
                    if len(suitable) == len(entering):
                        return suitable
                needed.update(places, current.mark(copies, pg).nodes)
    return needed.union(*(stripe.nodes for _, stripe in unreadable(current, up)))
