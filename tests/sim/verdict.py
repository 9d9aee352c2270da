"""The end of a seed: all that was written is there, in snapshots and clones too."""

from __future__ import annotations

import trio

from sheepfs.cluster.cluster import Cluster
from sheepfs.cluster.connecting import join
from sheepfs.cluster.space_used import stored_entries
from sheepfs.core.errors import HeldElsewhereError
from sheepfs.core.geometry import data_object, map_object
from sheepfs.core.records import SnapshotRecord, VdiRecord
from sheepfs.replication.object_reader import ObjectReader
from sheepfs.runtime.callbacks import completion, read_bytes
from sheepfs.volume.frozen import FrozenVolume
from sheepfs.volume.volume import Volume
from sim.clients import Shelf
from sim.machine import HOST
from sim.registers import SECTOR
from sim.registers import Volume as Model
from sim.world import CLUSTER, DEADLINE_S, World

CHUNK = 1 << 20


async def check(world: World, shelf: Shelf) -> None:
    """All that was written is there, and all replicas agree."""
    named: set[int] = set()
    host = world.network.host("checker")
    HOST.set(host)
    async with join(world.etcd_client(host), CLUSTER, "checker", network=host) as cluster:
        for name, model in shelf.models.items():
            volume = await cluster.open((await cluster.lookup(name)).id)
            assert isinstance(volume, Volume)
            with trio.fail_after(DEADLINE_S):
                while True:
                    try:
                        await volume.attach()
                        break
                    except HeldElsewhereError:
                        await trio.sleep(0.5)
            assert volume.attachment is not None
            model.held_by(volume, was_clean=volume.attachment.was_clean)
            issued = world.history.event()
            with trio.fail_after(DEADLINE_S):
                await completion(volume.flush)
                await _check_all(volume, model, issued)
                while volume.is_resyncing:
                    await trio.sleep(0.1)
            await volume.close()
            named |= await _named_by(cluster, volume.record)
            world.history.say("-", f"{name} is as it should be")
        for name, model in shelf.snapshots.items():
            async with cluster.opened((await cluster.lookup(name)).id) as frozen:
                await _check_all(frozen, model, world.history.event())
            named |= await _named_by(cluster, frozen.record)
            world.history.say("-", f"{name} is as it should be")
    await world.wait_whole()  # A move may have begun meanwhile.
    await world.check_replicas(named)


async def _named_by(cluster: Cluster, record: VdiRecord | SnapshotRecord) -> set[int]:
    """Return the ids of all objects that a map names, and of its map objects."""
    reader = ObjectReader(cluster.router, record.id)
    named = {
        map_object(record.map, i) for i in range(record.maps.bit_length()) if record.maps >> i & 1
    }
    async for index, layer in stored_entries(reader, record.map, record.maps):
        named.add(data_object(layer, index))
    return named


async def _check_all(volume: Volume | FrozenVolume, model: Model, issued: int) -> None:
    for first in range(0, model.sectors, CHUNK // SECTOR):
        count = min(CHUNK // SECTOR, model.sectors - first)
        model.check(first, await read_bytes(volume, first * SECTOR, count * SECTOR), issued)
