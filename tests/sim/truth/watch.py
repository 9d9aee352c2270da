"""Fails a seed whose health hides missing copies or a waiting guest.

The watch has no task, because that would change the order of all others. The clock calls it while
no task runs. During a seed it asks for the health only when it knows of something to report.
"""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from typing import NamedTuple
from unittest.mock import patch

from sheepfs.admin.health.health import Health
from sheepfs.cluster import attachments
from sheepfs.core.records import HolderRecord, SnapshotRecord
from sim.kernel import SimMount
from sim.machine import HOST, SimEtcdServer
from sim.network import SimHost
from sim.truth.asking import Viewpoint, ask_health
from sim.truth.copies import CopyCount, Daemons, listed
from sim.world import World
from storaged.wiring import Services

LOOK_EVERY_S = 2.5
MISSING_COPY_S = 5.0
WAIT_S = 20.0
NAMED_S = 30.0
"""The last three are the times that I20 allows (docs/invariants.md)."""
_USUAL_LEASE_S = attachments.LEASE_TTL_S


class _Wait(NamedTuple):
    """A guest's oldest request. `name` is a disk's, or `@tag` for a snapshot."""

    name: str
    item: int
    mount: SimMount
    seconds: float

    def __str__(self) -> str:
        return f"a guest on {self.mount.name} has waited {self.seconds:.0f} s for {self.name}"

    def is_named(self, health: Health) -> bool:
        return any(
            self.name in (each.subject if each.code == "disk-stalled" else each.text)
            for each in health.findings
            if each.code in ("disk-stalled", "mount-vanished")
        )


def _runs(mount: SimMount) -> bool:
    return mount.process is not None and not mount.host.paused


def _has_etcd(world: World, mount: SimMount) -> bool:
    is_refused = world.clients[mount.name].memory().is_refused
    return bool(world.serving_etcds(mount.host)) and not is_refused


class HealthWatch:
    """See the module. `counts` are the seed's statistics, to which the watch must add nothing."""

    def __init__(self, world: World, counts: Counter[str]) -> None:
        self._world = world
        self._counts = counts
        self._next_look = LOOK_EVERY_S
        self._services: dict[SimHost, Services] = {}
        self._copies: dict[SimEtcdServer, CopyCount] = {}
        self._short_since: dict[SimEtcdServer, dict[str, tuple[float, int]]] = {}
        """A shortfall's text -> when it was first seen, and its version at the last look."""
        self._serves_since: dict[SimEtcdServer, float] = {}
        self._contacts: dict[SimMount, tuple[bool, float]] = {}
        """Whether a mount's process uses etcd, and since when that is so."""

    @contextmanager
    def installed(self) -> Iterator[None]:
        """Watch during the block."""
        start = Services.start

        def note_start(services: Services, nursery) -> None:
            self._services[HOST.get()] = services
            start(services, nursery)

        self._world.network.on_idle = self._look_if_due
        self._world.on_end = lambda: self._look(allowed_s=0.0)
        with patch.object(Services, "start", note_start):
            yield

    def _look_if_due(self) -> None:
        if (now := self._world.network.now) >= self._next_look:
            self._next_look = now + LOOK_EVERY_S
            self._look(MISSING_COPY_S)

    def _look(self, allowed_s: float) -> None:
        world = self._world
        self._serves_since = {
            etcd: self._serves_since.get(etcd, world.network.now) for etcd in world.serving_etcds()
        }
        for mount in world.mounts:
            has_etcd = _runs(mount) and _has_etcd(world, mount)
            if mount not in self._contacts or self._contacts[mount][0] != has_etcd:
                self._contacts[mount] = has_etcd, world.network.now
        with (
            patch.dict(self._counts),
            patch.object(logging.root, "handlers", [logging.NullHandler()]),
        ):
            lies = [lie for etcd in self._serves_since for lie in self._lies(etcd, allowed_s)]
        if lies and world.problem is None:
            world.history.say("HEALTH", lies[0])
            world.fail(AssertionError(lies[0]))

    def _lies(self, etcd: SimEtcdServer, allowed_s: float) -> Iterator[str]:
        daemons, waits = self._daemons(), list(self._waits(etcd))
        shortfalls = self._shortfalls(etcd, daemons, allowed_s)
        if not (shortfalls or waits):
            return
        for viewpoint, asker in self._viewpoints(etcd).items():
            if (health := ask_health(self._world, daemons, viewpoint, asker)) is None:
                continue
            knowable = [wait for wait in waits if self._is_knowable(wait, viewpoint, daemons)]
            if health.verdict == "ok" and (troubles := [*shortfalls, *knowable]):
                yield f"health on {asker.name} is ok, but {troubles[0]}"
            for wait in knowable:
                if wait.seconds >= NAMED_S and not wait.is_named(health):
                    yield f"health on {asker.name} does not say that {wait}: {health.reasons}"

    def _is_knowable(self, wait: _Wait, viewpoint: Viewpoint, daemons: Daemons) -> bool:
        """Return whether the mount can tell the asker of a wait, or is known to have vanished."""
        mount, world = wait.mount, self._world
        if self._contacts[mount][0]:
            return True
        asked = [each for node, each in daemons.items() if node.address not in viewpoint.silent]
        linked = mount.cluster.router.links if _runs(mount) else {}
        if any(services._announcer.node in linked for services in asked):
            return True
        stored = viewpoint.etcd.keys.get(world.keys.holder(wait.item))
        holder = HolderRecord.decode(stored.value) if stored else None
        if not (holder and holder.resumes and holder.owner.startswith(f"{mount.name}:")):
            return False
        return any(each.server.presence.describe(holder.client)["known"] for each in asked)

    def _daemons(self) -> Daemons:
        return {
            node: services
            for node in self._world.nodes
            if node.is_up and node.process.alive and node.host.listeners
            if (services := self._services.get(node.host))
            if services._objects is node._daemon._objects  # Otherwise they are of a former run.
        }

    def _shortfalls(self, etcd: SimEtcdServer, daemons: Daemons, allowed_s: float) -> list[str]:
        now, before = self._world.network.now, self._short_since.get(etcd, {})
        copies = self._copies.setdefault(etcd, CopyCount(etcd, self._world.keys))
        found = copies.shortfalls(daemons, is_in_recovery=self._world.is_in_recovery)
        since = self._short_since[etcd] = {}
        for text, version, is_at_rest in found:
            began, earlier_version = before.get(text, (now, 0))
            # A restore from quarantine reaches the members one by one. That is a new shortfall,
            # also if the object lacked a copy of its older version at the last look.
            is_new = is_at_rest and version > earlier_version
            since[text] = (now if is_new else began), version
        return [text for text, (began, _) in since.items() if now >= began + allowed_s]

    def _waits(self, etcd: SimEtcdServer) -> Iterator[_Wait]:
        """Yield the waits of at least `WAIT_S`, counted from the last loss or return of etcd."""
        world = self._world
        for mount in world.mounts:
            client = world.clients.get(mount.name)
            if client is None or client.server is not etcd:
                continue
            has_etcd, since = self._contacts[mount]
            since = max(since, self._serves_since[etcd])
            if not has_etcd:  # Harsh seeds may draw a longer lease than the product has.
                since += max(0, attachments.LEASE_TTL_S - _USUAL_LEASE_S)
            for item, sent in mount.waiting_since().items():
                seconds = world.network.now - max(sent, since)
                if seconds >= WAIT_S and (name := self._name_of(etcd, item)):
                    yield _Wait(name, item, mount, seconds)

    def _name_of(self, etcd: SimEtcdServer, item: int) -> str:
        for name, record in listed(etcd, self._world.keys).items():
            if record.id == item:
                return f"@{name.partition('/')[2]}" if isinstance(record, SnapshotRecord) else name
        return ""

    def _viewpoints(self, etcd: SimEtcdServer) -> dict[Viewpoint, SimHost]:
        """Return the different views that hosts have of the cluster, each with one such host."""
        world, reaches = self._world, self._world.network.reaches
        found = {}
        for host in (each.host for each in (*world.mounts, *world.nodes)):
            if not (host.is_off or host.paused) and etcd in world.serving_etcds(host):
                silent = frozenset(
                    node.address
                    for node in world.nodes
                    if not (reaches(host, node.host) and reaches(node.host, host))
                )
                found.setdefault(Viewpoint(etcd, silent), host)
        return found
