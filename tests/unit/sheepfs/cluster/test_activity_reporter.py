"""What the reports of many busy disks cost etcd."""

from random import Random
from types import SimpleNamespace

import pytest
import trio

from e2e.soak import slow
from fakes.memory_etcd import FakeServer
from sheepfs.cluster.activity_reporter import REPORT_EVERY_S, ActivityReporter
from sheepfs.core.errors import ProtocolError
from sheepfs.core.keys import Keys
from sheepfs.core.kv import Put, Transaction
from sheepfs.core.records import VdiRecord
from sheepfs.metadata.activity import ActivityRecord
from sheepfs.metadata.catalog import Catalog
from sheepfs.metadata.history import is_counted

KEYS = Keys("test")
MOUNTS, DISKS, RUN_S = 5, 5000, 40
BYTES_PER_DISK = 25
"""As docs/internals/stat.md states."""


def busy_disk(vdi, rng):
    """Return a stand-in for a held volume whose time differs at each look."""

    def publish(is_complete):
        return 1.8e9 + trio.current_time() + rng.random()

    live = SimpleNamespace(publish=publish, allocated=rng.randrange(1 << 28) << 12)
    record = VdiRecord(vdi, 1 << 40, 3, vdi, vdi, vdi, generation=rng.randrange(1000), clean=False)
    return SimpleNamespace(attached=SimpleNamespace(live=live), record=record)


@slow
async def test_5000_busy_disks_stay_within_the_documented_bound(autojump_clock):
    server, rng, transactions = FakeServer(), Random(0), []
    commit = server.commit
    commit(Transaction([], [Put(KEYS.config, b"")]))
    server.commit = lambda txn: (transactions.append(txn), commit(txn))[1]
    disks = [busy_disk(vdi, rng) for vdi in rng.sample(range(2, 1 << 20), DISKS)]
    async with trio.open_nursery() as nursery:
        for first in range(MOUNTS):
            reporter = ActivityReporter(Catalog(server.client(), KEYS), disks[first::MOUNTS].copy)
            nursery.start_soon(reporter.run)
        await trio.sleep(RUN_S - 0.1)
        nursery.cancel_scope.cancel()
    rounds = RUN_S / REPORT_EVERY_S
    assert len(transactions) == MOUNTS * rounds
    changes = [change for txn in transactions for change in txn.changes]
    history_bytes = sum(len(each.key) + len(getattr(each, "value", b"")) for each in changes)
    assert history_bytes <= DISKS * BYTES_PER_DISK * rounds
    watched = KEYS.vdis, KEYS.locks, KEYS.requests
    assert not any(each.key.startswith(watched) for each in changes), "mounts would be woken"
    assert not any(map(is_counted, transactions)), "nodes would be woken"
    assert KEYS.activity.startswith(KEYS.of_mounts)
    assert len(await Catalog(server.client(), KEYS).activity.all()) == DISKS


@pytest.mark.parametrize("disks", ["x", "AAAA", "eJxLBAAAYgBi"])
def test_a_damaged_report_is_refused(disks):
    with pytest.raises(ProtocolError):
        ActivityRecord(disks).reported()
