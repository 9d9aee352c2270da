"""Late members, accepted losses and restores from quarantine, once a group has resumed."""

import pytest
import trio
from released.storaged.peering.peering_notes import encode_note

from e2e.soak import slow
from fakes.drive import Drive
from sheepfs.admin.repair.cluster_check import ClusterCheck
from sheepfs.admin.repair.damage import accept_outdated, list_damage
from sheepfs.core.errors import FencedError
from sheepfs.core.geometry import is_map_object
from sheepfs.core.records import QuarantineRecord
from sheepfs.net.fencing import is_token_accepted
from sim.directories import copy_of
from sim.outages import (
    LATER,
    NEW,
    WAIT_S,
    configure,
    content,
    end,
    oldest,
    opened,
    prepare,
    start,
)
from sim.stories import MIB, change, tell
from storaged.store.disk import replace_file
from storaged.store.rows import Write, quarantined

pytestmark = slow


def test_an_accepted_directory_refuses_the_holders_that_were_fenced_since():
    async def story(world, cluster):
        (node,) = await prepare(world, cluster)
        async with await opened(cluster) as volume:
            await volume.attach()
            vdi, token, before = volume.record.id, volume.attachment.token, copy_of(node.disk)
        await change(cluster, "v.raw", 0, LATER)
        await end([node], "stop")
        node.disk = before
        await start([node])
        await accept_outdated(cluster)
        (file,) = (await list_damage(cluster)).files
        assert [at.cause for at in file.ranges] == ["accepted-loss"]
        assert await content(cluster) == [NEW] * 3
        with pytest.raises(FencedError):
            await is_token_accepted(cluster.router, vdi, token, 1)

    tell(story, groups=1, nodes=1, as_it_is=True)


def test_what_was_read_after_clean_stops_is_final():
    async def story(world, cluster):
        first, late = await prepare(world, cluster)
        world.etcd.is_down = True  # So neither is voted out.
        await end(world.nodes, "stop")
        world.etcd.elect()
        version = Drive(late.disk).version(oid := oldest(late))
        Drive(late.disk).apply([Write(oid, 0, LATER, version, version + 1)])  # It was in flight.
        await start([first], WAIT_S)
        assert await content(cluster) == [NEW] * 3
        await end([first])
        await start(world.nodes)
        assert await content(cluster) == [NEW] * 3

    tell(story, groups=1, nodes=2, as_it_is=True)


async def keep_as_an_earlier_release(node, *notes):
    """Quarantine a copy of one data object for each note; an empty name stands for none."""
    await end([node], "stop")
    oids = sorted(oid for oid in Drive(node.disk).objects() if not is_map_object(oid))
    for oid, note in zip(oids, notes, strict=False):
        version = Drive(node.disk).version(oid)
        Drive(node.disk).apply([Write(quarantined(oid, 1), 0, 0, version, version, oid)])
        if note:
            replace_file(node.disk, note, encode_note([[oid, version, [True, False]]]))
    await start([node])
    return oids


def test_choosing_a_side_of_diverged_histories_undoes_no_other_write():
    async def story(world, cluster):
        (node,) = await prepare(world, cluster)
        await keep_as_an_earlier_release(node, "diverged", "overruled")
        for place in range(2):
            await change(cluster, "v.raw", place * 4 * MIB, LATER)
        for _ in range(2):
            await ClusterCheck(cluster).restore("quarantined")
            assert await content(cluster) == [NEW, LATER, NEW]

    tell(story, groups=1, nodes=1, as_it_is=True)


def test_a_copy_that_health_does_not_report_keeps_nothing_else_in_quarantine():
    async def story(world, cluster):
        configure(world, "quarantine", QuarantineRecord(keep_s=0))
        (node,) = await prepare(world, cluster)
        pinned, *_ = await keep_as_an_earlier_release(node, "overruled", "")
        await trio.sleep(70)
        assert list(Drive(node.disk).quarantined()) == [pinned]
        await cluster.catalog.vdis.delete("v.raw", keep_s=0)
        await end([node], "stop")  # It would look at the copy again only after an hour.
        await start([node], 70)
        assert not Drive(node.disk).quarantined()

    tell(story, groups=1, nodes=1, as_it_is=True)
