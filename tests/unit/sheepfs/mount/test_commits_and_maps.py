"""A commit that a new cluster map ends sends no write by the routes of the former map."""

from types import SimpleNamespace
from unittest.mock import Mock

from fakes.static_cluster import PG_COUNT, static_cluster
from fakes.static_mount import COPIES, LAYER, StaticMount, StaticRecord
from sheepfs.core.clustermap import PlacementGroup
from sheepfs.core.geometry import BLOCK_SIZE, data_object
from sheepfs.mount.commit_lane import CommitLane
from sheepfs.net.link import next_request
from sheepfs.replication import sending

OID = data_object(LAYER, 0)


def publish(cluster, joining=()):
    """Nodes 1 to 3 have the object's group, and node 4 has all others."""
    epoch = cluster.map.epoch + 1
    groups = [PlacementGroup(epoch, (1, 2, 4), (), (), 0)] * PG_COUNT
    groups[cluster.map.place(OID)[1]] = PlacementGroup(epoch, (1, 2, 3), joining, (), 0)
    cluster._set(epoch, {COPIES: tuple(groups)})


def await_commit(mount, link):
    requests = SimpleNamespace(
        is_closed=False, stalled=None, end_change=lambda unique, size, code: True,
        sync=lambda unique, fh, answer: mount.volume.flush(answer),
    )  # fmt: skip
    shared = CommitLane(Mock(), {}, requests, {}).shared
    commit = shared.new_commit(1, 2, 0, BLOCK_SIZE, 0, 0, 0)
    commit.request, commit.left = next_request(), 3
    link.changes[commit.request], shared.flights[commit] = commit, None


async def test_a_gathered_write_reaches_a_member_that_joins_as_a_link_ends(tmp_path, monkeypatch):
    monkeypatch.setattr(sending, "GATHER_S", 1000)
    async with static_cluster(tmp_path, nodes=4) as (cluster, _):
        cluster.auto_join = False
        publish(cluster)
        mount = StaticMount(cluster, StaticRecord())
        await mount.start()
        await mount.write(0, b"o" * BLOCK_SIZE)
        await mount.flush()
        await mount.write_back(0, b"n" * BLOCK_SIZE)
        sender = mount.held.replicator.sender
        (write,) = sender.gathered
        await_commit(mount, mount.router.links[4])

        cluster.nodes[4].incarnation += 1  # The mount sees the map before the end of the link.
        publish(cluster, joining=(4,))
        mount.router.take_map(cluster.map)

        assert not write.request or write.left == 4
