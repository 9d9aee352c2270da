"""Renewing a lease while calls to etcd hang, fail or are slow."""

import pytest
import trio

from fakes.memory_etcd import FakeEtcd
from sheepfs.core.errors import UnreachableError
from sheepfs.metadata.store import LeaseKeeper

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
