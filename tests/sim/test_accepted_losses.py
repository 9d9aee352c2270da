"""An operator gives a node up: the report, the record, and the way back when the node returns."""

import json
import re

import pytest
import trio

from e2e.soak import gate_cases, slow
from fakes.drive import Drive
from sheepfs.api.damage import list_damage
from sheepfs.callbacks import read_bytes
from sheepfs.core.geometry import index_of, is_map_object
from sheepfs.core.names import LOSS
from sheepfs.core.records import QuarantineRecord
from sim.directories import copy_of, roll_back
from sim.outages import LATER, NEW, OLD, ZEROS, configure, end, sheepctl, start
from sim.stories import MIB, change, tell

pytestmark = slow

OBJECT = 4 * MIB
DISMISS = "cluster damage --dismiss"


@pytest.fixture(autouse=True)
def quick_quarantine(monkeypatch):
    monkeypatch.setattr("storaged.space.quarantine.LOOK_EVERY_S", 4.0)
    monkeypatch.setattr("storaged.space.quarantine.AGAIN_EVERY_S", 4.0)


async def fill(cluster, data, *indexes):
    for index in indexes:
        await change(cluster, "v.raw", index * OBJECT, data)


async def content(cluster, name="v.raw"):
    cluster.names_changed()
    async with cluster.opened((await cluster.lookup(name)).id) as volume:
        return [await read_bytes(volume, index * OBJECT, 4096) for index in range(5)]


async def snapshot(cluster, tag):
    await cluster.snapshot((await cluster.lookup("v.raw")).id, tag)


async def listed(cluster):
    files = (await list_damage(cluster)).files
    return {file.name: [(at.start, at.end, at.cause) for at in file.ranges] for file in files}


async def diverge(world, cluster, meanwhile=None):
    """One node has two old objects. The other has four new ones, and dies; return it."""
    configure(world, "quarantine", QuarantineRecord(keep_s=0))
    await cluster.catalog.vdis.create("v.raw", 5 * OBJECT, 2)
    await fill(cluster, OLD, 0, 1)
    lost, stale = world.nodes
    await end([stale], "power")
    await fill(cluster, NEW, 0, 1, 2)
    if meanwhile:
        await meanwhile()
    await fill(cluster, NEW, 3)
    await end([lost], "power")
    await start([stale], 10)
    return lost


async def succeed(world, line):
    code, output = await sheepctl(world, line)
    assert code == 0, output
    return output


async def return_and_wait(world, node):
    await start([node])
    await world.wait_whole()
    await trio.sleep(15)  # Copies that nothing keeps expire meanwhile.


async def take_the_offer(world):
    assert "cluster check offers" in await succeed(world, "cluster status")
    _, output = await sheepctl(world, "cluster check")
    assert "never flushed" not in output
    await succeed(world, re.search(r"^  sheepctl (.*)", output, re.MULTILINE)[1])
    assert "quarantine" not in await succeed(world, "cluster check")


@gate_cases("newest")
@pytest.mark.parametrize("keep", ["newest", "quarantined", "current"])
def test_flushed_data_comes_back_although_the_disk_was_written_since(keep):
    async def story(world, cluster):
        lost = await diverge(world, cluster)
        _, report = await sheepctl(world, "cluster recover")
        assert re.search(r"v\.raw +unknown +20 MiB", report), report
        await succeed(world, "cluster recover --accept-loss")
        assert await content(cluster) == [OLD, OLD, ZEROS, ZEROS, ZEROS]
        await fill(cluster, LATER, 1, 4)
        await snapshot(cluster, "after")
        everything = [(0, 5 * OBJECT, "accepted-loss")]
        assert await listed(cluster) == {"v.raw": everything, "v@after.raw": everything}
        await return_and_wait(world, lost)
        if keep == "newest":
            await take_the_offer(world)
            assert LOSS in (await cluster.catalog.snapshots.all())[0].record.attributes
        else:
            await succeed(world, f"cluster check --repair --keep {keep}")
        expected = {
            "newest": [NEW, LATER, NEW, NEW, LATER],
            "quarantined": [NEW, NEW, NEW, NEW, ZEROS],
            "current": [OLD, LATER, ZEROS, ZEROS, LATER],
        }
        assert await content(cluster) == expected[keep]

        # What the node misses from now on has nothing to do with the loss.
        await end([lost])
        await fill(cluster, OLD, 0)
        await fill(cluster, LATER, 0)
        await return_and_wait(world, lost)
        assert "quarantine" not in await succeed(world, "cluster check")
        assert (await sheepctl(world, "cluster damage"))[0] == 1
        await succeed(world, DISMISS)
        assert "loss" not in await succeed(world, "cluster status")

    tell(story, groups=1, nodes=2, as_it_is=True)


@gate_cases("True")
@pytest.mark.parametrize("is_written", [False, True])
def test_a_snapshot_that_only_the_lost_node_has_is_counted_and_comes_back(is_written):
    async def story(world, cluster):
        lost = await diverge(world, cluster, lambda: snapshot(cluster, "before"))
        hit = json.loads((await sheepctl(world, "cluster recover --json"))[1])["damage"]
        counts = sorted((each["lost"], each["old"], each["unknown"]) for each in hit.values())
        assert counts == [(0, 5, 5), (5, 0, 0)]
        await succeed(world, "cluster recover --accept-loss")
        assert (await listed(cluster))["v@before.raw"] == [(0, 5 * OBJECT, "lost-map")]
        assert "before you delete anything" in (await sheepctl(world, "cluster damage"))[1]
        await fill(cluster, LATER, *[4] * is_written)
        await return_and_wait(world, lost)
        await take_the_offer(world)
        assert await content(cluster) == [NEW] * 4 + [LATER if is_written else ZEROS]
        assert await content(cluster, "v@before.raw") == [NEW] * 3 + [ZEROS] * 2

    tell(story, groups=1, nodes=2, as_it_is=True)


@gate_cases("dismissed")
@pytest.mark.parametrize("ending", ["restored", "dismissed", "deleted"])
def test_data_that_only_a_lost_map_names_stays_until_the_loss_is_forgotten(ending):
    """In a larger cluster, such data lies in groups that have lost nothing."""

    async def story(world, cluster):
        await cluster.catalog.vdis.create("v.raw", 5 * OBJECT, 2)
        lost, stale = world.nodes
        await fill(cluster, OLD, 0)
        earlier = copy_of(stale.disk)
        await fill(cluster, NEW, 1)
        await end([stale], "stop")
        _, unnamed, map_object = sorted(Drive(stale.disk).objects())
        roll_back(stale.disk, map_object, earlier)
        await fill(cluster, NEW, 2)
        await end([lost], "power")
        await start([stale], 10)
        await succeed(world, "cluster recover --accept-loss")
        await cluster.sweep((await cluster.lookup("v.raw")).id)
        await snapshot(cluster, "after")
        await return_and_wait(world, lost)
        await cluster.catalog.reclaim.add((await cluster.catalog.vdis.all())[0][1].family)
        while await cluster.catalog.reclaim.all():
            await trio.sleep(1)
        assert unnamed in Drive(stale.disk).objects()
        assert "unused" not in await succeed(world, "cluster check")
        if ending == "restored":
            await take_the_offer(world)
            await succeed(world, DISMISS)
            await trio.sleep(15)
            assert await content(cluster) == [OLD, NEW, NEW, ZEROS, ZEROS]
            return
        if ending == "dismissed":
            await succeed(world, DISMISS)
        else:
            await succeed(world, "snapshot delete v@after --now")
            await succeed(world, "vdi delete v --now")
        while unnamed in Drive(stale.disk).objects() or await cluster.catalog.losses.all():
            await trio.sleep(1)

    tell(story, groups=1, nodes=2, as_it_is=True)


@gate_cases("True")
@pytest.mark.parametrize("has_left", [False, True])
def test_a_loss_in_some_groups_lists_their_objects_and_no_later_ones(has_left):
    async def story(world, cluster):
        await cluster.catalog.vdis.create("v.raw", 5 * OBJECT, 1)
        await fill(cluster, NEW, *range(5))
        await trio.sleep(1)
        (lost,) = (n for n in world.nodes if not any(map(is_map_object, Drive(n.disk).objects())))
        indexes = sorted(map(index_of, Drive(lost.disk).objects()))
        assert indexes
        await end([lost], "power")
        await trio.sleep(10)
        await succeed(world, "cluster recover --accept-loss")
        assert {at[2] for at in (await listed(cluster))["v.raw"]} == {"missing"}
        if has_left:  # It gets no group back.
            await succeed(world, f"node weight {world.nodes.index(lost) + 1} 0")
        await return_and_wait(world, lost)
        await take_the_offer(world)
        assert await content(cluster) == [NEW] * 5
        ranges = (await listed(cluster))["v.raw"]
        offsets = [at for start, end, _ in ranges for at in range(start, end, OBJECT)]
        assert offsets == [index * OBJECT for index in indexes]
        await snapshot(cluster, "after")
        await fill(cluster, LATER, *range(5))
        assert await listed(cluster) == {"v@after.raw": ranges}

    tell(story, groups=4, nodes=2, as_it_is=True)


def test_reports_do_not_take_silent_nodes_for_empty_ones():
    async def story(world, cluster):
        await end(world.nodes)
        _, status = await sheepctl(world, "cluster status")
        for fact in ("space", "stored", "blocks", "stalled"):
            assert re.search(rf"^{fact} +unknown", status, re.MULTILINE), status
        _, recovery = await sheepctl(world, "cluster recovery")
        assert "nothing to recover" not in recovery
        assert "node 1 does not answer" in recovery

    tell(story, groups=1, nodes=1, as_it_is=True)
