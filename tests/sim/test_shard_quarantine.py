"""Stories about dropped shards: they can be used for a while, and take only spare room."""

import trio

from e2e.soak import slow
from sheepfs.core.geometry import BLOCK_SIZE
from sheepfs.core.records import QuarantineRecord
from sim.full_drives import RESERVE, fill
from sim.packed_cluster import DISK, POOL, noise, told
from storaged.cold.shard_quarantine import ROOT
from unit.storaged.offline.rescuing import salvage_of

pytestmark = slow


def quarantined(world):
    return [path for node in world.nodes for path in node.disk.paths() if path.startswith(ROOT)]


async def drop_a_pack(world, cold):
    await cold.pack()
    await cold.unpack()
    await cold.until("it is dropped", lambda: not cold.stored())
    assert len(quarantined(world)) == 3


@told()
async def test_they_expire_after_their_time_whatever_restarts_and_clocks_do(world, cold):
    cold.set(world.keys.setting("quarantine"), QuarantineRecord(50))
    await drop_a_pack(world, cold)
    node = world.nodes[0]
    await node.stop()
    await trio.sleep(5)
    assert cold.at(node)._status()["quarantined"] == 1
    node.host.clock_s += 1e6
    await trio.sleep(70)
    assert len(quarantined(world)) == 3
    await cold.until("they expire", lambda: not quarantined(world), 150)
    assert not cold.at(node)._status()["quarantined"]


@told()
async def test_rescue_and_reads_use_those_that_are_named_after_all(world, cold):
    await cold.pack()
    for node in world.nodes:
        store = cold.at(node).shards.server.store
        store.quarantine(*store.names(POOL, 0))
    (oid,) = cold.objects(node)
    rescued = salvage_of([node.disk for node in world.nodes]).object(oid).content()
    assert rescued.startswith(cold.content[DISK])
    await cold.check_reads()
    assert cold.stored()


@told()
async def test_they_go_when_a_drive_fills(world, cold):
    await drop_a_pack(world, cold)
    fill(world.nodes, RESERVE + 100 * BLOCK_SIZE)
    await cold.until("they go", lambda: not quarantined(world), 5)


@told()
async def test_no_write_fails_for_their_sake(world, cold):
    await cold.write(0, noise(0, 128))
    await drop_a_pack(world, cold)
    fill(world.nodes)
    assert cold.at(world.nodes[0]).replica.directory.space.check(32 * BLOCK_SIZE) >= 0
