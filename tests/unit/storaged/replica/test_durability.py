"""Flushes side by side."""

from __future__ import annotations

import errno
from pathlib import Path
from threading import Event
from unittest.mock import patch

import pytest
import trio
import trio.testing

from fakes.slow_layer import slow_layer
from fakes.static_cluster import static_cluster
from fakes.waiting import BLOCKED_S, DEADLINE_S, wait_until
from sheepfs.core.errors import DiskError
from sheepfs.core.geometry import layer_of, make_layer
from sheepfs.core.wire import Op
from storaged.replica.requests import TASK_BYTES
from storaged.store.disk import DiskHealth
from unit.storaged.replica.one_object import BLOCK, OID


async def test_no_vdi_waits_for_the_flush_of_another(tmp_path: Path) -> None:
    async with static_cluster(tmp_path, 1) as (cluster, router), trio.open_nursery() as nursery:
        node, link, large = cluster.nodes[1], router.links[1], make_layer(5, 6, 3)
        node.probe.write(OID, 0, b"a" * BLOCK, 1, create=True)
        await node.probe.flush()
        with slow_layer(node, large) as begun:
            node.probe.write(OID, 0, b"b" * BLOCK, 2)
            nursery.start_soon(lambda: link.call(Op.FLUSH, version=large))
            await wait_until(begun.is_set)
            await link.call(Op.FLUSH, version=layer_of(OID), timeout_s=DEADLINE_S)


async def test_two_syncs_of_one_file_both_fail_though_linux_tells_only_one() -> None:
    health, begun, may_end = DiskHealth(), Event(), Event()

    def sync(fd: int) -> None:
        if not begun.is_set():
            begun.set()
            may_end.wait(BLOCKED_S)
            raise OSError(errno.EIO, "lost")

    async def fails() -> None:
        with pytest.raises(DiskError):
            await trio.to_thread.run_sync(health.sync, sync, 3)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(fails)
        await wait_until(begun.is_set)
        nursery.start_soon(fails)
        await trio.testing.wait_all_tasks_blocked(0.05)
        may_end.set()


async def test_who_waits_for_a_sync_of_everything_shares_the_next_one() -> None:
    health, may_end, calls = DiskHealth(), Event(), list[None]()

    def syncfs() -> None:
        calls.append(None)
        may_end.wait(BLOCKED_S)

    async with trio.open_nursery() as nursery:
        for _ in range(8):
            nursery.start_soon(trio.to_thread.run_sync, health.sync_all, syncfs)
        await trio.testing.wait_all_tasks_blocked(0.2)
        may_end.set()
    assert 2 <= len(calls) < 8


@pytest.mark.usefixtures("only_flushes_sync")
async def test_flushes_that_wait_count_as_held_for_their_client(tmp_path: Path) -> None:
    async with static_cluster(tmp_path, 1) as (cluster, router):
        node, may_end = cluster.nodes[1], Event()
        node.probe.write(OID, 0, b"a" * BLOCK, 1, create=True)
        with patch.object(node.directory.disk, "fdatasync", lambda fd: may_end.wait(BLOCKED_S)):
            async with trio.open_nursery() as nursery:
                for _ in range(100):
                    nursery.start_soon(router.links[1].call, Op.FLUSH)
                await wait_until(lambda: node.server.statistics()["held_bytes"] >= 100 * TASK_BYTES)
                may_end.set()
        await wait_until(lambda: not node.server.statistics()["held_bytes"])
