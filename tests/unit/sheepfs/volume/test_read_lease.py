"""Leases that are renewed together need the same proof as one that is renewed alone."""

from types import SimpleNamespace
from unittest.mock import Mock

import pytest
import trio
from trio.testing import wait_all_tasks_blocked

from sheepfs.core.errors import Status
from sheepfs.volume.read_lease import READ_LEASE_S, ReadLease


class Mount:
    """Holds three disks on two members, which answer when the test says so."""

    def __init__(self, nursery):
        self.asked, self.reads, self.etcd_works = [], [], trio.Event()
        link = SimpleNamespace(request=self._request)
        router = Mock(link=lambda node: link)
        router.map.pools = {3: [SimpleNamespace(sync=(1, 2), changed=1)]}
        router.map.mark.return_value.nodes = ()
        self.holders = [Mock(router=router, vdi=n, is_over=False, generation=1) for n in range(3)]
        self.leases = [ReadLease(each, nursery, lambda: 3, self._etcd, -1) for each in self.holders]

    def _request(self, op, number, answer, payload, vdi, **fields):
        self.asked.append((vdi, answer))

    async def _etcd(self):
        await self.etcd_works.wait()
        return 1

    async def read(self):
        """Read disk 0, while the read lane uses disk 1."""
        self.leases[1].note_use()
        self.leases[0].admit(lambda: self.reads.append(trio.current_time()))
        await wait_all_tasks_blocked()

    async def answer(self, *statuses):
        for status in statuses:
            self.asked.pop(0)[1](None, SimpleNamespace(status=status), None)
        await wait_all_tasks_blocked()


async def test_used_leases_are_renewed_together_from_the_time_of_asking(nursery, autojump_clock):
    mount = Mount(nursery)
    await mount.read()
    assert [vdi for vdi, _ in mount.asked] == [0, 0, 1, 1]
    await mount.answer(Status.NOT_FOUND)
    await trio.sleep(0.05)
    await mount.read()
    assert not mount.reads
    await mount.answer(*[Status.NOT_FOUND] * 3)
    assert [lease.ends_at - READ_LEASE_S for lease in mount.leases] == [0, 0, -1]
    assert len(mount.reads) == 1, "the second read came after the check began"


async def test_a_refusal_by_one_member_leads_to_the_fence(nursery, autojump_clock):
    mount = Mount(nursery)
    await mount.read()
    await mount.answer(Status.FENCED, *[Status.NOT_FOUND] * 3)
    assert not mount.reads
    await mount.answer(Status.FENCED)
    assert [holder.fence.called for holder in mount.holders] == [True, False, False]


async def test_a_silent_member_delays_only_the_first_question_to_etcd(nursery, autojump_clock):
    mount = Mount(nursery)
    mount.etcd_works.set()
    for _ in range(2):
        await mount.read()
        await trio.sleep(1)
    assert mount.reads == pytest.approx([0.2, 1.1])
