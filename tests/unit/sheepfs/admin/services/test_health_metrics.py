"""The alert service's metrics follow the cluster, and never show an old verdict."""

import socket

import trio

from fakes.memory_etcd import FakeEtcd
from fakes.snapshot_taker import KEYS, put
from sheepfs.admin.base.session import Session
from sheepfs.admin.health import mutes
from sheepfs.admin.services.health_metrics import EVERY_S, PATIENCE_S, HealthWatch
from sheepfs.core.records import ClusterConfig
from sheepfs.metadata.catalog import Catalog
from unit.sheepfs.monitoring.scraping import parse


async def test_a_port_that_is_taken_ends_only_the_metrics(caplog):
    with socket.create_server(("127.0.0.1", 0)) as taken:
        await HealthWatch(None).serve(f"127.0.0.1:{taken.getsockname()[1]}")
    assert "no metrics are served" in caplog.text


async def test_findings_are_withdrawn_while_etcd_is_away(autojump_clock, nursery):
    async def scrape():
        await trio.sleep(PATIENCE_S + 2 * EVERY_S)
        return parse("".join(watch.metrics()))

    etcd, config = FakeEtcd(), ClusterConfig("ab" * 16)
    await put(etcd, KEYS.config, config.encode())
    catalog = Catalog(etcd, KEYS)
    watch = HealthWatch(catalog)
    nursery.start_soon(watch.run)
    assert (await scrape())["sheepfs_health_verdict", ()] == 2
    etcd.partition()
    assert await scrape() == {("sheepfs_health_known", ()): 0}
    etcd.heal()
    await mutes.mute(Session.over(catalog, config), "no-nodes", for_s=3600)
    assert [dict(labels) for _, labels in await scrape() if labels] == [
        {"code": "no-nodes", "subject": "", "level": "down", "follows": "0", "muted": "1"}
    ]
