"""The alert service. It runs on any number of hosts, and one of them sends.

Always holds:
- The sender is the service with the oldest leased key. Only it changes the ledger in etcd.
- An alert is in the ledger before it is sent, and a delivery is entered after it has succeeded. So
  nothing is lost, and only a sender that fails between the two causes a repetition.
- The alert about etcd is in a ledger of the service's own; whoever opens it also resolves it.
"""

from __future__ import annotations

import logging
import socket
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

import trio

from sheepfs.admin.base.client import Client
from sheepfs.admin.base.session import Session, Where, open_store
from sheepfs.admin.health.alerts import cache, conditions, receivers, status
from sheepfs.admin.health.alerts.courier import Courier
from sheepfs.admin.health.alerts.ledger import Debouncer, Ledger
from sheepfs.admin.services import alert_checks
from sheepfs.admin.services.health_metrics import HealthWatch
from sheepfs.core.errors import SheepError, UsageError
from sheepfs.core.features import LEVEL
from sheepfs.core.kv import Put, Transaction, Unchanged
from sheepfs.metadata.catalog import Catalog
from sheepfs.metadata.etcd_errors import DeniedError
from sheepfs.metadata.store import LeaseKeeper
from sheepfs.monitoring.logs import Complaint
from sheepfs.runtime.tasks import plain_errors

log = logging.getLogger(__name__)

DELAY_S = 30.0
POLL_S = 5.0
LEASE_S = 10
STOP_S = 10.0
TURN_S = 1800.0
"""A service reports an outage of etcd after this time for each one ahead of it, at the latest."""


def is_turn(rank: int, outage_s: float, is_host_ahead_up: bool) -> bool:
    """Return whether a service is to report that etcd is down. Pure.

    Without etcd the services cannot agree, so each leaves it to those ahead while one of their
    hosts runs. As the service there may have been stopped, it does not do so for ever.
    """
    return not is_host_ahead_up or outage_s >= rank * TURN_S


async def serve(
    where: Where,
    stopped: Callable[[], Awaitable[None]],
    *,
    directory: Path | None = None,
    delay_s: float = DELAY_S,
    on_ready: Callable[[], None] = lambda: None,
    metrics: str | None = None,
) -> None:
    """Run the service until `stopped` returns, whether etcd answers or not.

    Args:
        directory: keeps the receivers for a start while etcd is down.
        delay_s: how long a change must last to be reported.
        metrics: `HOST:PORT` at which to serve health to Prometheus.

    Raises:
        UsageError: the directory is unusable; or at the first start, the cluster does not exist.
        DeniedError: at the first start: this role may not read the receivers.
    """
    host = socket.gethostname()
    with plain_errors(), cache.opened(directory, where.cluster, host) as file:
        async with open_store(where) as (store, keys), trio.open_nursery() as nursery:
            service = Service(where, Catalog(store, keys), file, nursery, host, delay_s)
            if metrics:
                nursery.start_soon(HealthWatch(Catalog(store, keys)).serve, metrics)
            nursery.start_soon(service.run)
            on_ready()
            await stopped()
            with trio.move_on_after(STOP_S):
                await service.stop()
            nursery.cancel_scope.cancel()


class Service:
    """One host's service; its deliveries and its lease run in `nursery`."""

    def __init__(
        self,
        where: Where,
        catalog: Catalog,
        file: cache.Cache,
        nursery: trio.Nursery,
        host: str,
        delay_s: float,
    ) -> None:
        self._where = where
        self._catalog = catalog
        self._file = file
        self._nursery = nursery
        self._host = host
        self._delay_s = delay_s
        self._poll_s = min(POLL_S, delay_s / 4)
        self._key = status.service_key(catalog.keys, file.service)
        self._cached = file.load()
        self._keeper: LeaseKeeper | None = None
        self._is_sender = False
        self._debouncer, self._etcd_debouncer = Debouncer(delay_s), Debouncer(delay_s)
        self._courier, self._etcd_courier = (
            Courier(nursery, where.cluster, self._poll_s, lambda: self._wake.set())
            for _ in range(2)
        )
        self._outage_began: float | None = None
        self._complaint = Complaint()
        self._wake = trio.Event()
        self._is_stopping = False
        self._ended = trio.Event()

    async def run(self) -> None:
        """Check and send until `stop`."""
        couriers = (self._courier, self._etcd_courier)
        while True:
            self._wake = trio.Event()
            await self._watch_etcd(await self._try_round())
            if self._is_stopping and not any(each.running or each.results for each in couriers):
                break
            with trio.move_on_after(self._poll_s):
                await self._wake.wait()
        self._ended.set()

    async def stop(self) -> None:
        """Finish and enter the deliveries under way, then make way for a successor."""
        self._is_stopping = True
        self._wake.set()
        await self._ended.wait()
        if self._keeper is not None and self._outage_began is None:
            with suppress(SheepError):
                await self._keeper.revoke()

    async def _try_round(self) -> SheepError | None:
        try:
            with plain_errors():
                await self._round()
        except SheepError as error:
            if isinstance(error, UsageError | DeniedError) and not self._cached.cluster:
                raise
            if self._complaint.due():
                log.warning("cannot use etcd: %s", error)
            return error
        self._complaint.end()
        return None

    async def _round(self) -> None:
        catalog = self._catalog
        config = await catalog.config()
        session = Session.over(catalog, config)
        known = await receivers.read_all(catalog)
        self._cached = replace(self._cached, cluster=config.cluster, receivers=known)
        revision, ahead = await self._take_place()
        witnesses = await self._daemons_on(session, ahead)
        self._cached = replace(self._cached, rank=len(ahead), witnesses=witnesses)
        await self._file.save(self._cached)
        if self._is_sender != (not ahead):
            self._is_sender = not ahead
            self._debouncer = Debouncer(self._delay_s)
            log.info("the sender is %s", ahead[0] if ahead else "this service")
        if self._is_sender:
            await self._send(Client.at(self._where, session), revision)
        else:
            self._courier.results.clear()

    async def _take_place(self) -> tuple[int, list[str]]:
        """Join the services if need be; return this one's revision, and the hosts ahead of it."""
        store = self._catalog.store
        while True:
            if self._keeper is None or not await self._keeper.confirm():
                self._keeper = LeaseKeeper(store, LEASE_S, await store.grant(LEASE_S))
                self._nursery.start_soon(self._keeper.run)
                continue
            services = await status.read_services(self._catalog)
            for rank, (kv, _) in enumerate(services):
                if kv.key == self._key and kv.lease == self._keeper.lease:
                    return kv.mod_revision, [record.host for _, record in services[:rank]]
            record = status.ServiceRecord(self._host, LEVEL)
            put = Put(self._key, record.encode(), self._keeper.lease)
            await store.commit(Transaction([], [put]), POLL_S)

    async def _daemons_on(self, session: Session, hosts: list[str]) -> tuple[str, ...]:
        if not hosts:
            return ()
        records = await self._catalog.places.all()
        there = {record.id for record in records if record.host in hosts}
        nodes = (await session.cluster_map()).nodes.values()
        return tuple(node.address for node in nodes if node.id in there)

    async def _send(self, client: Client, own_revision: int) -> None:
        """Do the sender's work."""
        before, revision = await status.read_ledger(self._catalog)
        found = await alert_checks.find_conditions(client, before)
        results = dict(self._courier.results)
        now = self._catalog.records.clock()
        ledger = before.settled(self._receiver_ids(), results, now)
        ledger = self._debouncer.step(ledger, found, trio.current_time(), now)
        if ledger != before:
            key = status.state_key(self._catalog.keys)
            unchanged = [Unchanged(key, revision), Unchanged(self._key, own_revision)]
            change = Transaction(unchanged, [Put(key, ledger.encode())])
            if await self._catalog.store.commit(change, POLL_S) is None:
                return
            _log_changes(before, ledger)
        self._courier.forget(results)
        if not self._is_stopping and self._keeper is not None and self._keeper.is_certain:
            self._courier.dispatch(ledger, self._cached.receivers)

    async def _watch_etcd(self, error: SheepError | None) -> None:
        """Keep this service's own alert about etcd."""
        before = self._cached.ledger
        found = []
        if error is None:
            self._outage_began = None
        elif before.open or await self._is_turn():
            found.append(conditions.of_etcd(self._host, str(error)))
        results = dict(self._etcd_courier.results)
        now = self._catalog.records.clock()
        ledger = before.settled(self._receiver_ids(), results, now)
        ledger = self._etcd_debouncer.step(ledger, found, trio.current_time(), now)
        _log_changes(before, ledger)
        self._cached = replace(self._cached, ledger=ledger)
        await self._file.save(self._cached)
        self._etcd_courier.forget(results)
        if not self._is_stopping:
            self._etcd_courier.dispatch(ledger, self._cached.receivers)

    async def _is_turn(self) -> bool:
        if self._outage_began is None:
            self._outage_began = trio.current_time()
        outage_s = trio.current_time() - self._outage_began
        is_up = await alert_checks.any_daemon_answers(self._cached.witnesses, self._cached.cluster)
        return is_turn(self._cached.rank, outage_s, is_up)

    def _receiver_ids(self) -> list[str]:
        return [receiver.id for receiver in self._cached.receivers.values()]


def _log_changes(before: Ledger, after: Ledger) -> None:
    for alert in after.alerts.values():
        if alert.number > before.number:
            log.info("%s: %s", "resolved" if alert.resolved else "alert", alert.title)
