"""A rebuild that does not fit leaves room for the writes of clients."""

from dataclasses import replace
from types import SimpleNamespace

import pytest
import trio

from sheepfs.core.clustermap import ClusterMap, Node, NodeState, PlacementGroup
from sheepfs.core.kv import Put, Transaction
from sheepfs.core.records import AliveRecord, RecoveryRecord
from sheepfs.core.room import Room, rebuild_headroom
from sim.stories import change, tell
from sim.world import down
from storaged.leader.decision import decide
from storaged.leader.relief import SETTLED_S, Relief
from storaged.leader.room_check import RoomCheck
from storaged.replica.gate import Gate
from storaged.replica.joining import Joins
from storaged.replica.local import Local
from storaged.store.disk import DiskSpace

MIB, GIB = 1 << 20, 1 << 30


def test_a_rebuild_waits_rather_than_take_the_room_for_writes(monkeypatch):
    # The node must stop by itself: the leader's estimate can be wrong.
    monkeypatch.setattr(RoomCheck, "corrected", lambda self, targets: targets)

    async def story(world, cluster):
        def set_free(disk, free):
            disk.space = lambda: DiskSpace(100 * GIB, free)

        def is_joining():
            return any(group.joining for group in world.map().pools[3])

        await cluster.catalog.vdis.create("vm.raw", GIB, 3)
        for index in range(24):
            await change(cluster, "vm.raw", index * 4 * MIB, b"v" * 4096)
        await world.wait_whole()
        for node in world.nodes:
            set_free(node.disk, 10 * GIB)
        setting = Put(world.keys.setting("recovery"), RecoveryRecord(out_after_s=5).encode())
        world.etcd.commit(Transaction([], [setting]))
        with down(dead := world.nodes[3]):
            await dead.kill(power=False)
            await trio.sleep(30)
            assert is_joining()
            await change(cluster, "vm.raw", 500 * MIB, b"w" * 4096)
            for node in world.nodes:
                set_free(node.disk, 12 * GIB)
            while is_joining():
                await trio.sleep(1)

    tell(story, groups=4, nodes=4, as_it_is=True)


def test_the_leader_relieves_a_node_before_clients_have_used_up_that_room():
    alive = {n: AliveRecord(n, n, f"h{n}:1", f"z{n}", 100.0) for n in range(1, 7)}
    whole = decide(ClusterMap(0, "c" * 32), alive, set(), {3}, 16, [], 0.0)
    groups = tuple(g if 3 in g.sync else replace(g, joining=(3,)) for g in whole.pools[3])
    rebuilding, relief = replace(whole, pools={3: groups}), Relief()

    def look(free, now):
        rooms = dict.fromkeys(alive, Room(20 * GIB, 10 * GIB)) | {3: Room(20 * GIB, free)}
        return relief.look(rebuilding, rooms, now)

    headroom = rebuild_headroom(20 * GIB)
    assert not look(headroom, 0)
    assert look(headroom, SETTLED_S)[3].keys() == {"share"}
    assert look(headroom // 3, SETTLED_S + 1)[3]["is_full"]


@pytest.mark.parametrize(
    ("weight", "had_objects", "floor"),
    [(2, False, "recovery"), (1, True, "rejoin"), (1, False, "rebuild")],
    ids=["as large as the others", "its own group", "a new group"],
)
def test_the_room_that_a_joining_node_leaves(weight, had_objects, floor):
    weights = {1: 2, 2: 2, 3: weight}
    nodes = {n: Node(n, NodeState.ACTIVE, f"h{n}:1", 1, f"h{n}", w) for n, w in weights.items()}
    gate = Gate(3, 1)
    gate.set_map(ClusterMap(5, "c", nodes, {3: (PlacementGroup(5, (1, 2), (3,)),)}))
    space = SimpleNamespace(
        recovery_floor="recovery", rejoin_floor="rejoin", rebuild_floor="rebuild"
    )
    local = SimpleNamespace(
        gate=gate,
        joins=Joins(gate, lambda pool, pg: had_objects),
        directory=SimpleNamespace(space=space),
        awaited=(),
    )
    assert Local.resync_floor(local, 3, 0) == floor
