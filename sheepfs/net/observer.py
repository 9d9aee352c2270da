"""Watching for sick nodes: every mount and daemon measures, probes and reports.

Real requests only raise a suspicion. Then the suspect and its peers get the same probes, and the
results go to the leader, which decides (storaged.leader.ejection).

Always holds:
- While no node is suspected or sick, nothing is sent. Otherwise probe_budget.py sets the limits.
- Of the daemons, only a suspect's probers probe it.
- A mount tries a new connection before it blames a silent node: TCP's backoff keeps the old one
  silent long after a fault of the mount's own link has ended.
- Probing that has ended leaves no samples.
- Reports go to the suspect's probers, which pass them on: the leader may be the suspect.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from functools import partial
from itertools import islice
from math import ceil, inf

import trio

from sheepfs.core import outliers
from sheepfs.core.clustermap import NodeState
from sheepfs.core.outliers import Observation, compare
from sheepfs.core.wire import Op
from sheepfs.net.link import Link, ignore_answer, next_request
from sheepfs.net.probe_budget import SICK_PER_S, SUSPECTED_S, Budget, Effort, Harm
from sheepfs.net.probes import ECHO_BYTES, ECHOES, LOOK_EVERY_S, PROBE_TIMEOUT_S, SAMPLES, Probes
from sheepfs.net.router import Router
from sheepfs.net.sampling import Sample
from sheepfs.runtime.tasks import sleep_about

MAX_SUSPECTS = 32
REDIAL_TIMEOUT_S = 1.0
REDIAL_PAUSE_S = 5.0
"""Time for the leader to take out a node whose new link is silent at once: that is no backoff."""
REDIALS = 3
REDIALS_WITHIN_S = 60.0
"""This host's own lossy link may stall twice in a row. What keeps stalling is the node's fault."""
MAX_TRIES = 6
"""New connections during one silence. More would only burden a node that is overloaded."""
SICK_PAUSE_S = 1.0
"""At least, between the probes that watch a node which is out already."""


class _Peer:
    """What was measured of one run of a node."""

    def __init__(self, incarnation: int, now: float) -> None:
        self.incarnation = incarnation
        self.heard = now
        self.suspected_until = 0.0
        self.redials = deque([-inf] * REDIALS, maxlen=REDIALS)
        """When its link was last replaced."""
        self.tries = 0
        """New connections that were tried since it fell silent."""
        self.requests: deque[float] = deque(maxlen=SAMPLES)
        self.probes = Probes()
        self.probing: trio.CancelScope | None = None
        self.effort = Effort.NONE
        self.harm = Harm()
        self.was_accused = False
        self._link: Link | None = None
        self._received_bytes = 0
        self._sample: Sample | None = None

    def look(self, link: Link | None, is_awaited: bool, now: float) -> float:
        """End the last sample, begin the next, and note whether anything has arrived.

        Return for how long the node was waited for since the last look.
        """
        waited_s = LOOK_EVERY_S if link is None and is_awaited else 0.0
        if self._sample is not None:
            waited_s = self._sample.end()
            self.requests.append(waited_s)
        self._sample = None if link is None else Sample(link)
        if self.probing is not None:
            self.probes.look(now)
        if link is not None:
            received_bytes = link.answered_bytes
            # A greeting proves little: it passes a link that drops all large packets.
            if link is self._link and received_bytes > self._received_bytes:
                self.heard = now
            self._link, self._received_bytes = link, received_bytes
        if not is_awaited and not (self.probing and self.is_silent(now)):
            self.heard = now
        if self.heard == now:
            self.tries = 0
        return waited_s

    def is_silent(self, now: float) -> bool:
        """Return whether an answer is overdue."""
        return now - self.heard > outliers.SILENT_S

    def wait_s(self, now: float) -> float:
        """Return how long it holds requests up, to rank suspects."""
        return now - self.heard if self.is_silent(now) else sum(self.requests) / SAMPLES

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
            self.probes = Probes()


class Observer:
    """Observes all nodes that a router links to.

    Args:
        name: of this program, for people.
        writes: returns whether it holds disks, or is attaching one.
        node: its id if it is a daemon, else 0.
        on_observation: called with each of its observations.
    """

    def __init__(
        self,
        router: Router,
        name: str,
        writes: Callable[[], bool] = lambda: False,
        node: int = 0,
        on_observation: Callable[[Observation], None] = lambda observation: None,
    ) -> None:
        self.waited_s: dict[int, float] = {}
        """Node -> how long the sampled requests have waited for it while it was up; only grows."""
        self._router = router
        self._name = name
        self._writes = writes
        self._node = node
        self._on_observation = on_observation
        self._peers: dict[int, _Peer] = {}
        self._budget = Budget()
        self._hears_others = True
        self._sick_pause_s = SICK_PAUSE_S
        self._new_suspect = trio.Event()

    def suspect(self, node: int, wait_s: float | None = None) -> None:
        """Probe a node for a while, because somebody has trouble with it.

        Args:
            wait_s: for how long it holds up a mount that writes, if it does.
        """
        now = trio.current_time()
        if peer := self._peer(node):
            is_harmful = wait_s is not None and now - peer.harm.at > SUSPECTED_S
            if peer.suspected_until <= now or is_harmful:
                self._new_suspect.set()
            peer.suspected_until = now + SUSPECTED_S
            if wait_s is not None:
                peer.harm = Harm(now, wait_s)

    async def run(self) -> None:
        """Observe until cancelled."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._probe_new_suspects, nursery)
            while True:
                await sleep_about(LOOK_EVERY_S)
                now = trio.current_time()
                self._follow_router(now)
                self._look(now)
                self._act(now, nursery)

    def _look(self, now: float) -> None:
        router = self._router
        for node, peer in self._peers.items():
            waited_s = peer.look(router.links.get(node), router.awaits(node), now)
            if waited_s and router.map.nodes[node].state is not NodeState.DOWN:
                self.waited_s[node] = self.waited_s.get(node, 0.0) + waited_s

    def _act(self, now: float, nursery: trio.Nursery) -> None:
        silent = [node for node, peer in self._peers.items() if peer.is_silent(now)]
        among = (self._node, *self._peers)
        self._hears_others = not silent or outliers.hears_others(self._router.map, silent, among)
        suspects = self._suspects(now)
        self._probe(suspects, nursery)
        for node, effort in suspects.items():
            self._report(node, effort, now)
        if silent and self._writes() and self._hears_others:
            for node in silent:
                nursery.start_soon(self._redial, node, self._peers[node])

    async def _redial(self, node: int, peer: _Peer) -> None:
        link = self._router.links.get(node)
        if not link or self._router.map.sickness(node) or trio.current_time() < peer.next_redial:
            return
        peer.tries += 1
        if peer.tries > MAX_TRIES:
            return
        with trio.move_on_after(REDIAL_TIMEOUT_S):
            if await self._router.replace_if_stalled(link, ECHO_BYTES):
                peer.redials.append(trio.current_time())
                peer.tries = 0
                # It takes two looks to hear a new link.
                peer.heard += 2 * LOOK_EVERY_S

    async def _probe_new_suspects(self, nursery: trio.Nursery) -> None:
        """Begin without waiting for the next look: a VM may be waiting."""
        while True:
            await self._new_suspect.wait()
            self._new_suspect = trio.Event()
            self._follow_router(trio.current_time())
            self._probe(self._suspects(trio.current_time()), nursery)

    def _run_of(self, node: int) -> int | None:
        """Return the incarnation of a node that is up or sick."""
        found = self._router.map.nodes.get(node)
        if found is None or (found.state is NodeState.DOWN and not self._router.map.sickness(node)):
            return None
        return found.incarnation

    def _peer(self, node: int) -> _Peer | None:
        if node not in self._peers and node != self._node:
            run = self._run_of(node)
            if run is not None:
                self._peers[node] = _Peer(run, trio.current_time())
        return self._peers.get(node)

    def _follow_router(self, now: float) -> None:
        """Observe the nodes that are in use, suspected, probed or sick, and no others."""
        contacts, sick = self._router.contacts, self._router.map.sick
        for node, peer in list(self._peers.items()):
            matters = node in contacts or node in sick or peer.effort or now < peer.suspected_until
            if not matters or self._run_of(node) != peer.incarnation:
                self._peers.pop(node).stop_probing()
        for removed in self.waited_s.keys() - self._router.map.nodes.keys():
            del self.waited_s[removed]
        for node in (*contacts, *sick):
            self._peer(node)

    def _suspects(self, now: float) -> dict[int, Effort]:
        """Return the nodes to report on, and how they are probed."""
        cluster_map = self._router.map
        found, sick = {}, {}
        for node, peer in list(self._peers.items()):
            if cluster_map.sickness(node):
                # Others have no say in when it returns.
                if self._writes() or self._node in outliers.probers(cluster_map, node):
                    sick[node] = Effort.SICK
            elif now < peer.suspected_until or peer.is_silent(now) or self._holds_up(node, peer):
                found[node] = Harm(now, peer.wait_s(now)) if self._writes() else peer.harm
        worst = sorted(found, key=found.__getitem__, reverse=True)[:MAX_SUSPECTS]
        efforts = self._budget.share({node: found[node] for node in worst}, now)
        for node in worst:
            if not self._peers[node].is_silent(now):
                if not efforts[node]:
                    del efforts[node]
            elif self._writes() and self._hears_others:
                # Writes wait until all nodes of the zone are out, and that takes probes.
                efforts[node] = max(efforts[node], Effort.FOCUSED)
        return efforts | sick

    def _holds_up(self, node: int, peer: _Peer) -> bool:
        if max(peer.requests, default=0.0) <= outliers.SLOW_S:
            return False
        return outliers.holds_up(peer.requests, self._other_requests(node))

    def _other_requests(self, node: int) -> list[deque[float]]:
        """Return what a node's requests are compared with: its peers' first, if they are in use."""
        cluster_map = self._router.map
        own = cluster_map.nodes[node].device_class if cluster_map.uses_classes else ""
        others = (
            self._peers[n].requests
            for n in dict.fromkeys((*outliers.disk_peers(cluster_map, node), *self._router.watched))
            if n != node and n in self._peers and not cluster_map.sickness(n)
            if cluster_map.nodes[n].is_of(own)
            if len(self._peers[n].requests) >= outliers.MIN_SAMPLES
        )
        return list(islice(others, outliers.PROBERS))

    def _probe(self, suspects: dict[int, Effort], nursery: trio.Nursery) -> None:
        """Have the suspects and their peers probed, and no others."""
        cluster_map = self._router.map
        efforts: dict[int, Effort] = {}
        for node, effort in suspects.items():
            peers = outliers.probers(cluster_map, node)
            if not effort or (self._node and self._node not in peers):
                continue
            if effort is Effort.SICK and not (self._node and self._router.link(node)):
                peers = []  # Of a sick node, a mount only asks whether large requests get through.
            elif self._node:
                peers += outliers.disk_peers(cluster_map, node)
            for each in filter(self._peer, (node, *peers)):
                efforts[each] = max(effort, efforts.get(each, effort))
        watched = sum(effort is Effort.SICK for effort in efforts.values())
        requests = watched * (ECHOES + 1 if self._node else 1)
        self._sick_pause_s = max(SICK_PAUSE_S, ceil(requests / SICK_PER_S))
        for node, peer in self._peers.items():
            effort = efforts.get(node, Effort.NONE)
            if not effort or (peer.effort is Effort.SICK and effort > Effort.SICK):
                peer.stop_probing()  # Its pause may be long.
            peer.effort = effort
            if effort and peer.probing is None:
                peer.probing, peer.probes = trio.CancelScope(), Probes(partial(self._pay, peer))
                nursery.start_soon(self._keep_probing, node, peer, peer.probes, peer.probing)

    def _pay(self, peer: _Peer) -> None:
        self._budget.spend(peer.effort)

    async def _keep_probing(
        self, node: int, peer: _Peer, probes: Probes, scope: trio.CancelScope
    ) -> None:
        is_prober = bool(self._node)
        with scope:
            while True:
                echoes = ECHOES if is_prober and peer.effort in (Effort.URGENT, Effort.SICK) else 1
                took_s = PROBE_TIMEOUT_S
                if link := self._router.link(node):
                    took_s = await probes.probe(link, echoes, is_prober=is_prober)
                probes.samples.append(took_s)
                if peer.effort is Effort.SICK:
                    await sleep_about(self._sick_pause_s)
                elif link is None or not probes.is_in_a_hurry:
                    await sleep_about(LOOK_EVERY_S)
                await probes.wait_turn()

    def _observation(self, node: int, peers: list[int], now: float) -> Observation:
        peer = self._peers[node]
        # Echoes involve no disk, so a bad link shows against nodes of any class.
        is_about_disk = self._node and peer.probes.lag_s(now) <= outliers.LAG_S
        if is_about_disk:
            peers = outliers.disk_peers(self._router.map, node)
        others = [other.probes for other in map(self._peer, peers) if other]
        probes = compare(peer.probes.samples, [other.samples for other in others])
        is_busy = outliers.is_busy(peer.probes.work_per_s, [o.work_per_s for o in others])
        if is_about_disk and not is_busy:
            shares = [other.utilization for other in others]
            is_busy = outliers.is_saturated(probes, peer.probes.utilization, shares)
        return Observation(
            *(self._name, self._node, node, peer.incarnation),
            writes=self._writes(),
            silent_s=now - peer.heard,
            hears_others=self._hears_others,
            requests=compare(peer.requests, self._other_requests(node)),
            probes=probes,
            is_busy=is_busy,
            lag_s=peer.probes.lag_s(now),
        )

    def _report(self, node: int, effort: Effort, now: float) -> None:
        peer, probers = self._peers[node], outliers.probers(self._router.map, node)
        if peer.probes.turn > now + LOOK_EVERY_S and not peer.is_silent(now):
            return  # Many other mounts are reporting it.
        observation = self._observation(node, probers, now)
        if observation.is_suspicious:
            self.suspect(node)
        self._on_observation(observation)
        # Only a prober's good word counts; others just withdraw their complaint.
        is_due = observation.is_suspicious or peer.was_accused or self._node in probers
        peer.was_accused = observation.is_suspicious
        if is_due:
            self._budget.spend(effort)
            body = observation.encode()
            for link in filter(None, map(self._router.link, probers)):
                link.request(Op.REPORT, next_request(), ignore_answer, body)
