"""Reads in the mount's I/O threads follow fences, writes, dead nodes and hung drives."""

import mmap
import os
from contextlib import closing

import pytest

from e2e.soak import slow
from fakes.drive import Drive
from fakes.waiting import BLOCKED_S, wait_until
from sheepfs import kernels
from sheepfs.core.geometry import BLOCK_SIZE
from sheepfs.mount import io_threads
from sheepfs.mount.io_threads import IoThreads
from sheepfs.mount.unanswered import Unanswered
from sheepfs.replication import local_segments
from sheepfs.runtime import poller
from sheepfs.runtime.scheduler import REQUEST_COST
from unit.sheepfs.mount.tapped import tap_with_a_disk
from unit.sheepfs.mount.test_read_lane import (
    OID,
    OLD,
    a_fence_that_only_the_mount_knows,
    a_fence_that_the_source_has_missed,
    a_map_without_the_source,
    reading,
    writes_and_snapshots,
)

pytestmark = slow


class HeldThreads:
    """Compiled threads whose jobs can be kept from starting, as if their drive hung."""

    def __init__(self, *arguments):
        self._threads, self.is_held = kernels.compiled("io_threads").Threads(*arguments), False

    def __getattr__(self, name):
        return getattr(self._threads, name)

    def reply(self, *reply):
        return not self.is_held and self._threads.reply(*reply)

    def flush(self):
        if not self.is_held:
            self._threads.flush()

    def release(self):
        self.is_held = False
        self.flush()


def choose_all_files(self):
    if not self._offload:
        self._open()
    self._offload.busy.update(dict.fromkeys(self._handles.by_fh, 0))


def node_of(host):
    return host.mount.held.objects.segments.nodes[host.link]


async def hold_a_read(host):
    side = host.tap._threads
    while not node_of(host).open.files[1]:
        await host.read()
    await wait_until(lambda: not side._turns and not host.tap._unanswered())
    side._offload.threads.is_held = True
    while True:
        asked = host.tap._asked
        host.ask()
        await wait_until(lambda asked=asked: host.tap._asked > asked)
        if side._turns:
            return side._offload.threads
        await host.answer()


async def accounts(host):
    threads, node = await hold_a_read(host), host.handle.node
    before = node.traffic.read.count, host.node.server.traffic.read.count
    assert (node.lanes.reads.in_flight, host.tap._unanswered()) == (REQUEST_COST + BLOCK_SIZE, 1)
    host.tap._lane.switch.turn_off(BLOCKED_S)  # As for a handover.
    threads.release()
    assert await host.answer() == OLD
    await wait_until(lambda: not host.tap._unanswered())
    assert (node.traffic.read.count - 1, host.node.server.traffic.read.count) == before


async def a_file_that_is_fenced(host):
    threads, handles = await hold_a_read(host), host.tap._handles
    del handles.by_fh[host.handle.fh]
    for on_removed in handles.on_removed:
        on_removed(host.handle.fh)
    threads.release()
    assert not await host.answer()
    handles.by_fh[host.handle.fh] = host.handle


async def a_damaged_block(host):
    threads = await hold_a_read(host)
    Drive(host.node.path).rot(OID, 0)
    threads.release()
    assert await host.answer() == OLD


async def a_drive_that_hangs(host):
    threads = await hold_a_read(host)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(local_segments, "PATIENCE_S", 0.001)
        host.tap._threads._watch()
    assert await host.answer() == await host.read() == OLD
    assert node_of(host).overdue
    threads.release()
    await host.read_in_lane(OLD)
    assert not node_of(host).overdue


async def a_node_that_dies(host):
    threads = await hold_a_read(host)
    returned = host.tap._threads._borrowed[node_of(host)]
    host.node.stop()
    assert await host.answer() == OLD
    assert not returned.is_set()
    threads.release()
    await wait_until(returned.is_set)


async def a_kernel_that_cannot_resend(host):
    tap, memory = host.tap, mmap.mmap(-1, 16 << 20)
    await wait_until(lambda: not tap._unanswered())
    tap._lane.switch.turn_off(0)
    tap._threads.close()
    tap._lane, tap._kept = None, Unanswered(memory)
    tap._replies.on_ended = tap._kept.forget
    await host.read_in_lane(OLD)
    threads = await hold_a_read(host)
    assert len(Unanswered(memory).recover(lambda unique: True)) == 1
    threads.release()
    assert await host.answer() == OLD
    await wait_until(lambda: not tap._kept._places)


@pytest.mark.parametrize(
    "story",
    [
        accounts,
        writes_and_snapshots,
        a_fence_that_only_the_mount_knows,
        a_fence_that_the_source_has_missed,
        a_map_without_the_source,
        a_file_that_is_fenced,
        a_damaged_block,
        a_drive_that_hangs,
        a_node_that_dies,
        a_kernel_that_cannot_resend,
    ],
)
def test_reads_stay_right(tmp_path, monkeypatch, story):
    async def tell():
        async with reading(tmp_path, monkeypatch, "mount", True) as host:
            with closing(host.tap):
                await story(host)
                lane = host.handle.node.lanes.reads
                await wait_until(lambda: host.tap._unanswered() == lane.in_flight == 0)

    monkeypatch.setattr(local_segments, "PATIENCE_S", BLOCKED_S)
    monkeypatch.setattr(io_threads, "CROWD", 1)
    monkeypatch.setattr(io_threads, "_Threads", HeldThreads)
    monkeypatch.setattr(io_threads, "are_useful", lambda: True)
    monkeypatch.setattr(IoThreads, "_choose_files", choose_all_files)
    poller.run(tell)


async def test_a_lone_or_quiet_disk_gets_no_thread(nursery, monkeypatch, autojump_clock):
    monkeypatch.setattr(io_threads, "CHOOSE_EVERY_S", 0)
    async with tap_with_a_disk(nursery) as (tap, handles, _):
        disks = [await handles.namespace.create(f"{n}.raw", 0o600, 0, 0) for n in range(3)]
        quiet, first, second = [await handles.open(disk.id, os.O_RDONLY) for disk in disks]
        with (
            closing(poller.Poller()) as loop,
            closing(IoThreads(loop, tap._device, handles, tap._requests, tap._replies)) as threads,
        ):
            first.node.lanes.reads.charge(1 << 30)
            quiet.node.lanes.reads.charge(1 << 20)
            assert not threads.offer()
            assert not threads._workers
            second.node.lanes.reads.charge(1 << 29)
            assert threads.offer().busy.keys() == {first.fh, second.fh}
