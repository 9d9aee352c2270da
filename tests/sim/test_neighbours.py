"""Stories about a quiet disk beside a busy one. With `-s`, they print what they measure."""

from itertools import product
from statistics import median

import pytest
import trio

from e2e.soak import in_soak, slow
from sheepfs.runtime.scheduler import Lane, Scheduler
from sim.drive_queue import DEPTH
from sim.kernel import SimMount
from sim.machine import HOST
from sim.neighbour import LOADS, MIB, SLOW_DRIVE, Neighbour, full_disk, set_drives
from sim.promises import PROMISES, QUIET
from sim.scenario import Size, run
from sim.world import RESTART_S, down
from storaged.store.segments.journal import Journal

BUSY_BYTES = 64 * MIB
LOG_BLOCKS = 16384
"""A slow drive needs over 15 s to put a full log's random writes in place."""
BUSY_S = 5.0
PAUSE_S = 0.02
LINK_BYTES_PER_S = 6e6
STOP_S = START_S = 5.0
IN_GATE = {("random", "same", False), ("stream", "other", True)}


class Pair:
    """A quiet disk and its neighbour, on three nodes."""

    def __init__(self, world, quiet, neighbour):
        self.world, self.quiet, self.neighbour = world, quiet, neighbour
        self.pause_s = PAUSE_S

    async def commits(self, seconds):
        """Return how long each commit of the quiet disk takes."""
        waits, end = [], trio.current_time() + seconds
        while (began := trio.current_time()) < end:
            await self.quiet.write(0, b"q" * 4096)
            await self.quiet.fsync()
            waits.append(trio.current_time() - began)
            await trio.sleep(self.pause_s)
        return waits

    async def check_sharing(self, good_median_s, least_bytes_per_s):
        """The quiet disk waits little, and not because the neighbour is starved."""
        alone_s, epoch = median(await self.commits(0.5)), self.world.map().epoch
        async with trio.open_nursery() as nursery:
            self.neighbour.work(nursery, BUSY_S)
            began, waits = trio.current_time(), await self.commits(BUSY_S)
            rate = self.neighbour.written_bytes / (trio.current_time() - began)
        median_s, longest_s = median(waits), max(waits)
        print(f"{alone_s=:.4f} {median_s=:.4f} {longest_s=:.3f}, neighbour {rate / 1e6:.1f} MB/s")
        assert longest_s <= QUIET.io.seconds, "the quiet disk waited too long"
        assert median_s <= max(8 * alone_s, good_median_s), "the quiet disk waited too long"
        assert rate >= least_bytes_per_s
        assert self.world.map().epoch == epoch, "a busy node was taken for a sick one"


def tell(story, load, mount="same", has_lanes=False):
    """Return what the lanes and stores have counted."""

    def prepare(world):
        world.knobs.clear()
        world.scrub_every_s, world.out_after_s = 0.0, 600.0
        world.sizes = world.sizes._replace(log=LOG_BLOCKS, pool=4096)

    async def main(world, *_):
        async with world.running():
            await world.wait_nodes()
            mounts = {n: SimMount(world, n, has_bursts=True) for n in sorted({"same", mount})}
            for each in mounts.values():
                await each.start()
            quiet = await full_disk(mounts["same"], "quiet.raw", MIB)
            # Only small random writes need many places to build a backlog.
            size = BUSY_BYTES if load == "random" else BUSY_BYTES // 4
            busy = await full_disk(mounts[mount], "busy.raw", size)
            pair = Pair(world, quiet, Neighbour(busy, size, LOADS[load]))
            await world.wait_whole()
            try:
                await story(pair)
            except AssertionError as error:
                world.fail(error)
                return
            await pair.neighbour.check()
            for each in mounts.values():
                await each.unmount()

    outcome = run(0, Size(nodes=3, has_lanes=has_lanes), main, prepare)
    if outcome.problem:
        pytest.fail("\n".join([*outcome.history[-20:], outcome.problem]), pytrace=False)
    return outcome.stores


@slow
@pytest.mark.parametrize(
    ("load", "mount", "has_lanes"),
    [
        pytest.param(*case, marks=() if case in IN_GATE else pytest.mark.soak)
        for case in product(LOADS, ("same", "other"), (False, True))
    ],
)
def test_disks_share_slow_drives(load, mount, has_lanes):
    size_bytes, depth, _ = LOADS[load]
    write_s = SLOW_DRIVE.time_s(size_bytes)
    # On plain files, a commit's write and its flush each wait for the neighbour's queue.
    plain_s = 2 * min(depth, DEPTH) * write_s

    async def story(pair):
        set_drives(pair.world, SLOW_DRIVE)
        # Half of the drive, which gets small writes twice.
        await pair.check_sharing(plain_s, size_bytes / write_s / 4)

    tell(story, load, mount, has_lanes)


@in_soak
def test_commits_stay_in_the_lanes_and_a_stream_pauses_for_them(monkeypatch):
    paused_in, begin_pause = set(), Scheduler._begin_pause

    def note_pause(scheduler, began):
        if scheduler._is_paused_for_lane:
            paused_in.add(HOST.get().name)
        begin_pause(scheduler, began)

    async def story(pair):
        set_drives(pair.world, SLOW_DRIVE)
        async with trio.open_nursery() as nursery:
            pair.neighbour.work(nursery, BUSY_S)
            waits.extend(await pair.commits(BUSY_S))

    monkeypatch.setattr(Scheduler, "_begin_pause", note_pause)
    waits = []
    counted = tell(story, "stream", has_lanes=True)
    assert counted["mount lane commits"] > len(waits) / 2
    assert paused_in == {"same", "n1", "n3"}, "the second node has no commit lane"


@slow
@pytest.mark.parametrize("load", ["deep", pytest.param("stream", marks=pytest.mark.soak)])
def test_disks_share_a_slow_link(load):
    async def story(pair):
        for node in pair.world.nodes:
            pair.world.network.bytes_per_s["same", node.name] = LINK_BYTES_PER_S
        # Two of the largest writes keep the link busy, and a commit cannot overtake them.
        await pair.check_sharing(2.5 * MIB / LINK_BYTES_PER_S, LINK_BYTES_PER_S / 2)

    tell(story, load)


@slow
def test_a_sleepy_disk_is_protected_on_a_slow_link():
    async def story(pair):
        for node in pair.world.nodes:
            pair.world.network.bytes_per_s["same", node.name] = LINK_BYTES_PER_S
        pair.pause_s = 0.5
        await pair.check_sharing(2.5 * MIB / LINK_BYTES_PER_S, LINK_BYTES_PER_S / 2)

    tell(story, "stream")


@slow
@pytest.mark.parametrize("fault", [pytest.param("stop_node", marks=pytest.mark.soak), "kill_node"])
def test_a_busy_node_restarts_within_seconds(fault):
    async def restart(node, took):
        await trio.sleep(BUSY_S / 2)
        began = trio.current_time()
        with down(node):
            await (node.stop() if fault == "stop_node" else node.kill(power=False))
            took.append(trio.current_time() - began)
            # A simulated start holds up its whole host, also the news that connections broke.
            await trio.sleep(RESTART_S)
        while not node.is_up:
            await trio.sleep(0.01)
        began = trio.current_time()
        while not node.host.listeners:
            await trio.sleep(0.1)
        took.append(trio.current_time() - began)

    async def story(pair):
        set_drives(pair.world, SLOW_DRIVE)
        took = []
        async with trio.open_nursery() as nursery:
            pair.neighbour.work(nursery, 2 * BUSY_S)
            nursery.start_soon(restart, pair.world.nodes[-1], took)
            longest_s = max(await pair.commits(2 * BUSY_S))
        stop_s, start_s = took
        print(f"{stop_s=:.1f} {start_s=:.1f} {longest_s=:.3f}")
        assert stop_s <= STOP_S
        assert start_s <= START_S
        assert longest_s <= PROMISES[fault].io.seconds
        await pair.world.wait_whole()

    tell(story, "random")


@in_soak
def test_planted_bug_without_the_write_throttle_is_found(monkeypatch):
    monkeypatch.setattr(Journal, "write_delay_s", lambda *_: 0.0)
    with pytest.raises(pytest.fail.Exception, match="the quiet disk waited too long"):
        test_disks_share_slow_drives("random", "same", has_lanes=False)


@in_soak
def test_planted_bug_without_turns_is_found(monkeypatch):
    monkeypatch.setattr(Lane, "admit", lambda *_: True)
    with pytest.raises(pytest.fail.Exception, match="the quiet disk waited too long"):
        test_disks_share_a_slow_link("deep")
