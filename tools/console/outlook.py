"""The data behind the pages, gathered through the API."""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager
from dataclasses import replace
from types import MappingProxyType
from typing import TYPE_CHECKING, Any, NamedTuple, NoReturn

import trio

from console.cached_views import CALM_S, CachedView
from console.cold_views import ColdViews
from console.disk_history import DiskHistory
from console.history_views import HistoryViews
from console.target_views import TargetViews
from sheepfs.admin.backup.schedules import status as schedules
from sheepfs.admin.backup.targets import history, targets
from sheepfs.admin.backup.vms import listing as vm_listing
from sheepfs.admin.base.client import Client
from sheepfs.admin.base.events import Event, list_events
from sheepfs.admin.base.link_pool import OpenLinks
from sheepfs.admin.base.session import Answers, Session
from sheepfs.admin.disks.quotas import Quota, list_quotas
from sheepfs.admin.disks.steps import all_vdis, trash_facts, trash_items
from sheepfs.admin.health import mutes
from sheepfs.admin.health.alerts import status as alerts
from sheepfs.admin.health.alerts.ledger import Alert
from sheepfs.admin.health.alerts.receivers import Receiver
from sheepfs.admin.health.cold_settings import read_settings
from sheepfs.admin.health.health import Health, health_with
from sheepfs.admin.health.history.traffic import TrafficMonitor, get_history
from sheepfs.admin.health.mutes import Mute
from sheepfs.admin.nodes.drives import Drive, drives_with
from sheepfs.admin.nodes.host_states import Host
from sheepfs.admin.nodes.hosts import hosts_with
from sheepfs.admin.nodes.nodes import all_wishes, rows_of
from sheepfs.admin.repair.scrub import scrub_state
from sheepfs.core.clustermap import ClusterMap
from sheepfs.core.traffic import KINDS

if TYPE_CHECKING:
    from sheepfs.cluster.cluster import Cluster
    from sheepfs.metadata.etcd_identity import EtcdMember
    from sheepfs.metadata.snapshot_records import Snapshot

SAMPLE_S = 1.0
ALL_THE_SAME_S = 300.0
"""Disks are relisted at this interval even if no watch reported a change."""
IN_USE_S = 30.0
"""The same while a page shows how much data the disks in use have, which no watch reports."""
VMS_S = 60.0
"""Each poll of the VMs makes every host ask its hypervisor."""
MEMBERS_S = 30.0
"""Poll interval for etcd's members; they are also polled when a node comes or goes."""
GATHER_S = 2.0
"""Changes within this time are batched."""
REST = 200.0
"""After listing disks, pause for this multiple of the CPU time it took. So an open page costs half
a percent of a core even if thousands of disks keep changing."""
LONG_AGO_S = 2 * CALM_S
"""A sample older than this is useless for current rates."""


class ClusterState(NamedTuple):
    """The cluster's nodes and health, and each node's drive."""

    nodes: Sequence[Mapping[str, Any]]
    health: Health
    drives: Mapping[int, Drive] = MappingProxyType({})


class Disks(NamedTuple):
    """All disks and snapshots, and what is in the trash, at the time `listed`."""

    vdis: Sequence[Mapping[str, Any]]
    snapshots: Sequence[Snapshot]
    trash: Sequence[Mapping[str, Any]]
    listed: float = 0.0
    quotas: Sequence[Quota] = ()


class Scrubbing(NamedTuple):
    """A node's scrub state, in a few words, and its results."""

    state: str
    checked_bytes: int
    found: int
    repaired: int
    unrepairable: int


class Hosts(NamedTuple):
    """All hosts, and the scrubbing of their nodes, as far as these answer.

    Attributes:
        members: of etcd.
        draining: nodes that are to be emptied.
    """

    hosts: Sequence[Host]
    scrubbing: Mapping[int, Scrubbing]
    members: Sequence[EtcdMember]
    draining: frozenset[int]


LastBackups = Mapping[int, Sequence[history.LastBackup]]
"""By disk id: one for each target, the newest first."""


class Backups(NamedTuple):
    """Targets, schedules and alerts, without any secret.

    Attributes:
        schedules: as `sheepctl schedule list --json` has them.
        has_scheduler, has_sender: whether those services run on any host.
        ages: how old the disks' last good backups are, in a sentence; empty without any.
        lacking: how many disks have no backup at all; None if that is unknown.
        awaited: how many of those a schedule should back up.
    """

    targets: Sequence[targets.Target]
    schedules: Sequence[Mapping[str, Any]]
    alerts: Sequence[Alert]
    has_scheduler: bool
    has_sender: bool
    has_receivers: bool
    ages: str = ""
    problems: Sequence[schedules.Problem] = ()
    receivers: Sequence[Receiver] = ()
    lacking: int | None = None
    awaited: int = 0
    mutes: Sequence[Mute] = ()


class Outlook:
    """All views of one cluster.

    Args:
        name: of the cluster.
        connect: connects as a mount does, to measure a disk's cold data.
    """

    def __init__(
        self,
        session: Session,
        name: str,
        connect: Callable[[], AbstractAsyncContextManager[Cluster]] | None = None,
    ) -> None:
        self.name = name
        self._links = OpenLinks(self._hear)
        self.session = replace(session, connect=self._links.connect)
        self.state = CachedView(
            self._look_at_nodes, 2.0, lambda state: state.health.verdict == "ok"
        )
        self.traffic = CachedView(self._measure, 5.0, _is_idle)
        self.disks = CachedView(self._list_disks, CALM_S)
        self._members = CachedView(self.session.store.members, MEMBERS_S)
        self.events = CachedView(self._read_events, 4.0, lambda _: self._has_settled())
        self.hosts = CachedView(self._look_at_hosts, CALM_S)
        self.curves = CachedView(lambda: get_history(self.session), 30.0)
        self.last_backups = CachedView(self._list_last_backups, CALM_S)
        self.backups = CachedView(self._look_at_backups, CALM_S)
        self._client = Client(self.session, connect or _no_connection)
        self.cold = ColdViews(self._client, lambda: bool(self.told[0].cold))
        self.targets = TargetViews(self._client)
        self.vms = CachedView(self._list_vms, VMS_S, patience_s=5 * VMS_S)
        self.disk_history = DiskHistory(self.session)
        self.history_views = HistoryViews(self.session)
        self._cold_settings = CachedView(lambda: read_settings(self.session, self.told[0]), CALM_S)
        self._last_backups: LastBackups = {}
        self._backups_read = (0, 0)
        """The revision of that listing, and its number of keys."""
        self._top = TrafficMonitor(self.session)
        self.told: tuple[ClusterMap, Answers] = (ClusterMap(0, ""), {})
        """What the nodes said last."""
        self._measured_at = self._heard_at = float("-inf")
        self._listed = Disks((), (), ())
        self._is_changed = True
        """Whether the listing of disks, snapshots and trash may be out of date."""
        self._is_hurried = False
        """Whether this console made the change, so that a user is waiting to see it."""
        self._list_again_at = float("-inf")
        self._recount_at = float("inf")
        self._last_event = b""
        self._events: Sequence[Event] = ()

    async def run(self) -> None:
        """Keep the views in use up to date, until cancelled."""
        async with trio.open_nursery() as nursery:
            await nursery.start(self._links.run)
            for view in (
                self.state,
                self.traffic,
                self.disks,
                self.events,
                self.hosts,
                self.curves,
                self.last_backups,
                self.backups,
                self.vms,
                self._members,
                *(self._cold_settings, self.cold.pools, self.cold.names, self.cold.disks),
            ):
                nursery.start_soon(view.run)
            nursery.start_soon(self._watch_disks)
            nursery.start_soon(self.targets.run)
            nursery.start_soon(self.disk_history.run)
            nursery.start_soon(self.history_views.run)

    def changed(self) -> None:
        """Invalidate the views after a change made in this console."""
        self._is_hurried = True
        for view in (self._members, self.state, self.disks, self.events, self.hosts):
            view.changed()
        self.backups.changed()
        self.last_backups.changed()
        if self.told[0].cold:
            self._cold_settings.changed()
            self.cold.disks.changed()

    def want_sizes(self) -> None:
        """Have the disks listed again if their amounts of data may be out of date."""
        if trio.current_time() >= self._recount_at:
            self._recount_at = float("inf")
            self._is_changed = True
            self.disks.hurry()

    def _hear(self) -> None:
        """A node came or went."""
        self._heard_at = trio.current_time()
        for view in (
            self._members,
            self.state,
            self.events,
            self.hosts,
            self.cold.pools,
            self.cold.disks,
        ):
            view.hurry()

    def _has_settled(self) -> bool:
        """Return whether the last node change is too long ago to cause more events."""
        return trio.current_time() - self._heard_at > 2 * CALM_S

    async def _look_at_nodes(self) -> ClusterState:
        cluster_map = await self.session.cluster_map()
        self.told = cluster_map, await self.session.statuses(cluster_map)
        members = await self._members.get()
        cold = await self._cold_settings.get() if cluster_map.cold else None
        drives = await drives_with(self.session, *self.told)
        health = await health_with(self.session, *self.told, members or (), drives, cold)
        return ClusterState(rows_of(*self.told, drives), health, drives)

    async def _measure(self) -> Mapping[str, Any]:
        if trio.current_time() - self._measured_at > LONG_AGO_S:
            await self._top.begin()
            await trio.sleep(SAMPLE_S)
        found = await self._top.look()
        self._measured_at = trio.current_time()
        return found

    async def _watch_disks(self) -> None:
        keys = self.session.keys
        prefixes = (keys.vdis, keys.locks, keys.snapshots, keys.trash, keys.entries)
        async with self.session.store.watch(*prefixes, poll_s=ALL_THE_SAME_S) as hints:
            async for _ in hints:
                self._is_changed = True
                self.disks.hurry()
                await trio.sleep(GATHER_S)

    async def _list_disks(self) -> Disks:
        """List all disks if any has changed: thousands take some tenths of a second."""
        catalog, began_at, began_s = self.session.catalog, trio.current_time(), time.thread_time()
        is_news = self._is_changed and began_at >= self._list_again_at
        if not is_news and not self._is_hurried:
            # Still check that etcd answers.
            await catalog.store.get(catalog.keys.config)
            return self._listed
        self._is_changed = self._is_hurried = False
        try:
            trash = [trash_facts(*each) for each in await trash_items(catalog)]
            vdis, snapshots = await all_vdis(catalog), await catalog.snapshots.all()
            quotas = await list_quotas(catalog)
        except BaseException:
            self._is_changed = True
            raise
        self._listed = Disks(vdis, snapshots, trash, time.time(), quotas)
        is_in_use = any(vdi["held_by"] for vdi in vdis)
        self._recount_at = began_at + IN_USE_S if is_in_use else float("inf")
        self._list_again_at = began_at + REST * (time.thread_time() - began_s)
        return self._listed

    async def _read_events(self) -> Sequence[Event]:
        """Read all events, but only if there is a new one."""
        catalog = self.session.catalog
        counter = await catalog.store.get(catalog.keys.counter("event"))
        last = counter.value if counter else b""
        if last != self._last_event:
            self._events = (await list_events(self.session))[::-1]
            self._last_event = last
        return self._events

    async def _list_vms(self) -> list[vm_listing.VmInfo]:
        return await vm_listing.list_all(self._client)

    async def _list_last_backups(self) -> LastBackups:
        """List each disk's last backups, but only if one has changed."""
        revision, total = self._backups_read
        news = await self.session.store.read((), (self.session.keys.backups,), revision)
        if news.changed or news.total != total:
            found: dict[int, list[history.LastBackup]] = {}
            for last in sorted(await history.all_last(self._client), key=lambda one: -one.created):
                found.setdefault(last.vdi, []).append(last)
            self._last_backups = found
        self._backups_read = news.revision, news.total
        return self._last_backups

    async def _look_at_backups(self) -> Backups:
        client, now = self._client, time.time()
        report = await schedules.report(client, now)
        receivers = await alerts.list_receivers(client) or ()
        lacking = await self._without_backup(report)
        return Backups(
            await targets.list_all(client),
            [status.content(now) for status in await schedules.list_all(client)],
            await alerts.open_alerts(client),
            has_scheduler=bool(await schedules.services(client)),
            has_sender=bool(await alerts.service_hosts(client)),
            has_receivers=bool(receivers),
            receivers=receivers,
            ages=str(report) if report.ages else "",
            problems=report.problems,
            mutes=await mutes.list_all(client),
            lacking=None if lacking is None else len(lacking),
            awaited=len({age.vdi for age in report.ages}.intersection(lacking or ())),
        )

    async def _without_backup(self, report: schedules.Report) -> set[int] | None:
        """Return the disks that have no good backup in any target; None if that is unknown."""
        disks, last = await self.disks.get(), await self.last_backups.get()
        if disks is None or last is None:
            return None
        known = {vdi["id"] for vdi in disks.vdis} | {age.vdi for age in report.ages}
        saved = {vdi for vdi, backups in last.items() if any(one.point for one in backups)}
        # A standby's disks have their backups from the other site.
        return known - saved - {age.vdi for age in report.ages if age.taken}

    async def _look_at_hosts(self) -> Hosts:
        disks = await self.disks.get()
        names = {vdi["id"]: vdi["name"] for vdi in disks.vdis} if disks else None
        await self.state.get()
        cluster_map, statuses = self.told
        scrubbing = {
            node: Scrubbing(scrub_state(found), *(found[key] for key in Scrubbing._fields[1:]))
            for node, status in statuses.items()
            if not isinstance(status, str) and (found := status.get("scrub"))
        }
        wishes = await all_wishes(self.session)
        return Hosts(
            await hosts_with(self.session, cluster_map, statuses, names),
            scrubbing,
            await self._members.get() or (),
            frozenset(wish.id for wish in wishes if wish.draining),
        )


def _no_connection() -> NoReturn:
    raise AssertionError("views read only records")


def _is_idle(traffic: Mapping[str, Any]) -> bool:
    """Return whether no disk is used."""
    return not any(row[kind]["per_s"] for row in traffic["vdis"] for kind in KINDS)
