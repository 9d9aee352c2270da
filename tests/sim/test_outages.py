"""The five rules after a total outage (docs/internals/recovery.md), in the real daemons."""

from functools import partial

import pytest
import trio

from e2e.soak import gate_cases, in_soak, slow
from fakes.drive import Drive
from sheepfs.admin.repair.cluster_check import ClusterCheck
from sheepfs.admin.repair.damage import list_damage
from sheepfs.core.records import QuarantineRecord, RecoveryRecord
from sim.directories import copy_of, remove_file
from sim.outages import (
    LATER,
    NEW,
    OLD,
    WAIT_S,
    ZEROS,
    assert_waits,
    assert_well,
    configure,
    content,
    end,
    health,
    log_only_at,
    losing,
    oldest,
    prepare,
    sheepctl,
    start,
    unpolled,
)
from sim.planted_outages import IN_OUTAGES
from sim.stories import MIB, assert_found, change, tell
from storaged.leader.rooms import ASK_EVERY_S
from storaged.store import superblock

pytestmark = slow
RECORDED_S = 1.5 * ASK_EVERY_S
ACCEPT_LOSS, ACCEPT_NODE = "cluster recover --accept-loss", "cluster damage --accept-outdated"


@gate_cases("3-dead", "2-late")
@pytest.mark.parametrize("third", ["in time", "late", "dead"])
@pytest.mark.parametrize("hosts", [2, 3])
def test_a_site_comes_back_from_a_blackout_without_an_operator(hosts, third):
    async def story(world, cluster):
        await prepare(world, cluster)
        slowest, *others = world.nodes
        world.etcd.is_down = True
        await end(world.nodes, "power")
        await start(world.nodes if third == "in time" else others)
        world.etcd.elect()  # Of two hosts, one and the witness are a majority.
        assert await content(cluster) == [NEW] * 3
        await change(cluster, "v.raw", 0, LATER)
        if third == "dead":
            await end(others, "power")
            await start(others)
            assert await content(cluster) == [LATER, NEW, NEW]
        else:
            await start([slowest] if third == "late" else [])
            await assert_well(world, cluster, [LATER, NEW, NEW])

    tell(story, groups=4, nodes=hosts, as_it_is=True)


# -- rule 1: log positions ----------------------------------------------------------------------


@pytest.mark.parametrize(("how", "command"), [("kill", ACCEPT_LOSS), ("stop", ACCEPT_NODE)])
def test_a_restored_directory_is_noticed_even_with_one_copy(how, command):
    async def story(world, cluster):
        ((node, before),) = (await prepare(world, cluster)).items()
        await trio.sleep(RECORDED_S if how == "kill" else 0)
        await end([node], how)
        node.disk = before
        await start([node])
        await end([node], "stop")  # No restart makes it current.
        await start([node])
        await assert_waits(cluster, "1 (behind)")
        (file,) = (await list_damage(cluster)).files
        assert {at.cause for at in file.ranges} == {"outdated"}
        await sheepctl(world, command)
        await assert_well(world, cluster, [OLD, OLD, ZEROS])
        await end([node])
        await start([node])
        assert await content(cluster) == [OLD, OLD, ZEROS]

    tell(story, groups=2, nodes=1, as_it_is=True)


@pytest.mark.parametrize("is_accepted", [False, True])
def test_the_right_directory_is_current_until_the_wrong_one_is_accepted(is_accepted):
    async def story(world, cluster):
        ((node, wrong),) = (await prepare(world, cluster)).items()
        await end([node], "stop")
        right, node.disk = node.disk, wrong
        await start([node], RECORDED_S)
        if is_accepted:
            await sheepctl(world, ACCEPT_LOSS)
            await change(cluster, "v.raw", 0, LATER)
        await end([node], "stop")
        node.disk = right
        await start([node])
        if is_accepted:
            await assert_waits(cluster, "1 (behind)")
        else:
            await assert_well(world, cluster, [NEW] * 3)

    tell(story, groups=1, nodes=1, as_it_is=True)


# -- rule 2: a node that is behind ----------------------------------------------------------------


@gate_cases("2")
@pytest.mark.parametrize("nodes", [2, 3])
def test_nodes_that_are_behind_wait_for_a_current_one_and_compare_checksums(nodes):
    async def story(world, cluster):
        before = await prepare(world, cluster)
        first, *restored, good = world.nodes
        await trio.sleep(RECORDED_S)
        await end(world.nodes)
        # Not the first object: the read that waits below would repair that one.
        rotten = sorted(Drive(first.disk).objects())[1]
        Drive(first.disk).rot(rotten, 0)
        remove_file(first.disk, "log")
        for node in restored:
            node.disk = before[node]
        await start([first, *restored])
        await assert_waits(cluster, "(behind)", "(down)")
        await start([good], 5)
        await world.wait_whole()
        await end(world.nodes, "stop")
        assert Drive(first.disk).read(rotten) == NEW
        assert not any(superblock.read(node.disk).lost for node in world.nodes)
        await start(world.nodes)
        await assert_well(world, cluster, [NEW] * 3)

    tell(story, groups=2, nodes=nodes, as_it_is=True)


def test_a_node_that_left_earlier_does_not_make_up_for_a_lost_log():
    async def story(world, cluster):
        await prepare(world, cluster)
        last, earlier = world.nodes
        await end([earlier])
        await trio.sleep(RECORDED_S)
        await change(cluster, "v.raw", 0, LATER)
        await end([last])
        remove_file(last.disk, "log")
        await start(world.nodes)
        await assert_waits(cluster, "(behind)")
        code, output = await sheepctl(world, ACCEPT_LOSS)
        assert (code, "behind" in output, "node remove" in output) == (0, True, False)
        await assert_well(world, cluster, [NEW] * 3)

    tell(story, groups=1, nodes=2, as_it_is=True)


# -- rules 3 and 4: resuming and waiting ----------------------------------------------------------


@pytest.mark.parametrize("nodes", [2, 3])
def test_a_loss_that_the_record_misses_is_made_up_for_by_a_second_member(nodes):
    async def story(world, cluster):
        before = await prepare(world, cluster)
        first, second, *_ = world.nodes
        await end(world.nodes)
        first.disk = before[first]
        await start([first], 7)
        if nodes == 3:
            await assert_waits(cluster, "(down)")
        await start([second])
        assert await content(cluster) == [NEW] * 3

    with unpolled():
        tell(story, groups=2, nodes=nodes, as_it_is=True)


@gate_cases("True")
@pytest.mark.parametrize("with_one_behind", [False, True])
def test_one_current_member_of_three_waits_for_an_operator(with_one_behind):
    async def story(world, cluster):
        await prepare(world, cluster)
        survivor, other, _ = world.nodes
        await end(world.nodes)
        remove_file(other.disk, "log")
        await start([other] if with_one_behind else [], 7)
        await start([survivor])
        await assert_waits(cluster, "(down)")
        dead = superblock.read(world.nodes[2].disk).node
        code, output = await sheepctl(world, f"node remove {dead}")
        assert (code, "cluster recover" in output) == (1, True)
        assert (await sheepctl(world, ACCEPT_LOSS))[0] == 0
        assert await content(cluster) == [NEW] * 3

    tell(story, groups=2, as_it_is=True)


def test_a_first_member_without_room_for_the_newer_copies_is_behind():
    async def story(world, cluster):
        before = await prepare(world, cluster)
        first, *others = world.nodes
        for place in 0, 3:  # More than the store has allocated in advance.
            await change(cluster, "v.raw", place * 4 * MIB, LATER * 1024)
        await end(world.nodes)
        first.disk = before[first]
        capacity = first.disk.capacity
        first.disk.fill(0)
        await start([first], 7)
        await start(others, 10)
        assert await content(cluster) == [LATER, NEW, NEW]
        assert "is behind" in await health(cluster)
        await change(cluster, "v.raw", 4096, OLD)
        first.disk.capacity = capacity
        await assert_well(world, cluster, [LATER, NEW, NEW])

    with unpolled():
        tell(story, groups=1, as_it_is=True)


async def resume_without_a_newer_copy(world, cluster):
    """Have the first of two nodes serve a read, while the other has logged a later write."""
    await prepare(world, cluster)
    first, late = world.nodes
    async with losing(cluster) as volume:
        await log_only_at(late, world, volume)
        await start([first], WAIT_S + 10)
    assert await content(cluster) == [NEW] * 3
    return first, late


def test_what_was_read_is_final_even_after_a_second_outage():
    async def story(world, cluster):
        before = await prepare(world, cluster)
        first, _ = world.nodes
        await end(world.nodes)
        first.disk = before[first]  # The known gap, here as a way to have copies differ.
        await start([first])
        assert await content(cluster) == [OLD, OLD, ZEROS]
        await end([first])
        await start(world.nodes)
        await assert_well(world, cluster, [OLD, OLD, ZEROS])
        await ClusterCheck(cluster).restore("quarantined")
        await assert_well(world, cluster, [NEW] * 3)

    with unpolled():
        tell(story, groups=1, nodes=2, as_it_is=True)


def test_reads_do_not_wait_for_a_recovery_that_is_paused():
    async def story(world, cluster):
        await prepare(world, cluster)
        configure(world, "recovery", RecoveryRecord(paused=True))
        await end(world.nodes)
        await start(world.nodes)
        with trio.fail_after(20):
            assert await content(cluster) == [NEW] * 3

    tell(story, groups=2, as_it_is=True)


def test_a_snapshot_frees_its_space_although_a_member_stays_dead():
    async def story(world, cluster):
        await prepare(world, cluster)
        node = world.nodes[0]
        base = oldest(node)
        await cluster.snapshot("v.raw", "s")
        await change(cluster, "v.raw", 0, LATER)
        await end(world.nodes)
        await start([node], WAIT_S + 10)
        assert (await sheepctl(world, "snapshot delete v@s --now"))[0] == 0
        while base in Drive(node.disk).objects():
            await trio.sleep(5)

    tell(story, groups=2, nodes=2, as_it_is=True)


# -- rule 5: late members -------------------------------------------------------------------------


@gate_cases("current")
@pytest.mark.parametrize("keep", ["current", "quarantined", "overruled"])
def test_a_late_members_newer_copy_stays_in_quarantine_and_raises_no_alarm(keep):
    async def story(world, cluster):
        configure(world, "quarantine", QuarantineRecord(keep_s=1))
        _, late = await resume_without_a_newer_copy(world, cluster)
        await start([late], 5)
        await end([late])
        await start([late], 130)
        await assert_well(world, cluster, [NEW] * 3)
        code, output = await sheepctl(world, "cluster check --repair")
        assert (code, output.count("newer copy in quarantine")) == (0, 1)
        assert (await sheepctl(world, f"cluster check --repair --keep {keep}"))[0] == 0
        await assert_well(world, cluster, [NEW if keep == "current" else LATER, NEW, NEW])
        assert not (await ClusterCheck(cluster).run()).overruled

    tell(story, groups=1, nodes=2, as_it_is=True)


def test_a_copy_that_was_given_up_does_not_come_back_with_an_older_directory():
    async def story(world, cluster):
        _, late = await resume_without_a_newer_copy(world, cluster)
        with_newer = copy_of(late.disk)
        await start([late])
        await world.wait_whole()
        await end(world.nodes)
        late.disk = with_newer
        await start(world.nodes)
        await assert_well(world, cluster, [NEW] * 3)

    with unpolled():
        tell(story, groups=1, nodes=2, as_it_is=True)


_RESTORED = test_a_restored_directory_is_noticed_even_with_one_copy
_UNRECORDED = test_a_loss_that_the_record_misses_is_made_up_for_by_a_second_member
FINDERS = {
    "record_no_polled_position": partial(_RESTORED, "kill", ACCEPT_LOSS),
    "record_no_own_position": (
        test_a_copy_that_was_given_up_does_not_come_back_with_an_older_directory
    ),
    "serve_although_behind": test_a_node_that_left_earlier_does_not_make_up_for_a_lost_log,
    "rejoin_by_versions": partial(
        test_nodes_that_are_behind_wait_for_a_current_one_and_compare_checksums, 2
    ),
    "keep_the_first_copies": partial(_UNRECORDED, 3),
    "skip_the_peer_wait": partial(_UNRECORDED, 2),
    "read_before_it_is_final": test_what_was_read_is_final_even_after_a_second_outage,
    "resume_with_one_of_three": partial(_UNRECORDED, 3),
    "overwrite_newer_copies": partial(
        test_a_late_members_newer_copy_stays_in_quarantine_and_raises_no_alarm, "current"
    ),
}


@in_soak
@pytest.mark.parametrize("bug", IN_OUTAGES)
def test_a_planted_bug_is_found_by_its_story(bug):
    assert_found(bug, FINDERS[bug])
