"""Conversion among writes and deletions, with a power cut before each sync and change of a name.

A cut keeps any part of the writes since the last sync, so it also stands for the cuts among them.
"""

import itertools
import os
import random

import pytest
from segments.rig import block, oid
from store.helpers import DyingDisk, Killed, commit, flush, open_store, put

from conversion.rig import Converting, make, twin
from e2e.soak import gate_cases, slow
from fakes.faulty_disk import FaultyDisk
from sheepfs.core.errors import CorruptError
from sheepfs.core.geometry import BLOCK_SIZE, layer_of
from storaged.conversion.inventory import END, SUSPECT, quarantine_name
from storaged.segments.rows import NOTHING

pytestmark = slow


NUMBERS = 0, 1, 2, 600, 1023
NAMES = [oid(serial) for serial in range(1, 7)]


class Dying(DyingDisk):
    pwrite = FaultyDisk.pwrite


def history(rng):
    """Return a disk with a family, what each name holds, and the bases of inherited data.

    No two writes have the same data, but the release has copied what two deleted objects had.
    """
    disk, model, fresh = Dying(), {}, map(block, itertools.count(1))
    store = open_store(disk)
    for name in NAMES:
        base = rng.choice(list(model)) if model else None
        blocks = {n: next(fresh) for n in rng.sample(NUMBERS, 2 if base else 4)}
        make(store, name, blocks, base)
        flush(store)
        model[name] = model.get(base, {}) | blocks
    deleted, stray = rng.sample(NAMES[:3], 2)
    store.delete(deleted)
    store.quarantine(stray)
    model[quarantine_name(store.put_aside()[0].name)] = model[stray]
    model[deleted] = model[stray] = None
    bases = {
        (name, model[name][n]): place.base
        for name in filter(model.get, NAMES)
        for n, place in store.rebasing.places(name).items()
    }
    store.close()
    if rng.random() < 0.5:
        store, last = open_store(disk), NAMES[-1]
        store.grow_log()
        put(store, last, BLOCK_SIZE, data := next(fresh))
        assert commit(store, layer_of(last))
        disk.power_cut(rng)
        model[SUSPECT + last] = model[last] | {1: data}
        model[last] = dict.fromkeys(model[SUSPECT + last], CorruptError)
    return disk, model, bases


async def use(rig, rng, states):
    """Go on until all is converted. The last two `states` are those that a cut may leave."""
    for data in map(block, itertools.count(100)):
        model, name, action = states[-1], rng.choice(NAMES), rng.random()
        if action < 0.25:
            states.append(model | {name: None, SUSPECT + name: None})
            await rig.converter.delete(name, rig.version)
        elif action < 0.7:
            await rig.converter.convert(name)
            n = rng.choice(NUMBERS)
            states.append(model | {name: (model[name] or {}) | {n: data}})
            rig.write(name, n, data, 0 if model[name] else NOTHING)
            rig.call("flush")
        elif not await rig.converter.step():
            return
        states.append(states[-1])


@gate_cases("0", "1")
@pytest.mark.parametrize("seed", range(40 if os.environ.get("SHEEPFS_SOAK") else 3))
async def test_no_power_cut_loses_revives_or_copies_a_block(seed):
    disk, model, bases = history(random.Random(seed))
    rig = Converting(disk, seed=seed)
    for cut in itertools.count():
        rig.disk, states = twin(disk), [model]
        rig.rng.seed(seed)
        rig.open()
        rig.disk.calls_left = cut
        try:
            await use(rig, random.Random(seed), states)
        except Killed:
            rig.disk.calls_left = 1 << 40
        else:
            break
        rig.rng.seed(cut)
        rig.restart()
        await rig.finish()
        found = {each.name: rig.content(each.name) for each in rig.call("list", range(END), 99)}
        for name in found.keys() | model.keys():
            assert found.get(name) in [state.get(name) for state in states[-2:]], cut
        blocks = {
            (bases.get((name % SUSPECT, data)) or name, data)
            for name, each in found.items()
            for data in set(each.values()) - {CorruptError}
        }
        assert rig.used() == len(blocks), cut
        assert not rig.disk.paths("objects") + rig.disk.paths("quarantine")
    assert cut > 20


async def test_a_file_that_a_killed_run_unlinked_does_not_come_back(monkeypatch):
    store = open_store(disk := Dying())
    make(store, oid(1), {0: block(1)})
    store.close()
    rig = Converting(disk)

    def unlink(path):
        FaultyDisk.unlink(disk, path)
        raise Killed

    monkeypatch.setattr(disk, "unlink", unlink)
    with pytest.raises(Killed):
        await rig.converter.convert(oid(1))
    disk.kill()
    rig.open()
    assert not disk.names_after_power_cut("objects/3/0000")
