"""The scheduler service. Any number of hosts run it; claims in etcd give each run to one.

Always holds:
- Each schedule runs in a task of its own, so a long backup delays no other schedule.
- It outlasts an outage of etcd: its runs stop with their leases, and are finished afterwards.
- With the role `mount` it runs no schedule, and only freezes and snapshots its host's guests.
"""

from __future__ import annotations

import logging
import math
import secrets
import socket
import time
from collections.abc import Iterator
from contextlib import suppress

import trio

from sheepfs.admin.backup.schedules import leases, planning, running, status
from sheepfs.admin.backup.schedules.freezing import Freezer
from sheepfs.admin.backup.schedules.records import HostRecord, RunRecord, ScheduleKeys
from sheepfs.admin.backup.schedules.status import Status
from sheepfs.admin.backup.state import ages
from sheepfs.admin.backup.targets import history
from sheepfs.admin.base.client import Client
from sheepfs.admin.health.alerts.status import open_alerts
from sheepfs.admin.hypervisor.guests import Hypervisor
from sheepfs.cluster.holder_requests import RequestServer
from sheepfs.core.errors import SheepError, UsageError
from sheepfs.core.features import LEVEL
from sheepfs.core.kv import Put, Transaction
from sheepfs.metadata.etcd_errors import DeniedError
from sheepfs.monitoring.exposition import family, labels
from sheepfs.monitoring.logs import Complaint
from sheepfs.recovery.hold import awaits_adoption
from sheepfs.runtime.tasks import plain_errors, sleep_about

log = logging.getLogger(__name__)

POLL_S = 2.0
METRICS_POLL_S = 30.0


class Scheduler:
    """Runs what is due, and snapshots this host's guests for any runner."""

    def __init__(self, client: Client, hypervisor: Hypervisor) -> None:
        self._client = client
        self._keys = ScheduleKeys(client.session.keys)
        self._id = secrets.token_hex(8)
        self._freezer = Freezer(client, self._id, hypervisor)
        self._statuses: list[Status] = []
        self._backups: list[tuple[str, history.LastBackup]] = []
        self._ages: list[tuple[str, ages.Age]] = []
        self._alerts = 0
        self._may_run = True
        self._busy: set[str] = set()
        self._seen: dict[str, float] = {}
        """See `planning.is_due`."""
        self._complaints: dict[str, Complaint] = {}

    async def run(self) -> None:
        """Serve until cancelled."""
        # Each run limits its own threads. Those stuck in one target must not use up the others'.
        trio.to_thread.current_default_thread_limiter().total_tokens = math.inf
        store = self._client.session.store
        with plain_errors():
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._announce)
                nursery.start_soon(self._thaw)
                nursery.start_soon(self._read_for_metrics)
                requests = RequestServer(store, self._keys.requests, self._freezer.serve)
                nursery.start_soon(requests.run)
                while True:
                    try:
                        self._statuses = await status.list_all(self._client)
                    except SheepError as error:
                        self._complain("cannot read the schedules", error)
                    else:
                        for each in filter(self._has_work, self._statuses):
                            self._busy.add(each.name)
                            nursery.start_soon(self._attempt, each.name)
                    await sleep_about(POLL_S)

    async def _announce(self) -> None:
        while True:
            try:
                async with leases.leased(self._client.session.store) as lease:
                    try:
                        await self._register(self._keys.services, lease)
                        self._may_run = True
                    except DeniedError:
                        self._may_run = False
                        await self._register(self._keys.freezers, lease)
                        log.info("this host's role runs no schedules: it only freezes its guests")
                    await trio.sleep_forever()
            except DeniedError as error:
                remedy = "after an upgrade, run sheepctl cluster upgrade on a storage host"
                self._complain(f"cannot announce this service ({remedy})", error)
            except SheepError as error:
                self._complain("cannot announce this service", error)
            await sleep_about(POLL_S)

    async def _register(self, prefix: str, lease: int) -> None:
        put = Put(prefix + self._id, HostRecord(socket.gethostname(), LEVEL).encode(), lease)
        await self._client.session.store.commit(Transaction([], [put]))

    async def _thaw(self) -> None:
        while True:
            with suppress(SheepError):  # `run` reports that etcd is away.
                await self._freezer.thaw_leftovers()
            await sleep_about(POLL_S)

    async def _read_for_metrics(self) -> None:
        while True:
            with suppress(SheepError):
                names = {disk.id: name for name, disk, _ in await self._client.catalog.vdis.all()}
                self._backups = [
                    (labels(target=last.target, vdi=names[last.vdi]), last)
                    for last in await history.all_last(self._client)
                    if last.vdi in names
                ]
                self._ages = [
                    (labels(target=age.target, vdi=age.name), age)
                    for age in (await status.report(self._client, time.time())).ages
                ]
                self._alerts = len(await open_alerts(self._client))
            await sleep_about(METRICS_POLL_S)

    def _has_work(self, each: Status) -> bool:
        name, schedule, run, now = each.name, each.schedule, each.run, time.time()
        try:
            if schedule.calendar().latest(now) == run.slot:
                self._seen[name] = run.slot
        except UsageError as error:
            self._complain(f"schedule {name}", error)
            return False
        if schedule.paused or each.running_on or name in self._busy or not self._may_run:
            return False
        is_due = planning.is_due(schedule, run, now, self._seen.get(name))
        return is_due or planning.is_unfinished(run, now)

    async def _attempt(self, name: str) -> None:
        try:
            if await awaits_adoption(self._client.session.store, self._client.session.keys):
                raise UsageError("after a restore, it waits for `sheepctl metadata adopt`")
            if ended := await running.run_if_due(self._client, name, self._seen.get(name)):
                self._seen[name] = ended.slot
                _report(name, ended)
        except leases.ClaimedError:
            pass  # Another host was faster.
        except SheepError as error:
            self._complain(f"schedule {name}", error)
        finally:
            self._busy.discard(name)

    def _complain(self, what: str, error: SheepError) -> None:
        if self._complaints.setdefault(what, Complaint()).due():
            log.warning("%s: %s", what, error)

    def metrics(self) -> Iterator[str]:
        """Yield the metrics of all schedules, backups and alerts, whichever host made them."""
        now = time.time()
        rows = [(labels(schedule=each.name), each) for each in self._statuses]
        yield from family(
            "sheepfs_schedule_last_success_timestamp_seconds", "gauge",
            "When a run last succeeded; 0: never.",
            [(label, each.run.succeeded) for label, each in rows],
        )  # fmt: skip
        yield from family(
            "sheepfs_schedule_failures", "gauge", "Failed attempts since the last success.",
            [(label, each.run.failures) for label, each in rows],
        )  # fmt: skip
        yield from family(
            "sheepfs_schedule_paused", "gauge", "1 if it is paused or promoted.",
            [(label, int(each.schedule.paused)) for label, each in rows],
        )  # fmt: skip
        yield from family(
            "sheepfs_schedule_lag_seconds", "gauge", "Age of the newest backup on a standby.",
            [(label, lag_s) for label, each in rows if (lag_s := each.lag_s(now)) is not None],
        )  # fmt: skip
        yield from family(
            "sheepfs_backup_last_success_timestamp_seconds", "gauge",
            "When the snapshot of a disk's last good backup was taken; 0: never.",
            [(label, last.created) for label, last in self._backups],
        )  # fmt: skip
        yield from family(
            "sheepfs_backup_failed", "gauge", "1 if a backup of the disk has failed since then.",
            [(label, int(bool(last.error))) for label, last in self._backups],
        )  # fmt: skip
        yield from family(
            "sheepfs_backup_age_seconds", "gauge",
            "Age of a scheduled disk's last good backup, if it has one.",
            [(label, max(0.0, now - age.taken)) for label, age in self._ages if age.taken],
        )  # fmt: skip
        yield from family(
            "sheepfs_backup_overdue", "gauge", "1 if a scheduled disk lacks a recent backup.",
            [(label, int(age.is_overdue(now))) for label, age in self._ages],
        )  # fmt: skip
        yield from family("sheepfs_alerts_open", "gauge", "Open alerts.", [("", self._alerts)])


def _report(name: str, run: RunRecord) -> None:
    for what, why in run.warnings.items():
        log.warning("schedule %s: %s: %s", name, what, why)
    for what, why in run.errors.items():
        log.error("schedule %s: %s: %s", name, what, why)
    verdict = "has failed" if run.errors else "is done"
    more = run.note and f"; {run.note}"
    log.info("schedule %s: run %s %s: %d disks%s", name, run.tag, verdict, run.disks, more)
