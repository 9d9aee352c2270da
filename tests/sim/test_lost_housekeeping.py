"""An outage takes what a holder has changed on its own account: no flush fails, no data is lost."""

from contextlib import asynccontextmanager
from functools import partial
from unittest.mock import patch

import pytest
import trio

from e2e.soak import gate_cases, slow
from sheepfs.cluster import rewriting
from sheepfs.core.errors import TerminalError
from sheepfs.core.geometry import copies_of, is_map_object
from sheepfs.core.wire import Op
from sheepfs.replication.replicator import Replicator
from sheepfs.replication.unflushed import Unflushed
from sheepfs.volume.unmoved import Unmoved
from sim.open_files import BLOCK, DISK, close, commit, on_two_hosts
from sim.power_cuts import cut_power
from sim.stories import MIB

pytestmark = slow

LOCK_ENDS_S = 12.0
"""Before any idle mount resyncs the disk."""
OFFSETS = [0, MIB, 4 * MIB, 8 * MIB]


@asynccontextmanager
async def outage_after(world, is_last):
    """Cut all power as soon as the members have accepted a change for which `is_last` holds."""
    is_due, tell = trio.Event(), Replicator._tell

    def watched(replicator, writes, code):
        if not code and is_last(writes[0]):
            is_due.set()
        tell(replicator, writes, code)

    async def cut():
        await is_due.wait()
        await cut_power(world)

    with patch.object(Replicator, "_tell", watched), trio.fail_after(100):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(cut)
            yield


async def filled_clone(mount, tool):
    origin = await mount.open(DISK)
    for offset in OFFSETS:
        await commit(origin, b"a", offset)
    await tool.clone(origin.vdi, "clone.raw")
    await close(origin)
    file = await mount.open("clone.raw")
    await commit(file, b"b", 12 * MIB)
    return file


async def rewrite(mount, file, how):
    if how == "flatten":
        await mount.cluster.flatten(file.vdi)
    else:
        await mount.cluster.change_copies(file.vdi, 2)


async def assert_rewritten(mount, other, file, how):
    """The VM goes on, and another host finds all data in the disk's own layer."""
    await commit(file, b"c", 16 * MIB)
    await close(file)
    await cut_power(mount.world)
    again = await other.open("clone.raw")
    await again.lock()
    assert b"".join([await again.read(offset, 1) for offset in OFFSETS]) == b"aaaa"
    volume = other.cluster.volumes.get(file.vdi)
    layers = set((await volume.entries(0, 4)).values())
    assert layers <= set(await other.cluster.catalog.layers.of_vdi(file.vdi))
    assert set(map(copies_of, layers)) == {3 if how == "flatten" else 2}


def is_data(write, offset, span):
    return not is_map_object(write.state.oid) and (write.offset, write.span) == (offset, span)


def is_page(write, copies):
    return is_map_object(write.state.oid) and copies_of(write.state.layer) == copies


LAST_CHANGES = {
    "flatten-copy": partial(is_data, offset=0, span=0),
    "flatten-map": partial(is_page, copies=3),
    "move-empty copy": partial(is_data, offset=0, span=0),
    "move-half a copy": partial(is_data, offset=0, span=BLOCK),
    "move-copy": partial(is_data, offset=MIB, span=BLOCK),
    "move-map": partial(is_page, copies=3),
    "move-moved map": partial(is_page, copies=2),
}


@gate_cases("flatten-map", "move-half a copy")
@pytest.mark.parametrize("case", LAST_CHANGES)
def test_a_rewrite_repeats_what_an_outage_took_and_fails_no_flush(case, monkeypatch):
    how = case.split("-")[0]
    # Otherwise a page's write and its flush are answered together.
    monkeypatch.setattr(Unflushed, "flush_directly", lambda *_: False)

    @on_two_hosts
    async def story(mount, other, tool):
        file = await filled_clone(mount, tool)
        async with outage_after(mount.world, LAST_CHANGES[case]):
            await rewrite(mount, file, how)
        await assert_rewritten(mount, other, file, how)


@gate_cases("move")
@pytest.mark.parametrize("how", ["flatten", "move"])
def test_a_rewrite_ends_although_one_snapshot_follows_another(how):
    @on_two_hosts
    async def story(mount, other, tool):
        async def take_snapshots():
            for number in range(20):
                await mount.cluster.snapshot(file.vdi, f"s{number}")
                if has_ended.is_set():
                    return
            pytest.fail("the rewrite makes its copies again and again")

        file, has_ended = await filled_clone(mount, tool), trio.Event()
        for block in range(4, 1024, 20):  # Copying so many pieces takes longer than a snapshot.
            await file.write(12 * MIB + block * BLOCK, b"b" * BLOCK)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(take_snapshots)
            await rewrite(mount, file, how)
            has_ended.set()
        await assert_rewritten(mount, other, file, how)


@gate_cases("copy")
@pytest.mark.parametrize("step", ["empty copy", "half a copy", "copy"])
def test_an_outage_during_a_guests_copy_between_pools_fails_nothing(step, monkeypatch):
    async def interrupted(*_):
        raise TerminalError("interrupted")

    monkeypatch.setattr(rewriting, "rewrite", interrupted)
    monkeypatch.setattr(Unmoved, "_should_stay", lambda *_: False)  # As if the old pool were full.

    @on_two_hosts
    async def story(mount, other, tool):
        file = await filled_clone(mount, tool)
        with pytest.raises(TerminalError, match="interrupted"):
            await rewrite(mount, file, "move")
        async with outage_after(mount.world, LAST_CHANGES[f"move-{step}"]):
            await commit(file, b"z", BLOCK)
        await close(file)
        again = await other.open("clone.raw")
        assert b"".join([await again.read(offset, 1) for offset in (0, BLOCK, MIB)]) == b"aza"


@gate_cases("open")
@pytest.mark.parametrize("layer", ["open", "frozen"])
def test_what_a_dead_host_left_beyond_the_end_is_cut_off_again_after_an_outage(layer):
    end = 64 * MIB + BLOCK

    @on_two_hosts
    async def story(dead, heir, tool):
        file = await dead.open(DISK)
        await commit(file, b"a", end - BLOCK)
        held = dead.cluster.volumes.get(file.vdi).attached
        # As if the host died when the data was durable, before it could save the new size.
        await commit(file, b"b", end)
        if layer == "frozen":
            await tool.snapshot(file.vdi, "hourly")
        held.live.resize(end)
        await file.fsync()
        dead.reboot()
        async with outage_after(heir.world, lambda write: write.op == Op.PUNCH):
            await trio.sleep(LOCK_ENDS_S)
            file = await heir.open(DISK)
            await file.lock()
        await commit(file, b"c", end + BLOCK)
        assert await file.read(end - 1, 2) == b"a\0"
