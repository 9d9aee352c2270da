"""Renewing a lease while calls to etcd hang, fail or are slow."""

import pytest
import trio

from fakes.memory_etcd import FakeEtcd
from sheepfs.admin.backup.schedules import leases
from sheepfs.core.errors import UnreachableError
from sheepfs.metadata.store import LeaseKeeper, leased

TTL_S = 5


class Troubled(FakeEtcd):
    """Renewals meet these troubles in turn: seconds without an answer."""

    def __init__(self, hangs_s=(), slow_s=0.0):
        super().__init__()
        self.hangs_s, self.slow_s, self.renewals = list(hangs_s), slow_s, 0

    async def keep_alive(self, lease):
        self.renewals += 1
        if self.hangs_s:
            await trio.sleep(self.hangs_s.pop(0))
            raise UnreachableError("etcd has no leader")
        is_alive = await super().keep_alive(lease)
        await trio.sleep(self.slow_s)
        return is_alive


@pytest.mark.parametrize(
    "trouble", [{"hangs_s": [5.0]}, {"hangs_s": [0.0, 0.0, 0.0]}, {"slow_s": 3.0}], ids=str
)
async def test_a_lease_outlives_trouble_with_single_renewals(trouble, autojump_clock, nursery):
    etcd = Troubled(**trouble)
    keeper = LeaseKeeper(etcd, TTL_S)
    await nursery.start(keeper.run)
    with trio.move_on_after(10 * TTL_S):
        await keeper.lost.wait()
    assert keeper.is_certain
    assert etcd.renewals <= 10 * 3 + 2


async def test_a_run_outlives_renewals_that_hang_and_then_ends_its_lease(autojump_clock):
    etcd = Troubled(hangs_s=[5.5, 5.5])
    async with leases.leased(etcd) as lease:
        await trio.sleep(3 * leases.LEASE_S)
    assert not await etcd.keep_alive(lease)


@pytest.mark.parametrize("answered", [0, 3])
async def test_a_run_stops_one_lease_after_the_last_answered_request_was_sent(
    answered, autojump_clock
):
    async def run():
        async with leases.leased(etcd):
            while etcd.renewals < answered:
                await trio.sleep(0.1)
            etcd.hangs_s = [5.5] * 100
            await trio.sleep(3 * leases.LEASE_S)

    etcd = Troubled(slow_s=1.0)
    with pytest.raises(leases.LeaseLostError):
        await run()
    assert trio.current_time() == max(answered - 1, 0) * leases.RENEW_S + leases.LEASE_S


async def test_other_work_outlasts_its_lease(autojump_clock):
    etcd = FakeEtcd()
    with trio.move_on_after(3 * TTL_S) as work:
        async with leased(etcd, TTL_S) as lease:
            await etcd.revoke(lease)
            await trio.sleep_forever()
    assert work.cancelled_caught
