"""Several etcd clusters at one site, and a client that uses whichever it reaches."""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import dataclass
from itertools import count
from random import Random

import trio

from fakes.memory_etcd import FIRST_LEASE, Saved
from sheepfs.core.errors import UnreachableError
from sheepfs.metadata.history import RevisionGuard, WentBackError
from sim.machine import SimEtcd, SimEtcdServer
from sim.network import SimHost

NO_ANSWER_S = 0.5


class EtcdCluster(SimEtcdServer):
    """One etcd. Each recovery, restore or rollback makes another.

    Attributes:
        ancestry: this etcd and those that its data came from, with the last revision of each
            that it has.
        shown: the last revision that each host was able to see.
        voters: the hosts that count for its majority.
        quorum: those of them that serve now.
    """

    def __init__(self, number: int, parent: EtcdCluster | None, revision: int) -> None:
        super().__init__()
        self.name = f"etcd{number}"
        self.ancestry: dict[EtcdCluster, float] = {self: math.inf}
        if parent:
            self.ancestry |= parent.ancestry | {parent: revision}
        self.shown: dict[str, float] = {}
        self.voters: set[str] = set()
        self.quorum: list[str] = []
        # A lease's id is a daemon's incarnation, and real clusters never issue the same one.
        self._ids = count(FIRST_LEASE + (number << 24))


@dataclass
class Member:
    """A host's member of etcd. While it is out of the quorum, `left_with` is its data."""

    etcd: EtcdCluster
    left_with: Saved | None = None

    def data(self) -> Saved:
        return self.left_with or self.etcd.save()


class RoamingClient(SimEtcd):
    """Stays with one etcd while that answers, and otherwise takes any that it reaches."""

    def __init__(
        self, reachable: Callable[[], list[EtcdCluster]], host: SimHost, rng: Random
    ) -> None:
        super().__init__(SimEtcdServer(), host, rng)
        self._reachable = reachable
        self._guards: dict[EtcdCluster, RevisionGuard] = {}
        self._watches: list[trio.CancelScope] = []
        self.reconnect()

    def reconnect(self) -> None:
        """Follow a change of the network or of etcd's members."""
        reachable = self._reachable()
        refused = [etcd for etcd, guard in self._guards.items() if guard.went_back]
        usable = [etcd for etcd in reachable if etcd not in refused] or reachable
        if not usable:
            self.partition()
            return
        if self.server not in usable:
            self.server = etcd = self._rng.choice(usable)
            # As in the real client, each endpoint has a guard, and all share what they have seen.
            self._guard = self._guards.setdefault(etcd, RevisionGuard(etcd.name, self._history))
            for watch in self._watches:
                watch.cancel()
        if self._is_partitioned:
            self.heal()

    def is_refusing(self) -> bool:
        try:
            self._look()
        except WentBackError:
            return True
        return False

    async def _call(self) -> None:
        await trio.sleep(self._host.network.latency())
        if self._is_partitioned or self._guard.went_back:
            self.reconnect()
        if self._is_partitioned or not self._host.alive:
            await trio.sleep(NO_ANSWER_S)
            raise UnreachableError("no etcd answers")
        self.server.expire()
        self._look()

    async def _watch(self, prefixes: tuple[str, ...], hint: Callable[[], None]) -> None:
        while True:
            with trio.CancelScope() as scope:
                self._watches.append(scope)
                try:
                    await super()._watch(prefixes, hint)
                finally:
                    self._watches.remove(scope)
