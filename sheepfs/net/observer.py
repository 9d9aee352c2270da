"""Watching for sick nodes: every mount and daemon measures, probes and reports.

Real requests only raise a suspicion. Then the suspect and its peers get the same probes, and the
results go to the leader, which decides (storaged.leader.ejection).

Always holds:
- While no node is suspected or sick, nothing is sent.
- A mount tries a new connection before it blames a silent node: TCP's backoff keeps the old one
  silent long after a fault of the mount's own link has ended.
- Probing that has ended leaves no samples.
- Reports go to the suspect's probers, which pass them on: the leader may be the suspect.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from contextlib import suppress
from math import inf

import trio

from sheepfs.core import outliers
from sheepfs.core.clustermap import NodeState
from sheepfs.core.errors import SheepError
from sheepfs.core.outliers import Observation, compare
from sheepfs.core.wire import FLAG_DISK, Op
from sheepfs.net.link import Link, ignore_answer, next_request
from sheepfs.net.router import Router
from sheepfs.net.sampling import Sample
from sheepfs.tasks import sleep_about

LOOK_EVERY_S = 0.5
SAMPLES = 8
SUSPECTED_S = 10.0
"""How long a node is probed after the last sign of trouble."""
MAX_SUSPECTS = 32
PROBE_BYTES = 128 << 10
"""Of probers: many full packets each way, as real writes and reads have."""
ECHO_BYTES = 10 << 10
"""Of all others, which may be thousands. A link with a wrong MTU drops this much."""
ECHOES = 7
"""Small exchanges in a prober's probe. TCP repairs most losses at once; the others stall it."""
PROBE_TIMEOUT_S = 2.0
REDIAL_TIMEOUT_S = 1.0
REDIAL_PAUSE_S = 5.0
"""Time for the leader to take out a node whose new link is silent at once: that is no backoff."""
REDIALS = 3
REDIALS_WITHIN_S = 60.0
"""This host's own lossy link may stall twice in a row. What keeps stalling is the node's fault."""
SICK_PAUSE_S = 1.0
"""Between the probes that watch a node which is out already; that may go on for days."""


class _Probes:
    """What one task has measured by probing a node."""

    def __init__(self) -> None:
        self.samples: deque[float] = deque(maxlen=SAMPLES)
        self._work: deque[tuple[float, int]] = deque(maxlen=SAMPLES)
        """When probes were answered, and how much work the node had done by then."""
        self._disk_asked = inf
        """When the exchange under way was sent, if it involves the disk."""
        self._echo_sent = inf
        """When the echo under way was sent."""
        self._lagging_since = inf
        """When the first late echo was sent, after the last probe that had none."""

    def look(self, now: float) -> None:
        """Count a late exchange that is still under way."""
        if now - self._echo_sent > outliers.LATE_S:
            # Or the worse a link is, the longer it would take to collect samples.
            self.samples.append(now - self._echo_sent)
            self._lagging_since = min(self._lagging_since, self._echo_sent)
        elif now - self._disk_asked > outliers.LATE_S and len(self.samples) < outliers.MIN_SAMPLES:
            # Only after a late answer and no timeout: one long sync must not count many times.
            slowest_s = max(self.samples, default=0.0)
            if outliers.LATE_S < slowest_s < 0.9 * PROBE_TIMEOUT_S:
                self.samples.append(now - self._disk_asked)

    @property
    def is_in_a_hurry(self) -> bool:
        """Whether the last probe was late, and a pause would delay the verdict."""
        are_few = 0 < len(self.samples) < outliers.MIN_SAMPLES
        return self._lagging_since < inf or (are_few and self.samples[-1] > outliers.LATE_S)

    async def probe(self, link: Link, flags: int) -> float:
        """Return how long the slowest exchange of one probe takes. A late echo ends it."""
        slowest_s = 0.0
        for number in range(ECHOES if flags else 1):
            self._echo_sent = sent = trio.current_time()
            took_s = await self._exchange(link, ECHO_BYTES, 0, notes_work=not number)
            self._echo_sent = inf
            if took_s > outliers.LATE_S:
                self._lagging_since = min(self._lagging_since, sent)
                return took_s
            slowest_s = max(slowest_s, took_s)
        self._lagging_since = inf
        if flags:
            self._disk_asked = trio.current_time()
            slowest_s = max(slowest_s, await self._exchange(link, PROBE_BYTES, flags))
            self._disk_asked = inf
        return slowest_s

    async def _exchange(self, link: Link, size: int, flags: int, notes_work: bool = False) -> float:
        began = trio.current_time()
        # An older version refuses it, but only once all of it has arrived.
        with suppress(SheepError):
            header, _ = await link.call(
                Op.PROBE, bytes(size), flags=flags, timeout_s=PROBE_TIMEOUT_S
            )
            if notes_work:
                self._work.append((trio.current_time(), header.version))
        return trio.current_time() - began

    def lag_s(self, now: float) -> float:
        """Return for how long every probe has had a late echo."""
        return max(now - self._lagging_since, 0.0)

    @property
    def work_per_s(self) -> float:
        """The node's load while it was probed."""
        if len(self._work) < 2:
            return 0.0
        (first, before), (last, after) = self._work[0], self._work[-1]
        return (after - before) / max(last - first, LOOK_EVERY_S)


class _Peer:
    """What was measured of one run of a node."""

    def __init__(self, incarnation: int, now: float) -> None:
        self.incarnation = incarnation
        self.heard = now
        self.suspected_until = 0.0
        self.redials = deque([-inf] * REDIALS, maxlen=REDIALS)
        """When its link was last replaced."""
        self.requests: deque[float] = deque(maxlen=SAMPLES)
        self.probes = _Probes()
        self.probing: trio.CancelScope | None = None
        self.flags = 0
        self.is_urgent = False
        self._link: Link | None = None
        self._received_bytes = 0
        self._sample: Sample | None = None

    def look(self, link: Link | None, now: float) -> None:
        """End the last sample, begin the next, and note whether anything has arrived."""
        if self._sample is not None:
            self.requests.append(self._sample.end())
        self._sample = None if link is None else Sample(link)
        if self.probing is not None:
            self.probes.look(now)
        if link is not None:
            received_bytes = link.answered_bytes
            # A greeting proves little: it passes a link that drops all large packets.
            if link is self._link and received_bytes > self._received_bytes:
                self.heard = now
            self._link, self._received_bytes = link, received_bytes

    @property
    def next_redial(self) -> float:
        """When its link may be replaced again."""
        return max(self.redials[-1] + REDIAL_PAUSE_S, self.redials[0] + REDIALS_WITHIN_S)

    def stop_probing(self) -> None:
        """Forget the probes, too: they would be stale next time."""
        if self.probing is not None:
            self.probing.cancel()
            self.probing = None
            # Not cleared: a task that is awake already goes on, and begins an echo that never ends.
            self.probes = _Probes()


class Observer:
    """Observes all nodes that a router links to.

    Args:
        name: of this program, for people.
        writes: returns whether it holds disks, or is attaching one.
        node: its id if it is a daemon, else 0.
        on_observation: called with each report that it sends.
    """

    def __init__(
        self,
        router: Router,
        name: str,
        writes: Callable[[], bool] = lambda: False,
        node: int = 0,
        on_observation: Callable[[Observation], None] = lambda observation: None,
    ) -> None:
        self._router = router
        self._name = name
        self._writes = writes
        self._node = node
        self._on_observation = on_observation
        self._peers: dict[int, _Peer] = {}
        self._new_suspect = trio.Event()

    def suspect(self, node: int) -> None:
        """Probe a node for a while, because somebody has trouble with it."""
        if peer := self._peers.get(node):
            now = trio.current_time()
            if peer.suspected_until <= now:
                self._new_suspect.set()
            peer.suspected_until = now + SUSPECTED_S

    async def run(self) -> None:
        """Observe until cancelled."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._probe_new_suspects, nursery)
            while True:
                await sleep_about(LOOK_EVERY_S)
                now = trio.current_time()
                self._follow_map(now)
                for node, peer in self._peers.items():
                    peer.look(self._router.link(node), now)
                suspects = self._suspects(now)
                self._probe(suspects, nursery)
                silent = [n for n, p in self._peers.items() if now - p.heard > outliers.SILENT_S]
                for node, peers in suspects.items():
                    self._report(self._observation(node, peers, silent, now), peers)
                if silent and self._writes() and outliers.hears_others(self._router.map, silent):
                    for node in silent:
                        nursery.start_soon(self._redial, node, self._peers[node])

    async def _redial(self, node: int, peer: _Peer) -> None:
        link = self._router.link(node)
        if not link or self._router.map.sickness(node) or trio.current_time() < peer.next_redial:
            return
        with trio.move_on_after(REDIAL_TIMEOUT_S):
            if await self._router.replace_if_stalled(link, ECHO_BYTES):
                peer.redials.append(trio.current_time())
                # It takes two looks to hear a new link.
                peer.heard += 2 * LOOK_EVERY_S

    async def _probe_new_suspects(self, nursery: trio.Nursery) -> None:
        """Begin without waiting for the next look: a VM may be waiting."""
        while True:
            await self._new_suspect.wait()
            self._new_suspect = trio.Event()
            self._follow_map(trio.current_time())
            self._probe(self._suspects(trio.current_time()), nursery)

    def _follow_map(self, now: float) -> None:
        cluster_map = self._router.map
        runs = {
            node.id: node.incarnation
            for node in cluster_map.nodes.values()
            if node.id != self._node
            if node.state is not NodeState.DOWN or cluster_map.sickness(node.id)
        }
        for node in [n for n, peer in self._peers.items() if runs.get(n) != peer.incarnation]:
            self._peers.pop(node).stop_probing()
        for node, incarnation in runs.items():
            if node not in self._peers:
                self._peers[node] = _Peer(incarnation, now)

    def _suspects(self, now: float) -> dict[int, list[int]]:
        """Return the nodes to report on -> their probers."""
        cluster_map = self._router.map
        found: dict[int, list[int]] = {}
        for node, peer in self._peers.items():
            is_sick = bool(cluster_map.sickness(node))
            is_known = is_sick or now < peer.suspected_until
            is_silent = now - peer.heard > outliers.SILENT_S
            if is_known or is_silent or max(peer.requests, default=0.0) > outliers.SLOW_S:
                peers = outliers.probers(cluster_map, node)
                if is_sick and self._node and self._node not in peers:
                    continue  # This daemon has no say in when it returns.
                others = [other.requests for other in self._alike(node)]
                if is_known or is_silent or outliers.holds_up(peer.requests, others):
                    found[node] = peers
                    if len(found) == MAX_SUSPECTS:
                        break
        return found

    def _alike(self, node: int) -> list[_Peer]:
        peers = outliers.disk_peers(self._router.map, node)
        return [self._peers[n] for n in peers if n != self._node]

    def _probe(self, suspects: dict[int, list[int]], nursery: trio.Nursery) -> None:
        """Have the suspects and their peers probed, and no others."""
        cluster_map = self._router.map
        probed: set[int] = set()
        urgent: set[int] = set()
        with_disk: set[int] = set()
        for node, probers in suspects.items():
            is_prober = self._node in probers
            peers = [*probers, *outliers.disk_peers(cluster_map, node)] if is_prober else probers
            if not cluster_map.sickness(node):
                urgent.update((node, *peers))
            # Of a sick node, others only have to know whether large requests get through.
            probed.update((node, *peers) if is_prober and self._router.link(node) else (node,))
            if is_prober:
                with_disk.update((node, *peers))
        for node, peer in self._peers.items():
            flags = FLAG_DISK if node in with_disk else 0
            is_probed = node in probed or node in urgent
            if not is_probed or flags != peer.flags:
                peer.stop_probing()
            peer.flags, peer.is_urgent = flags, node in urgent
            if is_probed and peer.probing is None:
                peer.probing = trio.CancelScope()
                nursery.start_soon(self._keep_probing, node, peer, peer.probes, peer.probing)

    async def _keep_probing(
        self, node: int, peer: _Peer, probes: _Probes, scope: trio.CancelScope
    ) -> None:
        with scope:
            while True:
                link = self._router.link(node)
                took_s = PROBE_TIMEOUT_S if link is None else await probes.probe(link, peer.flags)
                probes.samples.append(took_s)
                if not peer.is_urgent:
                    await sleep_about(SICK_PAUSE_S)
                elif link is None or not probes.is_in_a_hurry:
                    await sleep_about(LOOK_EVERY_S)

    def _observation(
        self, node: int, peers: list[int], silent: list[int], now: float
    ) -> Observation:
        peer = self._peers[node]
        others = [self._peers[n] for n in peers if n != self._node]
        alike = self._alike(node)
        # Echoes involve no disk, so a bad link shows against nodes of any class.
        if peer.flags and peer.probes.lag_s(now) <= outliers.LAG_S:
            others = alike
        return Observation(
            *(self._name, self._node, node, peer.incarnation),
            writes=self._writes(),
            silent_s=now - peer.heard,
            hears_others=outliers.hears_others(self._router.map, silent),
            requests=compare(peer.requests, [other.requests for other in alike]),
            probes=compare(peer.probes.samples, [other.probes.samples for other in others]),
            is_busy=outliers.is_busy(peer.probes.work_per_s, [o.probes.work_per_s for o in others]),
            lag_s=peer.probes.lag_s(now),
        )

    def _report(self, observation: Observation, peers: list[int]) -> None:
        if observation.is_suspicious:
            self.suspect(observation.node)
        self._on_observation(observation)
        body = observation.encode()
        for node in peers:
            if link := self._router.link(node):
                link.request(Op.REPORT, next_request(), ignore_answer, body)
