"""Objects of members on this host are read without asking them, and never believed blindly."""

from __future__ import annotations

import os
import threading
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path

import pytest
import trio

from fakes.static_cluster import StaticCluster, static_cluster
from fakes.static_mount import COPIES, LAYER, StaticMount, StaticRecord
from fakes.waiting import wait_until
from replication.test_cached_file import bytes_from_disk, evict
from sheepfs.core.geometry import BLOCK_SIZE, OBJECT_SIZE, data_object, object_path, pg_of
from sheepfs.core.wire import Buffer, Header, Op
from sheepfs.replication import local_copies
from sheepfs.replication.cached_file import CachedFile
from storaged.server import Client, Handler

pytestmark = pytest.mark.files_engine
OID = data_object(LAYER, 0)
HALF = BLOCK_SIZE // 2


def _note(
    asked: list[int], number: int, handle: Handler, client: Client, header: Header, payload: Buffer
) -> None:
    asked.append(number)
    handle(client, header, payload)


def counted(cluster: StaticCluster, op: Op = Op.READ) -> list[int]:
    """Return a list that gets the number of each node that is asked to read."""
    asked: list[int] = []
    for number, node in cluster.nodes.items():
        usual = node.server.handlers[op]

        node.server.handlers[op] = partial(_note, asked, number, usual)
    return asked


@asynccontextmanager
async def read_here(path: Path) -> AsyncIterator[tuple[StaticCluster, StaticMount, list[int]]]:
    """Return a mount that reads object 0 without asking a node, and the list of nodes asked."""
    async with static_cluster(path) as (cluster, _):
        mount = StaticMount(cluster, StaticRecord())
        await mount.start()
        await mount.write(0, b"a" * 8 * BLOCK_SIZE)
        await mount.flush()
        for _ in range(local_copies.READS_BEFORE):
            assert await mount.read(0, BLOCK_SIZE) == b"a" * BLOCK_SIZE
        state = mount.held.replicator.state(OID)
        await wait_until(lambda: state.local is not None and state.local.read(0, 1) is not None)
        yield cluster, mount, counted(cluster)


def files(cluster: StaticCluster) -> list[Path]:
    """Return the paths of all copies of object 0."""
    pg = pg_of(OID, len(cluster.map.pools[COPIES]))
    return [node.path / object_path(OID, COPIES, pg) for node in cluster.nodes.values()]


async def test_what_this_mount_writes_is_read_here(tmp_path: Path) -> None:
    async with read_here(tmp_path) as (_, mount, asked):
        await mount.write(BLOCK_SIZE, b"b" * BLOCK_SIZE)
        assert await mount.read(0, 2 * BLOCK_SIZE) == b"a" * BLOCK_SIZE + b"b" * BLOCK_SIZE
        assert await mount.read(HALF, BLOCK_SIZE) == b"a" * HALF + b"b" * HALF
        assert not asked


async def test_of_what_it_cannot_know_a_node_is_asked(tmp_path: Path) -> None:
    async with read_here(tmp_path) as (_, mount, asked):
        await mount.write(BLOCK_SIZE + 1, b"b")
        await mount.volume.punch(2 * BLOCK_SIZE, BLOCK_SIZE)
        expected = b"ab".ljust(BLOCK_SIZE, b"a") + bytes(BLOCK_SIZE)
        assert await mount.read(BLOCK_SIZE, 2 * BLOCK_SIZE) == expected
        assert len(asked) == 1


async def test_a_file_that_is_not_as_it_must_be_is_not_believed(tmp_path: Path) -> None:
    async with read_here(tmp_path) as (cluster, mount, asked):
        changed = files(cluster)
        contents = [path.read_bytes() for path in changed]
        for path in changed:
            with path.open("r+b") as file:
                file.write(b"x" * BLOCK_SIZE)
        state = mount.held.replicator.state(OID)
        assert state.local is not None
        assert state.local.read(0, BLOCK_SIZE) is None
        assert state.local.read(0, 2 * BLOCK_SIZE) is None
        for path, content in zip(changed, contents, strict=True):
            with path.open("r+b") as file:
                file.write(content[:BLOCK_SIZE])
        assert await mount.read(0, BLOCK_SIZE) == b"a" * BLOCK_SIZE
        assert not asked


async def test_a_table_that_is_of_no_use_any_more_is_got_anew(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(local_copies, "MISSES", 2)
    async with read_here(tmp_path) as (_, mount, asked):
        await mount.write(0, b"b" * 4 * BLOCK_SIZE)
        for _ in range(10):
            assert await mount.read(0, BLOCK_SIZE) == b"b" * BLOCK_SIZE
        state = mount.held.replicator.state(OID)
        await wait_until(lambda: state.local is not None and state.local.read(0, 1) is not None)
        asked.clear()
        assert await mount.read(0, BLOCK_SIZE) == b"b" * BLOCK_SIZE
        assert not asked


async def test_a_removed_file_takes_no_space_for_long(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(local_copies, "LOOK_EVERY_S", 0.01)
    async with read_here(tmp_path) as (cluster, mount, _):
        for path in files(cluster):
            path.unlink()
        await wait_until(lambda: mount.held.replicator.state(OID).local is None)


async def test_a_disk_that_hangs_takes_no_thread_that_others_need(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    gets_on = threading.Event()
    monkeypatch.setattr(local_copies, "READS_BEFORE", 1)

    def hang(path: str) -> int:
        gets_on.wait(30)
        raise FileNotFoundError(path)

    monkeypatch.setattr(local_copies, "CachedFile", hang)
    async with static_cluster(tmp_path) as (cluster, _):
        mount = StaticMount(cluster, StaticRecord())
        await mount.start()
        try:
            limit = trio.to_thread.current_default_thread_limiter()
            for index in range(5):
                await mount.write(index * OBJECT_SIZE, b"a" * BLOCK_SIZE)
                await mount.read(index * OBJECT_SIZE, BLOCK_SIZE)
            opening = mount.held.local_copies._opening.values()
            await wait_until(lambda: [each.borrowed_tokens for each in opening] == [1, 1, 1])
            await wait_until(lambda: limit.borrowed_tokens == 0)
        finally:
            gets_on.set()


async def test_a_file_that_opens_after_its_disk_was_let_go_is_closed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    gets_on = threading.Event()
    opened: list[str] = []

    def open_late(path: str) -> CachedFile:
        file = CachedFile(path)
        opened.append(path)
        gets_on.wait(60)
        return file

    monkeypatch.setattr(local_copies, "READS_BEFORE", 1)
    monkeypatch.setattr(local_copies, "CachedFile", open_late)
    async with static_cluster(tmp_path) as (cluster, _):
        mount = StaticMount(cluster, StaticRecord())
        await mount.start()
        await mount.write(0, b"a" * BLOCK_SIZE)
        await mount.flush()
        await mount.read(0, BLOCK_SIZE)
        await wait_until(lambda: opened)
    gets_on.set()
    await wait_until(lambda: opened[0] not in Path("/proc/self/maps").read_text())


async def test_the_event_loop_never_examines_a_file(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(local_copies, "LOOK_EVERY_S", 0.01)
    threads: list[threading.Thread] = []
    monkeypatch.setattr(
        CachedFile, "is_removed", lambda _: threads.append(threading.current_thread())
    )
    async with read_here(tmp_path):
        await wait_until(lambda: threads)
    assert threading.current_thread() not in threads


async def test_only_the_daemon_reads_what_is_not_in_memory(tmp_path: Path) -> None:
    """Even with RWF_NOWAIT the mount would wait for room in the queue of a disk that hangs."""
    async with read_here(tmp_path) as (cluster, mount, asked):
        for path in files(cluster):
            evict(path)
        copy = mount.held.replicator.state(OID).local
        assert copy is not None
        before = bytes_from_disk()
        assert copy.read(0, BLOCK_SIZE) is None
        assert bytes_from_disk() == before
        assert await mount.read(0, BLOCK_SIZE) == b"a" * BLOCK_SIZE
        assert len(asked) == 1


async def test_all_disks_share_the_files_that_may_be_open(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(local_copies, "MOST_OPEN", 2)
    monkeypatch.setattr(local_copies, "READS_TO_DISPLACE", 20)
    async with read_here(tmp_path) as (_, mount, _):
        states = [mount.held.replicator.state(data_object(LAYER, index)) for index in range(4)]
        for index in range(1, 4):
            await mount.write(index * OBJECT_SIZE, b"a" * BLOCK_SIZE)
            for _ in range(local_copies.READS_TO_DISPLACE):
                await mount.read(index * OBJECT_SIZE, BLOCK_SIZE)
            state = states[index]
            await wait_until(lambda state=state: state.local is not None and state.local.file)  # type: ignore[misc]
        assert [state.local is not None for state in states] == [False, False, True, True]


def _name(file: int) -> str:
    try:
        return os.readlink(f"/proc/self/fd/{file}")
    except OSError:
        return ""


async def test_no_file_of_a_node_that_has_ended_stays_open(tmp_path: Path) -> None:
    """Whoever takes its disk out of the host must be able to unmount it."""
    async with read_here(tmp_path) as (cluster, mount, _):
        state = mount.held.replicator.state(OID)
        assert state.local is not None
        assert state.local.file is not None
        file = state.local.file.fd
        name = os.readlink(f"/proc/self/fd/{file}")
        for node in cluster.nodes.values():
            node.stop()
        await wait_until(lambda: state.local is None)
        await wait_until(lambda: _name(file) != name)
        assert name not in await trio.Path("/proc/self/maps").read_text()


async def test_who_lets_the_disk_go_reads_nothing_here(tmp_path: Path) -> None:
    async with read_here(tmp_path) as (_, mount, asked):
        await mount.volume.detach()
        assert await mount.read(0, BLOCK_SIZE) == b"a" * BLOCK_SIZE
        assert asked


async def test_what_a_large_write_changed_is_read_here(tmp_path: Path) -> None:
    async with read_here(tmp_path) as (_, mount, asked):
        data = os.urandom(5 * BLOCK_SIZE)
        await mount.write(BLOCK_SIZE, data)
        assert await mount.read(BLOCK_SIZE, len(data)) == data
        assert not asked


@pytest.mark.parametrize("near", [1, 2, 3])
async def test_the_member_on_this_host_is_asked(tmp_path: Path, near: int) -> None:
    async with read_here(tmp_path) as (_, mount, asked):
        for node in {1, 2, 3} - {near}:
            mount.router.links[node].directory = ""
        await mount.write(0, b"b")  # The mount does not know this block's checksum now.
        for _read in range(3):
            assert await mount.read(0, 2) == b"ba"
        assert asked == [near] * 3


async def opened(mount, index=0):
    """Read an object until its files are open, and return its local copy."""
    for _ in range(local_copies.READS_BEFORE):
        await mount.read(index * OBJECT_SIZE, BLOCK_SIZE)
    state = mount.held.replicator.state(data_object(mount.held.map.get(index), index))
    await wait_until(lambda: state.local is not None and state.local.file)
    return state.local


async def overlay(mount, *fills):
    """Write the next block after each of several snapshots; return the first ten blocks."""
    await mount.write(20 * BLOCK_SIZE, b"z")  # So that the disk has holes.
    for number, fill in enumerate(fills, 1):
        await mount.snapshot()
        await mount.write(number * BLOCK_SIZE, fill * BLOCK_SIZE)
    await mount.flush()
    written = b"".join(fill * BLOCK_SIZE for fill in (b"a", *fills))
    return written.ljust(8 * BLOCK_SIZE, b"a") + bytes(2 * BLOCK_SIZE)


async def test_inherited_blocks_and_holes_are_read_here(tmp_path):
    async with read_here(tmp_path) as (_, mount, asked):
        expected = await overlay(mount, b"b", b"c")
        await opened(mount)
        asked.clear()
        assert await mount.read(HALF, len(expected) - HALF) == expected[HALF:]
        for at in range(0, len(expected), BLOCK_SIZE):
            assert await mount.read(at, BLOCK_SIZE) == expected[at : at + BLOCK_SIZE]
        assert not asked


async def test_a_changed_block_is_not_taken_from_its_base_or_for_a_hole(tmp_path):
    async with read_here(tmp_path) as (_, mount, asked):
        await overlay(mount, b"b")
        await opened(mount)
        asked.clear()
        for number in (3, 9):
            await mount.write(number * BLOCK_SIZE, b"d" * BLOCK_SIZE)
            assert await mount.read(number * BLOCK_SIZE, BLOCK_SIZE) == b"d" * BLOCK_SIZE
        assert not asked
        await mount.write(4 * BLOCK_SIZE, b"e")
        await mount.write(8 * BLOCK_SIZE, b"e")
        await mount.volume.punch(5 * BLOCK_SIZE, BLOCK_SIZE)
        assert await mount.read(4 * BLOCK_SIZE, 2) == b"ea"
        assert await mount.read(8 * BLOCK_SIZE, 2) == b"e\0"
        assert await mount.read(5 * BLOCK_SIZE, 2) == bytes(2)


async def test_a_discarded_object_that_is_made_again_inherits_nothing(tmp_path):
    async with read_here(tmp_path) as (_, mount, _):
        await overlay(mount, b"b")
        await opened(mount)
        await mount.volume.punch(0, OBJECT_SIZE)
        await mount.flush()
        await mount.write(7 * BLOCK_SIZE, b"d" * BLOCK_SIZE)
        assert await mount.read(0, BLOCK_SIZE) == bytes(BLOCK_SIZE)


async def test_a_damaged_base_is_not_believed(tmp_path):
    async with read_here(tmp_path) as (cluster, mount, _):
        await overlay(mount, b"b")
        copy = await opened(mount)
        for path in files(cluster):
            with path.open("r+b") as file:
                file.write(b"x")
        assert copy.read(0, BLOCK_SIZE) is None
        assert copy.read(0, 2 * BLOCK_SIZE) is None


async def test_of_many_bases_only_the_largest_are_opened(tmp_path, monkeypatch):
    monkeypatch.setattr(local_copies, "MOST_BASES", 1)
    async with read_here(tmp_path) as (_, mount, asked):
        expected = await overlay(mount, b"b", b"c")
        assert len((await opened(mount)).files()) == 2
        asked.clear()
        assert await mount.read(0, BLOCK_SIZE) == b"a" * BLOCK_SIZE
        assert not asked
        assert await mount.read(0, len(expected)) == expected
        assert len(asked) == 1


async def test_a_removed_base_takes_no_space_for_long(tmp_path, monkeypatch):
    monkeypatch.setattr(local_copies, "LOOK_EVERY_S", 0.01)
    async with read_here(tmp_path) as (cluster, mount, _):
        await overlay(mount, b"b")
        copy = await opened(mount)
        for path in files(cluster):
            path.unlink()
        await wait_until(lambda: not copy.files())
        assert mount.held.local_copies._files == 0


async def test_reads_spread_over_more_than_may_be_open_fetch_no_tables(tmp_path, monkeypatch):
    monkeypatch.setattr(local_copies, "MOST_OPEN", 1)
    monkeypatch.setattr(local_copies, "MOST_COUNTED", 2 * local_copies.READS_TO_DISPLACE)
    async with read_here(tmp_path) as (cluster, mount, asked):
        tables = counted(cluster, Op.SUMS)
        for index in range(1, 4):
            await mount.write(index * OBJECT_SIZE, b"a" * BLOCK_SIZE)
        for number in range(800):
            await mount.read(number % 4 * OBJECT_SIZE, BLOCK_SIZE)
        assert (len(asked), tables) == (600, [])


async def test_the_files_of_an_older_daemon_are_left_alone(tmp_path):
    """Its readahead marks pages, at which the mount could wait for a hung disk."""
    async with read_here(tmp_path) as (cluster, mount, asked):
        tables = counted(cluster, Op.SUMS)
        for link in mount.router.links.values():
            link.is_readable = False
        await mount.write(OBJECT_SIZE, b"a" * BLOCK_SIZE)
        for _ in range(50):
            await mount.read(OBJECT_SIZE, BLOCK_SIZE)
        assert (len(asked), tables) == (50, [])


async def test_after_a_snapshot_the_member_with_the_cached_blocks_is_still_asked(tmp_path):
    async with read_here(tmp_path) as (_, mount, asked):
        for _ in range(4):
            await overlay(mount, b"b")
            await mount.read(0, BLOCK_SIZE)
        assert len(asked) == 4
        assert len(set(asked)) == 1


def write_behind_the_holder(cluster, nodes, block):
    """Fill a block of object 0 on some members, as peering does with a newer copy."""
    for number in nodes:
        store = cluster.nodes[number].replica.store
        store.write(OID, block * BLOCK_SIZE, b"n" * BLOCK_SIZE, store.get(OID).version + 1)


async def test_a_table_does_not_outlive_the_members_that_it_came_from(tmp_path):
    """A node that returns after a total outage may bring data where the table has a hole."""
    async with read_here(tmp_path) as (cluster, mount, _):
        await mount.write(20 * BLOCK_SIZE, b"z")  # So that the disk has holes.
        write_behind_the_holder(cluster, cluster.nodes, 9)
        cluster.publish([1, 2, 3])
        mount.router.take_map(cluster.map)
        assert await mount.read(9 * BLOCK_SIZE, 2) == b"nn"


async def test_a_table_that_arrives_after_its_group_has_changed_is_not_used(tmp_path, monkeypatch):
    gets_on = threading.Event()
    opening = []

    def open_late(path):
        opening.append(path)
        gets_on.wait(60)
        return CachedFile(path)

    async with read_here(tmp_path) as (cluster, mount, _):
        monkeypatch.setattr(local_copies, "CachedFile", open_late)
        await mount.write(20 * BLOCK_SIZE, b"z")  # So that the disk has holes.
        copies = mount.held.local_copies
        copies._drop(OID)
        for _ in range(local_copies.READS_BEFORE):
            await mount.read(0, BLOCK_SIZE)
        await wait_until(lambda: opening)
        write_behind_the_holder(cluster, cluster.nodes, 9)
        cluster.publish([1, 2, 3])
        mount.router.take_map(cluster.map)
        gets_on.set()
        await wait_until(lambda: OID not in copies._reads)
        assert await mount.read(9 * BLOCK_SIZE, 2) == b"nn"


@pytest.mark.parametrize("near", [1, 2, 3])
async def test_the_table_is_that_of_the_member_that_is_read(tmp_path, near):
    """Else a block would turn into zeros if another member had lost it unnoticed."""
    async with read_here(tmp_path) as (cluster, mount, _):
        await mount.write(20 * BLOCK_SIZE, b"z")  # So that the disk has holes.
        write_behind_the_holder(cluster, [near], 9)
        for node in {1, 2, 3} - {near}:
            mount.router.links[node].directory = ""
        mount.held.local_copies._drop(OID)
        await opened(mount)
        assert await mount.read(9 * BLOCK_SIZE, 2) == b"nn"


async def test_a_table_of_the_wrong_size_is_not_used(tmp_path):
    async with read_here(tmp_path) as (cluster, mount, _):
        for node in cluster.nodes.values():
            node.server.handlers[Op.SUMS] = lambda client, header, _: client.reply(header, b"odd")
        tables, copies = counted(cluster, Op.SUMS), mount.held.local_copies
        copies._drop(OID)
        for _ in range(local_copies.READS_BEFORE):
            await mount.read(0, BLOCK_SIZE)
        await wait_until(lambda: tables and not copies._files)
        assert await mount.read(0, 2) == b"aa"


async def test_the_files_of_an_object_that_the_holder_forgot_are_closed(tmp_path, monkeypatch):
    monkeypatch.setattr(local_copies, "LOOK_EVERY_S", 0.01)
    async with read_here(tmp_path) as (_, mount, _):
        copy = mount.held.replicator.objects.pop(OID).local
        await wait_until(lambda: not copy.files())


async def test_a_disk_that_hangs_does_not_hold_up_the_other_disks(tmp_path, monkeypatch):
    monkeypatch.setattr(local_copies, "LOOK_EVERY_S", 0.01)
    gets_on = threading.Event()
    hung = []

    def hang_once(path):
        if not hung:
            hung.append(path)
            gets_on.wait(60)
        return CachedFile(path)

    async with read_here(tmp_path) as (cluster, mount, _):
        monkeypatch.setattr(local_copies, "CachedFile", hang_once)
        try:
            for index in (1, 2):  # Each is read from another member.
                await mount.write(index * OBJECT_SIZE, b"a" * BLOCK_SIZE)
            await mount.flush()
            for _ in range(local_copies.READS_BEFORE):
                await mount.read(OBJECT_SIZE, BLOCK_SIZE)
            await wait_until(lambda: hung)
            await opened(mount, 2)
            for path in files(cluster):
                path.unlink()
            await wait_until(lambda: mount.held.replicator.state(OID).local is None)
        finally:
            gets_on.set()
