"""A mount's report of stalls in etcd lasts as long as the stalls do."""

import pytest
import trio

from fakes.snapshot_taker import KEYS
from sheepfs.cluster.stall_reporter import LEASE_TTL_S, REPORT_EVERY_S, StallReporter
from sheepfs.metadata.stall_records import StallsRecord, read_stalls
from sheepfs.metadata.transactions import Records
from storaged.membership.membership import ensure_config

STALLS = {"vm.raw": "no connection to node 2"}


@pytest.fixture
def reporter(fake_etcd, nursery):
    return StallReporter(Records(fake_etcd, KEYS), "host1:7:/mnt", nursery)


async def reports_after(seconds, etcd):
    await trio.sleep(seconds)
    return await read_stalls(Records(etcd.server.client(), KEYS))


def test_the_mounts_of_existing_clusters_may_write_the_report():
    assert KEYS.stalls.startswith(KEYS.of_mounts)


async def test_a_short_stall_costs_etcd_nothing(reporter, fake_etcd, autojump_clock):
    reporter.show(STALLS)
    await trio.sleep(REPORT_EVERY_S - 1)
    reporter.show({})
    await trio.sleep(60)
    assert not fake_etcd.calls


async def test_a_report_returns_with_etcd_and_ends_with_the_stall(
    reporter, fake_etcd, autojump_clock
):
    await ensure_config(fake_etcd, KEYS)
    counted = fake_etcd.server.last_write
    reporter.show(STALLS)
    assert await reports_after(60, fake_etcd) == [StallsRecord("host1", STALLS)]
    fake_etcd.partition()
    assert not await reports_after(LEASE_TTL_S + 1, fake_etcd)
    fake_etcd.heal()
    assert await reports_after(10, fake_etcd)
    reporter.show({})
    assert not await reports_after(0.1, fake_etcd)
    assert fake_etcd.server.last_write == counted


async def test_an_etcd_that_has_lost_its_data_stays_empty(reporter, fake_etcd, autojump_clock):
    reporter.show(STALLS)
    assert not await reports_after(REPORT_EVERY_S + 1, fake_etcd)
