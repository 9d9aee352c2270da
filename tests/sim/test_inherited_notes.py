"""Nothing is lost that a release up to 64228979 has kept as diverged, overruled or outdated."""

from dataclasses import replace

import pytest
import trio
from released.storaged.peering.peering_notes import encode_note

from e2e.soak import slow
from fakes.drive import Drive
from sheepfs.admin.repair.cluster_check import ClusterCheck
from sheepfs.admin.repair.damage import accept_outdated
from sheepfs.core.errors import TerminalError
from sheepfs.core.records import QuarantineRecord
from sheepfs.core.withheld import withheld_sum
from sheephost.procedures.upgrade import _check_settled
from sim.lost_logs import content_after_start, listed, told
from sim.outages import NEW, OLD, ZEROS, configure, content, end, health, oldest, prepare, start
from sim.stories import change, tell
from storaged.space.pinned_copies import PinnedCopies
from storaged.store import superblock
from storaged.store.directory import Directory
from storaged.store.disk import replace_file
from storaged.store.format import block_sum
from storaged.store.rows import Block, Patch, Write, quarantined

NOTE = b'{"format":1,"content":[[77,6,[true,false]]]}\nce1d535638e789cb\n'
"""As release 64228979 writes it."""


def test_a_damaged_note_is_made_up_for_by_its_second_copy(tmp_path, caplog):
    directory = Directory.open(tmp_path, cluster="c", create=True)
    directory.write_note("diverged", NOTE.replace(b"77", b"76"))
    directory.write_note("diverged.second", NOTE)
    pinned = PinnedCopies(directory)
    assert list(pinned.reported) == [(77, 6)]
    assert "has kept 1 diverged copies" in caplog.text
    pinned.keep_only(())
    assert not PinnedCopies(directory)
    directory.close()


@slow
@pytest.mark.parametrize("note", ["diverged", "overruled"])
def test_a_noted_copy_stays_until_an_operator_chooses(note):
    async def story(world, cluster):
        configure(world, "quarantine", QuarantineRecord(keep_s=1))
        (node,) = await prepare(world, cluster)
        await end([node], "stop")
        version = Drive(node.disk).version(oid := oldest(node))
        Drive(node.disk).apply([Write(quarantined(oid, 1), 0, 0, version, version, oid)])
        replace_file(node.disk, note, encode_note([[oid, version, [True, False]]]))
        await start([node])
        await change(cluster, "v.raw", 0, OLD)
        await trio.sleep(150)
        assert ("histories diverged" in await health(cluster)) == (note == "diverged")
        keep = "quarantined" if note == "diverged" else "overruled"
        assert await ClusterCheck(cluster).restore(keep) == [oid]
        assert (await content(cluster), await health(cluster)) == ([NEW] * 3, "")

    tell(story, groups=1, nodes=1, as_it_is=True)


@slow
@pytest.mark.parametrize("copies", [1, 2])
def test_tagged_blocks_are_errors_until_they_are_accepted(copies):
    async def story(world, cluster):
        await end(world.nodes, "stop")
        for node in world.nodes:
            version = Drive(node.disk).version(oid := oldest(node))
            tags = map(withheld_sum, map(block_sum, (OLD, ZEROS)))
            blocks = {n: Block(checksum=tag, holder=oid) for n, tag in enumerate(tags)}
            Drive(node.disk).apply([Patch(oid, version, 0, version, 7, blocks)])
            superblock.write(node.disk, replace(superblock.read(node.disk), has_withheld=True))
        for _ in range(2):  # The second time, one node resyncs from the other.
            assert await content_after_start(world, cluster) == [None, None, OLD, OLD, ZEROS]
            assert await listed(cluster) == {"outdated"}
            await end(world.nodes)
        await content_after_start(world, cluster)
        await accept_outdated(cluster)
        await end(world.nodes)
        assert await content_after_start(world, cluster) == [OLD, ZEROS, OLD, OLD, ZEROS]
        await trio.sleep(10)
        assert not await listed(cluster)

    told(story, copies)


@pytest.mark.parametrize(
    ("status", "remedy"),
    [
        ({"diverged": 1}, "cluster check"),
        ({"suspects": 1}, "scrub start"),
        ({"scrub": {"problems": [{"what": "outdated"}]}}, "cluster damage"),
    ],
)
def test_an_upgrade_does_not_begin_while_an_older_daemon_has_such_objects(status, remedy):
    with pytest.raises(TerminalError, match=f"node 3 has .*sheepctl {remedy}"):
        _check_settled({1: "no answer", 2: {}, 3: status})
    _check_settled({3: {**status, "log_position": 9}})
