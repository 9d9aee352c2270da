"""A large discard beside another VM's writes, on disks that take long to free a file."""

from __future__ import annotations

import threading
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path

import pytest
import trio

from fakes.static_cluster import StaticCluster, static_cluster
from fakes.static_mount import StaticMount, StaticRecord
from fakes.waiting import wait_until
from sheepfs.core.geometry import OBJECT_SIZE, make_layer
from sheepfs.core.records import VdiRecord
from sheepfs.runtime.callbacks import completion
from sheepfs.volume.volume import Volume

OBJECTS = 200
FREE_S = 0.01
STANDSTILL_S = 2.0
"""In one piece, as they once were, the deletions take 6 s."""
OTHER = make_layer(9, 9, 3)


@asynccontextmanager
async def two_disks(path: Path) -> AsyncIterator[tuple[StaticCluster, StaticMount, Volume]]:
    """A mount that holds two VDIs."""
    async with static_cluster(path) as (cluster, _):
        here = StaticMount(cluster, StaticRecord(OBJECTS * OBJECT_SIZE))
        await here.start()
        etcd = StaticRecord()
        etcd.record = VdiRecord(7, OBJECT_SIZE, 3, OTHER, OTHER, OTHER)
        holder = StaticMount(cluster, etcd)
        holder.router = here.router
        other = Volume("other", etcd.record, here.router, holder, here.nursery)
        other.handles = 1
        other.handles = 1
        await other.attach()
        yield cluster, here, other


async def test_another_vm_writes_on_while_thousands_of_objects_are_freed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, record_stall
) -> None:
    # Segments give back whole pieces of 1 MiB after a checkpoint, but first refill their pool.
    monkeypatch.setattr("storaged.store.segments.store._CHECKPOINT_TICKS", 3)
    freed_by = []

    def slowly(free, *arguments) -> None:
        freed_by.append(threading.current_thread())
        time.sleep(FREE_S)
        free(*arguments)

    async with two_disks(tmp_path) as (cluster, here, other):
        for index in range(OBJECTS):
            await here.write(index * OBJECT_SIZE, b"a" * (128 << 10))
        await here.flush()
        for node in cluster.nodes.values():
            await node.probe.put_in_place()
            disk = node.directory.disk
            monkeypatch.setattr(disk, "punch", partial(slowly, disk.punch))
        longest_s = 0.0
        is_over = False

        async def write() -> None:
            nonlocal longest_s
            while not is_over:
                # From before the pause: a loop that serves nobody does not end it either.
                began = time.monotonic()
                await trio.sleep(0.005)
                await completion(lambda done: other.write(0, b"b" * 4096, done))
                await completion(other.flush)
                longest_s = max(longest_s, time.monotonic() - began)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(write)
            await here.volume.punch(0, OBJECTS * OBJECT_SIZE)
            await here.flush()
            nodes = cluster.nodes.values()
            await wait_until(lambda: all(n.store.usage().objects < 5 for n in nodes), 30)
            await wait_until(lambda: freed_by, 120)
            is_over = True
        record_stall("a commit beside a discard", longest_s, STANDSTILL_S)
        assert threading.current_thread() not in freed_by, "the loop serves nobody meanwhile"
