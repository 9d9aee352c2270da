"""The old log's replay, which is interrupted or meets a later start; and what else is left over."""

import errno
import itertools
import os
import random
from contextlib import suppress

import pytest
from store.helpers import DyingDisk, Killed, commit, flush, open_store, put
from store.packs import BASE, DATA, HEIR, NEW, OTHER, PATH, family, noise
from store.test_errno_sweep import ERRNOS, OneFault

from conversion.rig import Converting, twin
from conversion.serving import serving
from e2e.soak import SOAK, slow
from fakes.faulty_disk import FaultyDisk
from sheepfs.core.errors import CorruptError, SheepError
from sheepfs.core.geometry import BLOCK_SIZE, layer_of
from storaged.conversion.inventory import SUSPECT
from storaged.conversion.old_directory import OldDirectory
from storaged.old_format import intent_format
from storaged.store import superblock
from storaged.store.disk import read_file, replace_file
from storaged.store.format import block_sum


def logged(disk, *writes):
    """Return a store with a family, whose log has these (name, block, data)."""
    family(disk).close()
    store = open_store(disk)
    store.grow_log()
    for name, number, data in writes:
        put(store, name, number * BLOCK_SIZE, data)
        assert commit(store, layer_of(name))
    return store


@slow
@pytest.mark.parametrize("seed", range(100 if os.environ.get("SHEEPFS_SOAK") else 4))
async def test_power_cuts_in_the_replay_lose_no_flush(seed):
    writes = (BASE, 1, noise(7)), (HEIR, 2, noise(8)), (HEIR, 900, noise(9))
    store, rng = logged(crashed := DyingDisk(), *writes), random.Random(seed)
    model = {BASE: DATA | {1: noise(7)}, HEIR: DATA | {1: NEW, 2: noise(8), 900: noise(9)}}
    crashed.power_cut(rng)
    block = superblock.read(crashed)
    for cut in itertools.count():
        disk = twin(crashed)
        disk.calls_left = cut
        try:
            OldDirectory(disk, block.cluster, block.log)
            break
        except Killed:
            disk.calls_left = 1 << 40
        disk.power_cut(rng)
        rig = Converting(disk, seed=cut)
        await rig.converter.convert(HEIR)
        rig.restart()
        await rig.finish()
        for name, blocks in model.items():
            assert rig.content(SUSPECT + name) == blocks, cut
            assert rig.stat(name).version == store.get(name).version
            assert set(rig.content(name).values()) == {CorruptError}
    assert cut > 10


async def test_a_later_start_needs_no_room_for_a_punched_base():
    logged(disk := FaultyDisk(), (BASE, 1, noise(7)))
    disk.kill()
    rig = Converting(disk)
    await rig.converter.convert(HEIR)
    disk.fill(0)
    rig.restart()
    assert min(disk.blocks_of(PATH)) >= 1024


async def test_a_damaged_log_brings_no_former_checksum_back_to_a_punched_base():
    store = logged(disk := FaultyDisk(), (BASE, 1, noise(7)))
    log = read_file(disk, intent_format.NAME)
    put(store, BASE, BLOCK_SIZE, noise(8))
    flush(store)
    disk.kill()
    labels = intent_format.LABELS * BLOCK_SIZE
    replace_file(disk, intent_format.NAME, bytes(labels) + log[labels:])
    rig = Converting(disk)
    await rig.converter.convert(HEIR)
    rig.restart()
    await rig.finish()
    assert rig.call("table", BASE).checksums[1] == block_sum(noise(8))


async def test_nothing_is_left_of_deleted_objects_and_of_the_log():
    store = logged(disk := FaultyDisk(), (BASE, 1, noise(7)))
    put(store, OTHER, 0, NEW, create=True)
    store.directory.removed.on_removal = lambda: None
    store.delete(OTHER)
    disk.open(intent_format.UNLABELLED, create=True)
    disk.kill()
    await Converting(disk).finish()
    assert not [path for path in disk.paths() if path.startswith(("tmp/removed", "intent"))]


@pytest.mark.parametrize("is_reliable", [True, False])
async def test_a_start_syncs_what_a_killed_daemon_left_in_memory(is_reliable):
    disk = FaultyDisk()
    disk.has_reliable_syncfs = is_reliable
    put(store := open_store(disk), BASE, 0, NEW * 16, create=True)
    store.begin_flush()
    disk.kill()
    (rig := Converting(disk)).restart()
    await rig.finish()
    assert rig.content(SUSPECT + BASE) == dict.fromkeys(range(16), NEW)


async def test_what_a_failed_flush_left_in_memory_only_is_not_taken_for_stored():
    store = family(disk := FaultyDisk())
    version = put(store, BASE, BLOCK_SIZE, noise(7))
    store.begin_flush()
    disk.fail_write_back()
    disk.kill()
    await (rig := Converting(disk)).finish()
    assert rig.stat(BASE).version < version
    assert rig.content(SUSPECT + BASE) == DATA


@slow
@pytest.mark.parametrize("name", ["ENOSPC", "EMFILE", "EROFS"])
async def test_any_call_of_a_start_or_a_conversion_may_fail(name, monkeypatch):
    monkeypatch.setattr("conversion.serving.Work.failed", lambda *_: None)
    monkeypatch.setattr("storaged.engine.converting.ledger._READERS", 1)
    logged(crashed := FaultyDisk(), (HEIR, 2, noise(8)))
    crashed.power_cut(random.Random(0))
    for nth in itertools.count(0, 1 if SOAK else 5):
        disk = twin(crashed)
        fault = disk.faults = OneFault(getattr(errno, name), ERRNOS[name][1], nth)
        with suppress(SheepError):
            async with serving(disk) as node:
                await node.finish()
        disk.faults = {}
        disk.power_cut(random.Random(nth))
        async with serving(disk) as node:
            await node.finish()
            await node.accept(HEIR)
            assert not node.store.status(), nth
            assert await node.content(BASE) == DATA, nth
            assert await node.content(HEIR) == DATA | {1: NEW, 2: noise(8)}, nth
        if not fault.hit:
            break
    assert nth > 30
