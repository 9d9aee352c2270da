"""How many requests the deletion of a snapshot takes, and which nodes get them."""

import trio

from fakes.memory_etcd import FakeEtcd
from sheepfs.core.errors import UnreachableError
from sheepfs.core.geometry import data_object, map_object
from sheepfs.core.kv import Put, Transaction
from sim.stories import MIB, change, tell
from storaged.space import delivery
from storaged.space.reclaim import Reclaimer
from storaged.space.removal import Removal


def test_a_deletion_takes_one_request_to_each_node_that_has_its_objects(monkeypatch):
    asked, remove_all = [], Removal.remove_all

    async def noted(self, orders):
        counts = await remove_all(self, orders)
        asked.append((self._replica.gate.node, sum(each.removed for each in counts)))
        return counts

    async def story(world, cluster):
        catalog = cluster.catalog

        async def reclaimed():
            asked.clear()
            while await catalog.reclaim.all():
                await trio.sleep(0.1)
            return sorted(node for node, _ in asked)

        vdi = await catalog.vdis.create("v1.raw", 16 * MIB, 2)
        for tag in "abcd":
            await change(cluster, "v1.raw", 0, b"x" * 4096)
            await cluster.snapshot(vdi.id, tag)
        await reclaimed()
        await catalog.reclaim.add(vdi.family)
        assert await reclaimed() == sorted(world.map().nodes)

        gone = await catalog.snapshots.delete("v1.raw", "b", 0)
        groups = map(world.map().group, (map_object(gone.map, 0), data_object(vdi.layer, 0)))
        assert await reclaimed() == sorted({node for group in groups for node in group.sync})
        assert sum(removed for _, removed in asked) == 4
        assert await catalog.layers.family_of(gone.map) is None

    monkeypatch.setattr(Removal, "remove_all", noted)
    monkeypatch.setattr(delivery, "CALM_S", 0)
    tell(story, nodes=5)


def test_space_is_freed_on_a_busy_shared_etcd_whose_history_is_denied(monkeypatch):
    listed, read, list_all = [], FakeEtcd.read, FakeEtcd.list

    async def denied(self, first, last):
        return []

    async def busy(self, *args, **more):
        self.server.commit(Transaction([], [Put("/other/tenant", b"")]))
        return await read(self, *args, **more)

    async def noted(self, prefix):
        listed.append(prefix)
        return await list_all(self, prefix)

    async def story(world, cluster):
        catalog = cluster.catalog
        vdi = await catalog.vdis.create("v1.raw", 16 * MIB, 2)
        await change(cluster, "v1.raw", 0, b"x" * 4096)
        await cluster.snapshot(vdi.id, "a")
        gone = await catalog.snapshots.delete("v1.raw", "a", 0)
        with trio.fail_after(30):
            while await catalog.reclaim.all():
                await trio.sleep(0.1)
        assert await catalog.layers.family_of(gone.map) is None
        await trio.sleep(6)
        listed.clear()
        await trio.sleep(11)
        assert catalog.keys.root not in listed

    for name, method in {"replay": denied, "read": busy, "list": noted}.items():
        monkeypatch.setattr(FakeEtcd, name, method)
    tell(story)


def test_a_request_is_served_though_etcd_fails_after_the_maps_were_read(monkeypatch):
    failures, losses = [], Reclaimer._losses

    async def failing(self):
        if failures:
            raise failures.pop()
        return await losses(self)

    async def story(world, cluster):
        catalog = cluster.catalog

        async def reclaimed():
            with trio.fail_after(30):
                while await catalog.reclaim.all():
                    await trio.sleep(0.1)

        vdi = await catalog.vdis.create("v1.raw", 16 * MIB, 2)
        await change(cluster, "v1.raw", 0, b"x" * 4096)
        await cluster.snapshot(vdi.id, "a")
        await reclaimed()
        failures.append(UnreachableError("etcd has no leader"))
        gone = await catalog.snapshots.delete("v1.raw", "a", 0)
        await reclaimed()
        assert not failures
        assert await catalog.layers.family_of(gone.map) is None

    monkeypatch.setattr(Reclaimer, "_losses", failing)
    tell(story)
