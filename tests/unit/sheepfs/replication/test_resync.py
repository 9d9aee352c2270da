"""The first write to an object that a holder has forgotten, or never knew."""

import errno
from contextlib import asynccontextmanager

import pytest
import trio

from fakes.waiting import DEADLINE_S, wait_until
from sheepfs.core.wire import Op
from sheepfs.replication.resync import Resyncer
from unit.sheepfs.volume.cached_writes import BLOCK, held_up, written_once

B = b"b" * BLOCK


@pytest.fixture
def tasks(monkeypatch):
    """Return the list of objects that were opened in a task."""
    opened, usual = [], Resyncer._open

    async def note(resyncer, state):
        opened.append(state.oid)
        await usual(resyncer, state)

    monkeypatch.setattr(Resyncer, "_open", note)
    return opened


@asynccontextmanager
async def forgotten(path):
    async with written_once(path) as (cluster, mount):
        objects = mount.held.replicator.objects
        oid = min(objects)
        del objects[oid]
        yield cluster, mount, oid


def copies(cluster, oid):
    return {node.store.get(oid).version for node in cluster.nodes.values()}


async def test_equal_replicas_need_no_task(tmp_path, tasks):
    async with forgotten(tmp_path) as (cluster, mount, oid):
        done = []
        mount.volume.write(0, b"x" * 2 * BLOCK, done.append)
        mount.volume.write(0, B, done.append)
        await wait_until(lambda: done == [0, 0])
        assert await mount.read(BLOCK - 1, 2) == b"bx"
        assert copies(cluster, oid) == {mount.held.replicator.last_version}
        assert not tasks


@pytest.mark.parametrize("node", [1, 2, 3])
@pytest.mark.parametrize("how", ["newer", "missing"])
async def test_replicas_that_differ_are_resynced_first(tmp_path, tasks, node, how):
    async with forgotten(tmp_path) as (cluster, mount, oid):
        replicator, probe = mount.held.replicator, cluster.nodes[node].probe
        if how == "newer":
            replicator.last_version += 1
            probe.write(oid, BLOCK, b"n" * BLOCK, replicator.last_version)
        else:
            probe.delete(oid)
        await mount.write(0, B)
        assert tasks == [oid]
        assert copies(cluster, oid) == {replicator.last_version}
        assert await mount.read(BLOCK - 1, 2) == (b"bn" if how == "newer" else b"ba")


async def test_answers_for_an_older_map_do_not_count(tmp_path, tasks):
    async with forgotten(tmp_path) as (cluster, mount, oid):
        done = []
        with held_up(cluster, Op.STAT):
            mount.volume.write(0, B, done.append)
            cluster.publish([1, 2, 3])
            await wait_until(lambda: tasks)
        await wait_until(lambda: done)
        assert (done, tasks) == ([0], [oid])
        assert await mount.read(0, BLOCK) == B


async def test_a_fence_ends_a_write_that_waits_for_versions(tmp_path):
    async with forgotten(tmp_path) as (cluster, mount, oid):
        replicator, before, done = mount.held.replicator, copies(cluster, oid), []
        with held_up(cluster, Op.STAT):
            mount.volume.write(0, B, done.append)
            replicator.fence("taken over")
            assert done == [errno.EIO]
        with trio.fail_after(DEADLINE_S):
            await replicator.settle_all()
        assert (done, copies(cluster, oid)) == ([errno.EIO], before)


async def test_a_write_asks_again_when_the_link_to_a_silent_node_is_replaced(tmp_path, tasks):
    async with forgotten(tmp_path) as (cluster, mount, oid):
        done = []
        with held_up(cluster, Op.STAT):
            mount.volume.write(0, B, done.append)
            assert mount.held.replicator.resyncer.oldest.oid == oid
            mount.router.link(1).give_up()
            await wait_until(lambda: tasks)
        await wait_until(lambda: done)
        assert (done, tasks) == ([0], [oid])
        assert copies(cluster, oid) == {mount.held.replicator.last_version}
