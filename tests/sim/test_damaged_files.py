"""Stories in which a release's daemons end, and this version finds their files damaged."""

from unittest.mock import patch

import pytest
import trio
from store.helpers import open_store

from e2e.soak import always_or_in_soak, gate_cases, slow
from fakes.drive import Drive
from sheepfs.api.damage import accept_outdated
from sheepfs.callbacks import completion, read_bytes
from sheepfs.core.errors import CorruptError, ObjectNotFoundError, UnreachableError
from sheepfs.core.geometry import data_object, format_oid
from sheepfs.core.records import RecoveryRecord, ScrubRecord
from sheepfs.core.wire import Op
from sim import test_crash_and_damage as crashes
from sim import test_peering as peering
from sim.converting import Conversions
from sim.directories import copy_of, put_file, remove_file
from sim.lost_logs import BLOCK, IDLE_S, content_after_start, listed, told
from sim.outages import LATER, NEW, OLD, ZEROS, configure, content, end, health, prepare, start
from sim.stories import MIB, change, tell, write
from sim.test_conversion import NEVER_S
from sim.world import down
from storaged.leader.leader import Leader
from storaged.old_format import intent_format, replay
from storaged.old_format.headers import META_OFFSET
from storaged.recovery.recovery import Recovery
from storaged.replica.comparing import Comparing
from storaged.scrub import selfcheck
from storaged.scrub.mapreading import MapReading
from storaged.store import superblock

pytestmark = slow


@pytest.fixture(autouse=True, params=always_or_in_soak(["lazy"], ["eager"]))
def conversions(request):
    with Conversions(NEVER_S if request.param == "lazy" else 0).installed() as installed:
        yield installed
    assert installed.seen["converted files"]


async def forget_marks(world, conversions):
    """Restart the release: it keeps idle objects marked, and a crash would make them suspects."""
    with patch.object(conversions, "is_due", bool):
        await end(world.nodes, "stop")
        await start(world.nodes)
        await world.wait_whole()


def oldest_file(node):
    return min(path for path in node.disk.paths("objects") if path.split("/")[-1][0] == "0")


def test_a_stale_file_with_a_current_log_is_outvoted():
    async def story(world, cluster):
        first = world.nodes[0]
        before = copy_of(first.disk)
        await change(cluster, "v.raw", 0, NEW + NEW + ZEROS)
        await trio.sleep(IDLE_S)
        await change(cluster, "v.raw", 3 * BLOCK, LATER)
        await end(world.nodes)
        put_file(first.disk, oldest_file(first), before)
        assert await content_after_start(world, cluster) == [NEW, NEW, ZEROS, LATER, ZEROS]

    told(story, 3)


@gate_cases("lazy-stopped file-2-1", "lazy-log-2-2")
@pytest.mark.parametrize(("copies", "hit"), [(1, 1), (2, 1), (2, 2)])
@pytest.mark.parametrize("loss", ["stopped file", "log"])
def test_lost_flushes_that_no_node_has_are_errors_until_accepted(conversions, loss, copies, hit):
    async def story(world, cluster):
        before = {node: copy_of(node.disk) for node in world.nodes[:hit]}
        await change(cluster, "v.raw", BLOCK, NEW)
        await forget_marks(world, conversions)
        await change(cluster, "v.raw", 3 * BLOCK, LATER)
        await end(world.nodes, "stop" if loss == "stopped file" else "kill")
        for node, disk in before.items():
            if loss == "log":
                remove_file(node.disk, intent_format.NAME)
            else:
                put_file(node.disk, oldest_file(node), disk)
        found = await content_after_start(world, cluster)
        if hit == copies:
            assert found == [None] * 5
            assert await listed(cluster) == {"outdated"}
            await change(cluster, "v.raw", 0, OLD)
            await end(world.nodes)
            assert await content_after_start(world, cluster) == [OLD, *[None] * 4]
            assert await listed(cluster) == {"outdated"}
            await accept_outdated(cluster)
            await end(world.nodes)
            found = await content_after_start(world, cluster)
        is_lost = hit == copies and loss.endswith("file")
        assert found[:3] == [OLD, ZEROS if is_lost else NEW, OLD]
        assert not await listed(cluster)
        if hit < copies:  # The reads may have missed the damaged copy; a write converts it.
            await change(cluster, "v.raw", 4 * BLOCK, LATER)
            await end(world.nodes, "stop")
            assert await content_after_start(world, cluster) == [OLD, NEW, OLD, LATER, LATER]

    told(story, copies)


@pytest.mark.parametrize("error", [UnreachableError, CorruptError, ObjectNotFoundError])
def test_a_truncated_last_copy_is_not_zeros_while_the_maps_cannot_be_read(error):
    async def story(world, cluster):
        (node,) = world.nodes
        configure(world, "recovery", RecoveryRecord(peer_wait_s=1))
        await trio.sleep(IDLE_S)
        async with cluster.opened((await cluster.lookup("v.raw")).id) as volume:
            await volume.attach()
            await write(volume, 4 * BLOCK, NEW * 64)
            await completion(volume.flush)
        await end([node])
        put_file(node.disk, oldest_file(node), None)

        async def read():
            assert (await content_after_start(world, cluster))[0] is None

        async with trio.open_nursery() as nursery:
            with patch.object(MapReading, "names", side_effect=error("no map")) as names:
                nursery.start_soon(read)
                await trio.sleep(25)
                assert names.called
                assert ("maps can be read" in await health(cluster)) == (error is UnreachableError)

    told(story, 1)


def test_a_clean_copy_does_not_overrule_two_suspects_that_agree():
    async def story(world, cluster):
        await end(world.nodes)
        store = open_store(world.nodes[0].disk, cluster="")
        oid = int(oldest_file(world.nodes[0]).split("/")[-1], 16)
        store.accept_unverified(oid, 0)
        store.write(oid, 0, NEW, store.get(oid).version)
        store.close()
        assert await content_after_start(world, cluster) == [OLD, ZEROS, OLD, OLD, ZEROS]

    told(story, 3)


@pytest.mark.parametrize("copies", [1, 2, 3])
def test_rot_in_zeros_and_holes_of_a_suspect_is_undone(copies):
    async def story(world, cluster):
        await end(world.nodes)
        for block in 1, 4:
            world.nodes[0].disk.rot(oldest_file(world.nodes[0]), block * BLOCK)
        assert await content_after_start(world, cluster) == [OLD, ZEROS, OLD, OLD, ZEROS]

    told(story, copies)


@pytest.mark.parametrize("copies", [1, 2])
def test_rot_in_what_a_suspect_inherits_is_not_accepted(conversions, copies):
    async def story(world, cluster):
        await cluster.snapshot((await cluster.lookup("v.raw")).id, "s")
        await change(cluster, "v.raw", 2 * BLOCK, NEW)
        first = world.nodes[0]
        await forget_marks(world, conversions)
        await change(cluster, "v.raw", 3 * BLOCK, LATER)
        await end(world.nodes)
        first.disk.rot(oldest_file(first), 0)
        rotten = OLD if copies > 1 else None
        assert await content_after_start(world, cluster) == [rotten, ZEROS, NEW, LATER, ZEROS]

    told(story, copies)


@pytest.mark.parametrize(("copies", "hit"), [(1, 1), (2, 1), (2, 2)])
def test_rot_in_a_logged_block_does_not_bring_back_older_data(copies, hit):
    async def story(world, cluster):
        before = {node: copy_of(node.disk) for node in world.nodes[:hit]}
        await change(cluster, "v.raw", 0, NEW)
        await change(cluster, "v.raw", 2 * BLOCK, OLD)  # The last append may just be torn.
        await end(world.nodes)
        for node, disk in before.items():
            put_file(node.disk, oldest_file(node), disk)
            logged = replay.Replay(node.disk, 0, superblock.read(node.disk).log).objects
            node.disk.rot(intent_format.NAME, logged[min(logged)][0].place * BLOCK)
        rotten = NEW if hit < copies else None
        assert await content_after_start(world, cluster) == [rotten, ZEROS, OLD, OLD, ZEROS]

    told(story, copies)


def test_an_unflushed_write_after_a_pause_is_no_error():
    async def story(world, cluster):
        await trio.sleep(IDLE_S)
        (node,) = world.nodes
        async with cluster.opened((await cluster.lookup("v.raw")).id) as volume:
            await volume.attach()
            await write(volume, 0, NEW + NEW)
            await trio.sleep(0.1)
            unflushed = copy_of(node.disk)
            await completion(volume.flush)
        await end([node])
        node.disk = unflushed
        assert await content_after_start(world, cluster) == [NEW, ZEROS, OLD, OLD, ZEROS]

    told(story, 1)


@gate_cases("lazy-discarded")
@pytest.mark.parametrize("new", [b"b" * 4096, bytes(4096)], ids=["written", "discarded"])
def test_stale_copies_do_not_overrule_one_that_lost_its_header(new):
    async def story(world, cluster):
        record = await cluster.catalog.vdis.create("v1.raw", 4 * MIB, 3)
        await change(cluster, "v1.raw", 0, b"a" * 8192)
        await world.wait_whole()
        first, second, third = world.nodes
        name = format_oid(data_object(record.layer, 0))
        (path,) = [path for path in first.disk.paths("objects") if path.endswith(name)]
        with down(second, third):
            await third.stop()
            await change(cluster, "v1.raw", 0, new)
            await second.replace_disk()
            await trio.sleep(20)
            await first.kill(power=False)
            first.disk.rot(path, META_OFFSET + 20)
        await trio.sleep(30)
        async with cluster.opened(record.id) as volume:
            assert await read_bytes(volume, 0, 8192) == new + b"a" * 4096

    tell(story)


def test_an_overlay_whose_sources_were_searched_is_copied_to_a_new_disk():
    async def story(world, cluster):
        record = await cluster.catalog.vdis.create("v1.raw", 4 * MIB, 3)
        await change(cluster, "v1.raw", 0, b"a" * 8192)
        await cluster.snapshot(record.id, "before")
        await change(cluster, "v1.raw", 0, b"b" * 4096)
        await world.wait_whole()
        async with cluster.opened(record.id) as volume:
            await volume.attach()
            name = format_oid(data_object(volume.attached.open_layer, 0))
        with down(*world.nodes):
            for node in world.nodes:
                await node.kill(power=False)
                (path,) = [path for path in node.disk.paths("objects") if path.endswith(name)]
                node.disk.rot(path, META_OFFSET + 20)
        await trio.sleep(30)
        async with cluster.opened(record.id) as volume:
            assert await read_bytes(volume, 0, 8192) == b"b" * 4096 + b"a" * 4096
        for node in world.nodes:
            with down(node):
                await node.replace_disk()
            await trio.sleep(20)
            await world.wait_whole()

    tell(story)


async def tables(cluster, path):
    where = cluster.router.map.address(int(path.rpartition("/")[2], 16))
    links = list(cluster.router.links.values())
    return {bytes((await link.call(Op.SUMS, b"", timeout_s=5, **where))[1]) for link in links}


def test_two_suspects_that_were_accepted_in_one_epoch_end_up_equal(monkeypatch):
    export, failed = Comparing._export, []

    async def fail_once(self, client, header, hashes):
        if header.op == Op.ADOPT and not failed:
            failed.append(header.oid)
            raise CorruptError("a read error")
        return await export(self, client, header, hashes)

    async def story(world, cluster):
        await prepare(world, cluster)
        stale, *others = world.nodes
        before, path = copy_of(stale.disk), min(stale.disk.paths("objects"))
        await change(cluster, "v.raw", 4096, LATER * 256)  # Too large for the intent log.
        await end(world.nodes)
        stale.disk = before
        for node in others:
            node.disk.replace_block(path, 5, node.name.encode() * 2048)
        await start([stale])
        await start(others)
        await world.wait_whole()
        await trio.sleep(1)
        assert failed
        assert len(await tables(cluster, path)) == 1

    monkeypatch.setattr(Comparing, "_export", fail_once)
    tell(story, groups=1, as_it_is=True)


def test_a_file_that_went_back_to_an_earlier_lineage_is_resynced(conversions):
    conversions.is_due = bool

    async def story(world, cluster):
        await prepare(world, cluster)
        stale = world.nodes[0]
        path = min(stale.disk.paths("objects"))
        await change(cluster, "v.raw", 4096, LATER * 256)
        await end(world.nodes)
        before = copy_of(stale.disk)
        for node in world.nodes:
            node.disk.replace_block(path, 5, b"u" * 4096)
        for _ in range(2):  # Until a rejoin no longer compares the tables.
            await start([node for node in world.nodes if node.kept_down])
            await world.wait_whole()
            await content(cluster)
            await end([stale], "stop")
            await trio.sleep(7)
        conversions.is_due = lambda: True
        put_file(stale.disk, path, before)
        await start([stale])
        await world.wait_whole()
        await trio.sleep(1)
        assert len(await tables(cluster, path)) == 1

    tell(story, groups=1, nodes=2, as_it_is=True)


def test_a_bad_header_that_only_background_work_meets_is_repaired(conversions):
    async def story(world, cluster):
        configure(world, "scrub", ScrubRecord(enabled=False))
        await prepare(world, cluster)
        await end(world.nodes, "stop in turn")
        node = world.nodes[-1]
        put_file(node.disk, path := oldest_file(node), None)
        await start(world.nodes)
        await world.wait_whole()
        await conversions.finish(world)
        with trio.fail_after(30):
            while not Drive(node.disk).is_in_place(int(path[-16:], 16)):
                await trio.sleep(1)

    tell(story, groups=1, as_it_is=True)


@pytest.mark.parametrize("loss", ["truncated", "old files"])
def test_members_whose_files_are_all_bad_take_the_copy_of_a_node_that_joins(
    conversions, loss, monkeypatch
):
    async def lead_late(leader, run=Leader.run):
        await trio.sleep(3)  # Else the first node back may become the only member.
        await run(leader)

    monkeypatch.setattr(Leader, "run", lead_late)

    async def story(world, cluster):
        before = await prepare(world, cluster)
        good, *stale = world.nodes
        await end([good], "stop")
        with patch.object(world.etcd, "is_down", True):  # Neither is voted out.
            await end(stale, "stop")
        world.etcd.elect()
        await trio.sleep(15)
        for node in stale:
            spoil(node, before[node], loss)
        with patch.object(Recovery, "_resync_group", lambda *_: trio.sleep_forever()):
            await start(world.nodes, 15)
            assert len(world.map().pools[3][0].sync) == 2
            await conversions.finish(world)
            await trio.sleep(4 * selfcheck.AGAIN_S)
            assert await content(cluster) == [NEW] * 3

    tell(story, groups=1, as_it_is=True)


def test_a_joining_node_that_is_asked_for_a_stale_file_does_not_wait_for_itself():
    async def story(world, cluster):
        before = await prepare(world, cluster)
        await end([node := world.nodes[-1]], "stop")
        put_file(node.disk, path := oldest_file(node), before[node])
        with patch.object(Recovery, "_resync_group", lambda *_: trio.sleep_forever()):
            await start([node], 15)
            (joining,) = world.map().pools[2][0].joining
            where = cluster.router.map.address(int(path[-16:], 16))
            await cluster.router.links[joining].call(Op.ADOPT, b"", timeout_s=5, **where)
            assert await content(cluster) == [NEW] * 3

    tell(story, groups=1, nodes=2, as_it_is=True)


def spoil(node, before, loss):
    if loss == "snapshot":
        node.disk = before
        return
    for path in node.disk.paths("objects"):
        if loss == "truncated":
            put_file(node.disk, path, None)
        elif loss == "old files" and before.exists(path):
            put_file(node.disk, path, before)
        else:
            remove_file(node.disk, path)


async def lose_logs(world, count):
    await end(world.nodes)
    for node in world.nodes[:count]:
        remove_file(node.disk, intent_format.NAME)


SHARED = [
    *(
        (peering.test_one_good_copy_wins_although_it_returns_last, 3, how, loss)
        for how in ("kill", "stop in turn")
        for loss in ("missing", "truncated", "old files")
    ),
    *(
        (peering.test_the_holes_of_an_older_copy_do_not_vouch_for_a_truncated_file, n)
        for n in (0, 1)
    ),
    (crashes.test_after_a_lost_log_a_peer_that_comes_too_late_loses_nothing,),
    (peering.test_a_truncated_overlay_of_the_first_node_back_is_fetched_whole, "kill"),
    (peering.test_diverged_histories_are_both_kept_until_an_operator_chooses, "quarantined", NEW),
]


@gate_cases("lazy-one_good_copy_wins_although_it_retu1", "lazy-after_a_lost_log_a_peer_that_comes_")
@pytest.mark.parametrize("call", SHARED, ids=lambda call: call[0].__name__[5:40])
def test_a_story_of_segments_ends_alike(call, monkeypatch):
    monkeypatch.setattr(peering, "spoil", spoil)
    monkeypatch.setattr(crashes, "lose_logs", lose_logs)
    call[0](*call[1:])
