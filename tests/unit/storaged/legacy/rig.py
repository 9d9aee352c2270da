"""Making old directories, converting them, and reading the result."""

import copy
import itertools
import subprocess
import threading
from pathlib import Path
from unittest.mock import patch

from fakes.faulty_disk import FaultyDisk
from sheepfs.core.errors import CorruptError, ObjectNotFoundError
from sheepfs.core.geometry import BLOCK_SIZE, layer_of
from storaged.legacy.conversion import convert
from storaged.legacy.inventory import quarantine_name
from storaged.store import superblock
from storaged.store.segments.keys import HIDDEN_NAMES
from storaged.store.segments.sizes import Sizes
from storaged.store.segments.store import ReadOnlyStore
from unit.storaged.store.helpers import DyingDisk, commit, flush, open_store, put
from unit.storaged.store.segments.rig import block, oid

SIZES = Sizes(log=64, segment=256, most_segments=64, pool=64, reserve=16, large=4)
NAMES = [oid(serial) for serial in range(1, 7)]


def converting(disk, sizes=SIZES, reserve_bytes=0):
    """Yield the steps of a conversion to a small store."""
    with patch.object(Sizes, "of_drive", lambda _: sizes):
        yield from convert(disk, reserve_bytes)


class Converted:
    """Converts a directory, checks that nothing old is left, and reads its store."""

    def __init__(self, disk, sizes=SIZES):
        if isinstance(disk, FaultyDisk):
            disk.kill()
        list(converting(disk, sizes))
        self.superblock, self.store = superblock.read(disk), ReadOnlyStore(disk, sizes)
        assert not self.superblock.is_converting
        assert not self.call("list", HIDDEN_NAMES, 1)
        assert not [n for n in disk.listdir("") if n.startswith(("intent", "index", "dirty"))]

    def call(self, operation, *arguments):
        getattr(self.store, operation)(*arguments, (replies := []).append)
        if isinstance(replies[0], Exception):
            raise replies[0]
        return replies[0]

    def stat(self, name):
        return self.call("table", name).stat

    def used(self):
        return self.store.usage().data // BLOCK_SIZE

    def everything(self):
        stats = self.call("list", range(HIDDEN_NAMES.start), 9999)
        return {each.name: self.content(each.name) for each in stats}

    def content(self, name):
        """Return block -> data, or the class of its error, without holes; None if it is absent."""
        try:
            numbers = [n for n, entry in enumerate(self.call("table", name).checksums) if entry]
        except ObjectNotFoundError:
            return None
        found = self.call("read", [(name, n * BLOCK_SIZE, BLOCK_SIZE) for n in numbers])
        pairs = zip(numbers, found, strict=True)
        return {n: type(each) if isinstance(each, CorruptError) else each for n, each in pairs}


class Dying(DyingDisk):
    """A cut keeps any part of the unsynced writes, so it also stands for the cuts among them."""

    pwrite = FaultyDisk.pwrite


def history(rng, *, crashes):
    """Return a disk with a random family, and what each name holds."""
    disk, model, fresh = Dying(), {}, map(block, itertools.count(1))
    store = open_store(disk)
    for name in NAMES:
        base = rng.choice(list(model)) if model else None
        blocks = {n: next(fresh) for n in rng.sample((0, 1, 2, 600, 1023), 2 if base else 4)}
        make(store, name, blocks, base)
        flush(store)
        model[name] = model.get(base, {}) | blocks
    deleted, stray = rng.sample(NAMES[:3], 2)
    store.delete(deleted)
    store.quarantine(stray)
    model[quarantine_name(store.put_aside()[0].name)] = model.pop(stray)
    del model[deleted]
    store.close()
    if crashes:
        (store := open_store(disk)).grow_log()
        for name in min(model), NAMES[-1]:
            model[name] = model[name] | {1: next(fresh)}
            put(store, name, BLOCK_SIZE, model[name][1])
            commit(store, layer_of(name))
        disk.power_cut(rng)
    return disk, model


def unpack(archive, directory):
    """Unpack a stored archive, given by its path below tests/unit/storaged."""
    directory.mkdir(exist_ok=True)
    subprocess.run(["tar", "-xf", Path(__file__).parents[1] / archive, "-C", directory], check=True)
    return directory


def make(store, name, blocks, base=None):
    put(store, name, create=True, base=base)
    for n, data in blocks.items():
        put(store, name, n * BLOCK_SIZE, data)


def twin(disk):
    disk.calls.clear()
    return copy.deepcopy(
        disk, {id(disk._lock): threading.RLock(), id(disk._next_fd): disk._next_fd}
    )
