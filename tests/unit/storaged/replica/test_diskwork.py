"""What waits for the disk, and whether that gets on."""

from __future__ import annotations

from pathlib import Path
from threading import Event, get_ident
from unittest.mock import Mock

import pytest
import trio
import trio.testing

from fakes.static_cluster import static_cluster
from fakes.waiting import BLOCKED_S, wait_until
from storaged.replica.diskwork import DiskWork
from storaged.store.disk import Activity
from unit.storaged.replica.one_object import BLOCK, OID, V, change, read


async def test_writes_do_not_wait_for_the_many_reads_of_a_busy_disk() -> None:
    work = DiskWork(lambda _: None)
    reads_end = Event()
    reads = int(trio.to_thread.current_default_thread_limiter().total_tokens) + 1
    async with trio.open_nursery() as nursery:
        for _ in range(reads):
            nursery.start_soon(work.read, reads_end.wait, 120)
        await trio.testing.wait_all_tasks_blocked()
        try:
            with trio.fail_after(60):
                assert await work.write(lambda: "written") == "written"
            looks = [work.look(Activity(read=count, written=7)) for count in range(9)]
            assert looks == [0] * 9
        finally:
            reads_end.set()


async def test_nobody_waits_for_what_is_read_before_the_first_write_to_an_object(
    tmp_path: Path,
) -> None:
    async with static_cluster(tmp_path, 1) as (cluster, router):
        await change(cluster, router, OID, b"a" * BLOCK, 0, V)
        node = cluster.nodes[1]
        node.stop()
        await node.start()
        cluster.publish([1])
        await wait_until(lambda: router.map.epoch == cluster.map.epoch and router.link(1))
        disk = node.directory.disk
        await node.probe.cool(OID)
        pread, readers = disk.pread, set()
        disk.pread_nowait = Mock(side_effect=BlockingIOError)  # The table is not cached.

        def noted(fd: int, length: int, offset: int, /) -> bytes:
            readers.add(get_ident())
            return pread(fd, length, offset)

        disk.pread = noted  # type: ignore[method-assign]
        await change(cluster, router, OID, b"b" * BLOCK, V, V + 1)
        assert readers
        assert get_ident() not in readers
        assert read(cluster, 1, OID, 0) == b"b" * BLOCK


@pytest.mark.usefixtures("only_flushes_sync")
async def test_a_daemon_that_stops_waits_for_the_last_flush(tmp_path: Path) -> None:
    """Its thread uses files that are closed next."""
    async with static_cluster(tmp_path, 1) as (cluster, router):
        await change(cluster, router, OID, b"a" * BLOCK, 0, V)  # So the next change needs no mark.
        node = cluster.nodes[1]
        disk, begun, may_end, ended = node.directory.disk, Event(), Event(), Event()
        sync = disk.fdatasync

        def slowly(fd: int, /) -> None:
            begun.set()
            may_end.wait(BLOCKED_S)
            sync(fd)
            ended.set()

        async def stop() -> None:
            with trio.CancelScope() as scope:
                scope.cancel()
                await node.replica.run()
            assert ended.is_set()

        disk.fdatasync = slowly  # type: ignore[method-assign]
        async with trio.open_nursery() as nursery:
            nursery.start_soon(change, cluster, router, OID, b"b" * BLOCK, V, V + 1)
            await wait_until(begun.is_set)
            nursery.start_soon(stop)
            await trio.testing.wait_all_tasks_blocked(0.01)
            may_end.set()
