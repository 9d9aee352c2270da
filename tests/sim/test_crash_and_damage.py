"""Stories in which all nodes crash, and the first one back has damage too.

They are about suspects and lost logs. For segments, see also `test_lost_store_files.py`.
"""

from __future__ import annotations

from unittest.mock import patch

import pytest
import trio
from backups.in_memory import MemoryStore
from store.helpers import open_store

from e2e.soak import slow
from sheepfs.api.backups import restoring, sending
from sheepfs.api.backups.repository import Repository
from sheepfs.api.backups.sealing import Key
from sheepfs.api.client import Client
from sheepfs.api.damage import accept_outdated, list_damage
from sheepfs.callbacks import OperationError, completion, read_bytes
from sheepfs.core.errors import CorruptError, ObjectNotFoundError, RecoveringError, UnreachableError
from sheepfs.core.records import RecoveryRecord
from sim.directories import copy_of, put_file, remove_file
from sim.test_peering import LATER, NEW, OLD, ZEROS, configure, end, health, start
from sim.test_stories import MIB, change, tell, write
from storaged.replica.comparing import Comparing
from storaged.scrub.mapreading import MapReading
from storaged.scrub.scrubber import NOTE
from storaged.space.compaction import Compaction
from storaged.store import dirtylog, intent_format, replay, superblock

pytestmark = slow
BLOCK = 4096
IDLE_S = 7


def told(story, copies):
    """Run a story with a disk of four blocks, and marks that do not go for lack of room."""

    async def prepared(world, cluster):
        with patch.object(dirtylog, "MAX_MARKS", 4096):
            await cluster.catalog.vdis.create("v.raw", 8 * MIB, copies)
            await change(cluster, "v.raw", 0, OLD + ZEROS + OLD + OLD)
            await story(world, cluster)

    tell(prepared, groups=1, nodes=copies, as_it_is=True)


def oldest_file(node):
    return min(path for path in node.disk.paths("objects") if path.split("/")[-1][0] == "0")


async def content_after_start(world, cluster):
    """Return the first five blocks; None for an error."""
    await start(world.nodes[:1])
    await start(world.nodes[1:])
    await world.wait_whole()
    found = []
    async with cluster.opened((await cluster.lookup("v.raw")).id) as volume:
        for block in range(5):
            try:
                found.append(await read_bytes(volume, block * BLOCK, BLOCK))
            except OperationError:
                found.append(None)
    return found


@pytest.mark.parametrize(("copies", "is_former_log"), [(2, False), (3, False), (3, True)])
@pytest.mark.files_engine
def test_a_stale_file_with_a_current_log_does_not_win(copies, is_former_log, monkeypatch):
    if is_former_log:
        monkeypatch.setattr(replay, "_builds_on", lambda *_: True)

    async def story(world, cluster):
        first = world.nodes[0]
        before = copy_of(first.disk)
        await change(cluster, "v.raw", 0, NEW + NEW + ZEROS)
        await trio.sleep(IDLE_S)
        await change(cluster, "v.raw", 3 * BLOCK, LATER)
        await end(world.nodes)
        put_file(first.disk, oldest_file(first), before)
        assert await content_after_start(world, cluster) == [NEW, NEW, ZEROS, LATER, ZEROS]

    told(story, copies)


async def listed(cluster):
    await trio.sleep(IDLE_S)
    causes = {at.cause for file in (await list_damage(cluster)).files for at in file.ranges}
    assert bool(causes) == bool(await health(cluster))
    return causes


@pytest.mark.parametrize(("copies", "hit"), [(1, 1), (2, 1), (2, 2)])
@pytest.mark.parametrize("loss", ["file", "table", "stopped file", "log"])
@pytest.mark.files_engine
def test_lost_flushes_that_no_node_has_are_errors_until_accepted(loss, copies, hit):
    async def story(world, cluster):
        before = {node: copy_of(node.disk) for node in world.nodes[:hit]}
        await change(cluster, "v.raw", BLOCK, NEW)
        await trio.sleep(IDLE_S)
        await change(cluster, "v.raw", 3 * BLOCK, LATER)
        await end(world.nodes, "stop" if loss == "stopped file" else "kill")
        for node, disk in before.items():
            if loss == "log":
                remove_file(node.disk, intent_format.NAME)
            else:
                put_file(node.disk, oldest_file(node), disk)
            if loss == "table":
                node.disk.replace_block(oldest_file(node), 1, NEW)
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

    told(story, copies)


async def roll_back(world, cluster, *, then=trio.lowlevel.checkpoint, how="stop"):
    """Let the only node lose the write of `NEW` to block 0, so that its index shows it."""
    (node,) = world.nodes
    before = copy_of(node.disk)
    await change(cluster, "v.raw", 0, NEW)
    await end([node], "stop")
    await start([node])
    await then()
    await end([node], how)
    put_file(node.disk, oldest_file(node), before)


@pytest.mark.parametrize("room", [0, 1000])
@pytest.mark.files_engine
def test_an_heir_of_an_outdated_object_is_withheld_and_listed(room, monkeypatch):
    monkeypatch.setattr("storaged.replica.damage.MAX_PROBLEMS", room)

    async def story(world, cluster):
        await roll_back(world, cluster)
        assert await content_after_start(world, cluster) == [None] * 5
        await cluster.snapshot((await cluster.lookup("v.raw")).id, "s")
        await change(cluster, "v.raw", 2 * BLOCK, LATER)
        files = (await list_damage(cluster)).files
        assert {file.name: [(at.start, at.end) for at in file.ranges] for file in files} == {
            "v.raw": [(0, 2 * BLOCK), (3 * BLOCK, 4 * MIB)],
            "v@s.raw": [(0, 4 * MIB)],
        }
        await end(world.nodes)
        assert await content_after_start(world, cluster) == [None, None, LATER, None, None]
        await accept_outdated(cluster)
        await end(world.nodes)
        assert await content_after_start(world, cluster) == [OLD, ZEROS, LATER, OLD, ZEROS]
        assert not await listed(cluster)

    told(story, 1)


@pytest.mark.files_engine
def test_a_crash_does_not_make_an_heir_accept_a_stale_base():
    async def story(world, cluster):
        async def inherit():
            await cluster.snapshot((await cluster.lookup("v.raw")).id, "s")
            await change(cluster, "v.raw", 2 * BLOCK, LATER)

        await roll_back(world, cluster, then=inherit, how="kill")
        assert await content_after_start(world, cluster) == [None, ZEROS, LATER, OLD, ZEROS]

    told(story, 1)


@pytest.mark.files_engine
def test_a_member_that_missed_the_acceptance_gets_it_when_it_rejoins():
    async def story(world, cluster):
        await lose_logs(world, 2)
        await start(world.nodes)
        await world.wait_whole()
        assert await listed(cluster) == {"outdated"}
        await end(world.nodes[:1], "stop")
        await accept_outdated(cluster)
        await start(world.nodes[:1])
        await world.wait_whole()
        assert not await listed(cluster)
        await end(world.nodes, "stop")
        oid = int(oldest_file(world.nodes[0]).split("/")[-1], 16)
        assert not open_store(world.nodes[0].disk, cluster="").withheld(oid)

    told(story, 2)


async def lose_logs(world, count):
    if world.nodes[0].disk.exists("log"):
        await trio.sleep(IDLE_S)  # Before a checkpoint, a segment store would lose whole objects.
    await end(world.nodes)
    for node in world.nodes[:count]:
        remove_file(node.disk, "log" if node.disk.exists("log") else intent_format.NAME)


@pytest.mark.files_engine
def test_a_crash_before_the_record_is_saved_does_not_hide_withheld_blocks():
    async def story(world, cluster):
        await roll_back(world, cluster)
        assert await content_after_start(world, cluster) == [None] * 5
        await end(world.nodes)
        remove_file(world.nodes[0].disk, NOTE)
        await start(world.nodes)
        await change(cluster, "v.raw", 0, NEW)
        assert await listed(cluster) == {"outdated"}

    told(story, 1)


def test_a_witness_that_misses_a_question_is_asked_again(monkeypatch):
    vote, asked = Comparing._vote, set()

    async def fails_once(self, client, header):
        if header.oid not in asked:
            asked.add(header.oid)
            raise RecoveringError("not now")
        await vote(self, client, header)

    async def story(world, cluster):
        await lose_logs(world, 1)
        monkeypatch.setattr(Comparing, "_vote", fails_once)
        assert await content_after_start(world, cluster) == [OLD, ZEROS, OLD, OLD, ZEROS]
        assert asked

    told(story, 2)


@pytest.mark.parametrize("copies", [1, 2])
def test_a_restore_replaces_outdated_data(copies):
    async def story(world, cluster):
        client = Client.over(cluster, await cluster.catalog.config())
        await (repository := Repository(MemoryStore(), Key.generate())).create()
        await cluster.snapshot((await cluster.lookup("v.raw")).id, "s")
        done = await sending.back_up(client, repository, "v@s.raw")
        await change(cluster, "v.raw", 0, NEW)
        await lose_logs(world, copies)
        await start(world.nodes)
        assert await listed(cluster) == {"outdated"}
        await restoring.update(client, repository, done.point, overwrite=True)
        await end(world.nodes)
        assert await content_after_start(world, cluster) == [OLD, ZEROS, OLD, OLD, ZEROS]

    told(story, copies)


def test_after_a_lost_log_a_peer_that_comes_too_late_loses_nothing():
    async def story(world, cluster):
        configure(world, "recovery", RecoveryRecord(peer_wait_s=1, out_after_s=5))
        await lose_logs(world, 1)
        await start(world.nodes[:1], 30)
        assert (await list_damage(cluster, deep=True)).files
        await start(world.nodes[1:])
        await world.wait_whole()
        await trio.sleep(IDLE_S)
        await accept_outdated(cluster)
        await end(world.nodes)
        assert await content_after_start(world, cluster) == [OLD, ZEROS, OLD, OLD, ZEROS]

    told(story, 2)


@pytest.mark.files_engine
def test_overwriting_an_outdated_object_ends_its_report():
    async def story(world, cluster):
        await roll_back(world, cluster)
        assert await content_after_start(world, cluster) == [None] * 5
        for at in range(4):
            await change(cluster, "v.raw", at * MIB, OLD + bytes(MIB - BLOCK))
        assert not await listed(cluster)

    told(story, 1)


@pytest.mark.parametrize("error", [UnreachableError, CorruptError, ObjectNotFoundError])
@pytest.mark.files_engine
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


@pytest.mark.files_engine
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
@pytest.mark.files_engine
def test_rot_in_zeros_and_holes_of_a_suspect_is_undone(copies):
    async def story(world, cluster):
        await end(world.nodes)
        for block in 1, 4:
            world.nodes[0].disk.rot(oldest_file(world.nodes[0]), block * BLOCK)
        assert await content_after_start(world, cluster) == [OLD, ZEROS, OLD, OLD, ZEROS]

    told(story, copies)


@pytest.mark.parametrize("copies", [1, 2])
@pytest.mark.files_engine
def test_rot_in_all_copies_of_an_idle_object_stays_an_error(copies):
    async def story(world, cluster):
        for _ in range(IDLE_S):
            await trio.sleep(1)
            await change(cluster, "v.raw", 4 * MIB, NEW)
        await end(world.nodes)
        for offset, node in enumerate(world.nodes):
            node.disk.rot(oldest_file(node), offset)
        assert await content_after_start(world, cluster) == [None, ZEROS, OLD, OLD, ZEROS]

    told(story, copies)


@pytest.mark.parametrize(("copies", "is_retired"), [(1, False), (1, True), (2, False)])
@pytest.mark.files_engine
def test_rot_in_what_a_suspect_inherits_is_not_accepted(copies, is_retired, monkeypatch):
    monkeypatch.setattr(Compaction, "_merge", lambda *_: trio.sleep_forever())

    async def story(world, cluster):
        await cluster.snapshot((await cluster.lookup("v.raw")).id, "s")
        await change(cluster, "v.raw", 2 * BLOCK, NEW)
        first = world.nodes[0]
        if is_retired:
            await end([first], "stop")
            store = open_store(first.disk, cluster="")
            store.delete(int(oldest_file(first).split("/")[-1], 16))
            store.close()
            await start([first])
        await trio.sleep(IDLE_S)
        await change(cluster, "v.raw", 3 * BLOCK, LATER)
        await end(world.nodes)
        assert oldest_file(first).endswith(".base") == is_retired
        first.disk.rot(oldest_file(first), 0)
        rotten = OLD if copies > 1 else None
        assert await content_after_start(world, cluster) == [rotten, ZEROS, NEW, LATER, ZEROS]

    told(story, copies)


@pytest.mark.parametrize(("copies", "hit"), [(1, 1), (2, 1), (2, 2)])
@pytest.mark.files_engine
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


@pytest.mark.files_engine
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
