"""Several alert services on an etcd in memory, with a clock that jumps."""

import stat
import time
from argparse import Namespace
from contextlib import asynccontextmanager

import pytest
import trio

from fakes.memory_etcd import FakeServer
from fakes.snapshot_taker import KEYS, put
from sheepfs.admin.backup.schedules.records import (
    HostRecord,
    RunRecord,
    ScheduleKeys,
    ScheduleRecord,
)
from sheepfs.admin.base.finding import finding
from sheepfs.admin.base.session import Session
from sheepfs.admin.health import mutes
from sheepfs.admin.health.alerts import cache, conditions, delivery, status
from sheepfs.admin.health.alerts.receivers import ReceiverRecord
from sheepfs.admin.health.checks import backups, verdict
from sheepfs.admin.services import alert_checks
from sheepfs.admin.services.alerter import TURN_S, Service
from sheepfs.core.clustermap import ClusterMap, Node, NodeState
from sheepfs.core.records import ClusterConfig, NodeRecord
from sheepfs.metadata.catalog import Catalog
from sheepfs.metadata.store import StoreFullError

CLUSTER = "ab" * 16
HOSTS = ("a", "b", "c")
BROKEN = conditions.Condition("health", "health is degraded", "node 2 is down", "start it")
OPENED, RESOLVED = "health is degraded", "resolved: health is degraded"
ETCD, ETCD_BACK = "etcd is unavailable", "resolved: etcd is unavailable"


class Site:
    """Three hosts, each with a storage daemon and a service, and two receivers."""

    def __init__(self, nursery, directory):
        self.server, self.nursery, self.directory = FakeServer(), nursery, directory
        self.health = []
        self.got = {"mail": [], "hook": []}
        self.failing, self.hanging, self.dead_hosts = set(), set(), set()
        self.stores, self.services, self.scopes = {}, {}, {}

    async def deliver(self, url, message):
        await trio.sleep(50 if url in self.hanging else 1)
        if url in self.failing:
            return "the connection was refused"
        self.got[url].append(message.title.removeprefix("[sheepfs test] "))
        return ""

    async def check_health(self, _client):
        return list(self.health)

    async def any_daemon_answers(self, addresses, _cluster):
        return any(address[0] not in self.dead_hosts for address in addresses)

    async def start(self, host, *, has_etcd=True):
        store = self.stores[host] = self.server.client()
        if not has_etcd:
            store.partition()

        async def run():
            with cache.opened(self.directory / host, "test", host) as file:
                async with trio.open_nursery() as nursery:
                    where, catalog = Namespace(cluster="test"), Catalog(store, KEYS)
                    self.scopes[host] = nursery.cancel_scope
                    self.services[host] = Service(where, catalog, file, nursery, host, 30)
                    await self.services[host].run()

        self.nursery.start_soon(run)
        await trio.sleep(1)

    def kill(self, host):
        self.scopes[host].cancel()

    def set_etcd(self, *, is_up):
        for store in self.stores.values():
            store.heal() if is_up else store.partition()

    async def told(self, within_s=120):
        """Return what both receivers get next."""
        await trio.sleep(within_s)
        got, self.got = self.got, {"mail": [], "hook": []}
        assert got["mail"] == got["hook"]
        return got["mail"]


@pytest.fixture
def new_site(monkeypatch, tmp_path):
    async def at_once(call, *arguments):
        return call(*arguments)

    # The clock would jump while a thread writes the cache.
    monkeypatch.setattr(trio.to_thread, "run_sync", at_once)

    @asynccontextmanager
    async def new():
        async with trio.open_nursery() as nursery:
            site = Site(nursery, tmp_path)
            monkeypatch.setattr(delivery, "deliver", site.deliver)
            monkeypatch.setattr(alert_checks, "_health", site.check_health)
            monkeypatch.setattr(alert_checks, "any_daemon_answers", site.any_daemon_answers)
            store, nodes = site.server.client(), {}
            await put(store, KEYS.config, ClusterConfig(CLUSTER).encode())
            for name in site.got:
                await put(store, KEYS.alert_receivers + name, ReceiverRecord(name, name).encode())
            for n, host in enumerate(HOSTS, 1):
                await put(store, KEYS.node(n), NodeRecord(n, "u", 0, host=host).encode())
                nodes[n] = Node(n, NodeState.ACTIVE, f"{host}:7000", 1, host, 1.0)
            await put(store, KEYS.map, ClusterMap(1, CLUSTER, nodes).encoded)
            for host in HOSTS:
                await site.start(host)
            yield site
            nursery.cancel_scope.cancel()

    return new


async def test_each_change_is_sent_once_whichever_service_dies(new_site, autojump_clock):
    async with new_site() as site:
        assert await site.told() == []
        site.health = [BROKEN]
        assert await site.told() == [OPENED]
        site.kill("a")
        assert await site.told() == []
        site.kill("b")
        site.health = []
        assert await site.told() == [RESOLVED]


async def test_a_failed_delivery_is_retried_for_that_receiver_even_by_a_successor(
    new_site, autojump_clock
):
    async with new_site() as site:
        site.failing, site.hanging, site.health = {"mail"}, {"mail"}, [BROKEN]
        await trio.sleep(45)
        assert site.got == {"mail": [], "hook": [OPENED]}
        await trio.sleep(200)
        ledger, _ = await status.read_ledger(Catalog(site.server.client(), KEYS))
        assert ledger.receivers["mail"].error == "the connection was refused"
        site.kill("a")
        site.failing = set()
        assert await site.told() == [OPENED]


async def test_a_stopping_sender_finishes_its_delivery(new_site, autojump_clock):
    async with new_site() as site:
        site.hanging, site.health = {"mail"}, [BROKEN]
        await trio.sleep(45)
        await site.services["a"].stop()
        assert await site.told() == [OPENED]


async def test_a_broken_check_is_an_alert_and_resolves_nothing(new_site, autojump_clock):
    async with new_site() as site:
        site.health = [conditions.of_backup("vm1", "vm1 is overdue", "look")]
        assert await site.told() == ["vm1 is overdue"]
        site.health = None
        assert await site.told() == ["the health check fails"]


async def test_a_mute_made_ahead_ends_for_good_when_its_finding_gets_much_worse(
    new_site, autojump_clock, monkeypatch
):
    async def no_reports(*_):
        return {}

    async def told_at(errors):
        found[:] = [finding("drive-failing", 1, "it fails", amounts={"errors": errors})]
        return await site.told(60)

    check, found = alert_checks._health, []
    monkeypatch.setattr(Session, "reports", no_reports)
    monkeypatch.setattr(verdict, "CHECKS", (lambda _: found,))
    async with new_site() as site:
        monkeypatch.setattr(alert_checks, "_health", check)
        session = Session.over(Catalog(site.server.client(), KEYS), ClusterConfig(CLUSTER))
        await mutes.mute(session, "drive-failing", for_s=86400)
        other = await mutes.mute(session, "drive-failing", "2", for_s=86400)
        assert await told_at(100) == await told_at(400) == []
        assert await told_at(500) == [OPENED]
        assert await told_at(100) == []
        assert await mutes.list_all(session) == [other]


async def test_a_failed_schedule_is_an_alert(new_site, autojump_clock, monkeypatch):
    check, keys = alert_checks._health, ScheduleKeys(KEYS)

    async def no_reports(*_):
        return {}

    monkeypatch.setattr(Session, "reports", no_reports)
    monkeypatch.setattr(verdict, "CHECKS", (backups.check_backups,))
    async with new_site() as site:
        monkeypatch.setattr(alert_checks, "_health", check)
        store, slot = site.server.client(), time.time()
        await put(store, keys.services + "x", HostRecord("a").encode())
        await put(
            store, keys.schedules + "nightly", ScheduleRecord(patterns="*", every_s=86400).encode()
        )
        await put(store, keys.runs + "nightly", RunRecord(slot=slot, errors={"vm1": "x"}).encode())
        assert await site.told() == ["schedule nightly failed"]
        await put(store, keys.runs + "nightly", RunRecord(slot=slot).encode())
        assert await site.told() == ["resolved: schedule nightly failed"]
        await put(store, keys.runs + "nightly", RunRecord(slot=slot, errors={"vm1": "x"}).encode())
        assert await site.told() == ["schedule nightly failed"]
        await put(store, keys.schedules + "no-times", ScheduleRecord("*", backup="t").encode())
        assert await site.told() == ["the backup check fails"]


@pytest.mark.parametrize("dead", ["", "a", "ab", "bc"])
async def test_an_outage_of_etcd_is_one_alert_whichever_hosts_died_with_it(
    new_site, autojump_clock, dead
):
    async with new_site() as site:
        site.set_etcd(is_up=False)
        for host in dead:
            site.kill(host)
            site.dead_hosts.add(host)
        assert await site.told(300) == [ETCD]
        site.set_etcd(is_up=True)
        assert await site.told() == [ETCD_BACK]


async def test_a_short_outage_of_etcd_is_ignored(new_site, autojump_clock):
    async with new_site() as site:
        site.set_etcd(is_up=False)
        await trio.sleep(20)
        site.set_etcd(is_up=True)
        assert await site.told() == []


async def test_an_outage_is_reported_late_if_only_the_senders_service_is_gone(
    new_site, autojump_clock
):
    async with new_site() as site:
        site.set_etcd(is_up=False)
        site.kill("a")
        assert await site.told(TURN_S - 60) == []
        assert await site.told() == [ETCD]


async def test_a_service_that_starts_without_etcd_uses_its_file(new_site, autojump_clock, tmp_path):
    async with new_site() as site:
        assert stat.S_IMODE((tmp_path / "a/test.json").stat().st_mode) == 0o600
        site.set_etcd(is_up=False)
        for expected in ([ETCD], []):
            site.kill("a")
            await trio.sleep(1)
            await site.start("a", has_etcd=False)
            assert await site.told() == expected
        site.set_etcd(is_up=True)
        assert await site.told() == [ETCD_BACK]


async def test_a_damaged_file_and_ledger_are_replaced(new_site, autojump_clock, tmp_path):
    async with new_site() as site:
        site.kill("a")
        await put(site.server.client(), status.state_key(KEYS), b"[]")
        await trio.sleep(1)
        (tmp_path / "a/test.json").write_text('{"format": 1, "cluster"')
        await site.start("a")
        site.health = [BROKEN]
        assert await site.told() == [OPENED]
        assert cache.Cached.decode((tmp_path / "a/test.json").read_bytes()).receivers


async def test_a_full_etcd_is_reported_although_nothing_can_be_saved(new_site, autojump_clock):
    async def refuse(*_):
        raise StoreFullError("etcd is out of space")

    async with new_site() as site:
        for store in site.stores.values():
            store.commit = refuse
        site.health = [BROKEN]
        assert await site.told(300) == [ETCD]
