"""The watch finds a health that lies (I20)."""

from dataclasses import replace

import pytest
import trio

from e2e.soak import in_soak
from sheepfs.core.kv import Put, Transaction
from sheepfs.core.records import VdiRecord
from sim.running import simulate
from sim.truth.story import DISK, tell


async def list_a_further_copy(site, admin, file):
    """As an earlier release left a disk after an interrupted `vdi copies`."""
    await file.close()
    await trio.sleep(1)
    key = site.keys.vdi(DISK)
    record = replace(VdiRecord.decode(site.etcd.keys[key].value), copies=3)
    await file.mount.cluster.catalog.layers.want_pool(3)
    site.etcd.commit(Transaction([], [Put(key, record.encode())]))
    await trio.sleep(1)


def test_a_false_ok_is_found_at_the_end():
    problem = tell(list_a_further_copy, copies=2, bug="overlook_missing_copies").problem
    assert f"of {DISK} has fewer than 3 copies" in problem


@in_soak
def test_missing_copies_pass_if_health_reports_them():
    assert not tell(list_a_further_copy, copies=2).problem


@in_soak
def test_the_stores_count_and_not_the_cluster_map():
    async def lose_an_object(site, admin, file):
        store = site.nodes[0]._daemon._objects
        store.delete(min(oid for batch in store.ids() for oid in batch))

    assert "is ok, but data layer" in tell(lose_an_object).problem


@in_soak
@pytest.mark.parametrize("seeds", ["0-19 --only kill_node", "s0-9 --only long_absence"])
def test_seeds_find_a_false_ok_during_a_fault(seeds):
    done = simulate(*seeds.split(), "--bug", "call_degraded_ok", "--first", "--jobs", "1")
    assert "is ok, but" in done.stdout, done.stdout[-2000:]


@in_soak
def test_the_watch_leaves_the_schedule_alone():
    async def reboot(site, admin, file):
        await site.hosts[1].cut_power()
        await trio.sleep(15)
        site.hosts[1].boot()
        await site.wait_whole()

    watched, unwatched = tell(reboot), tell(reboot, watches_health=False)
    assert not watched.problem
    assert watched.history == unwatched.history
