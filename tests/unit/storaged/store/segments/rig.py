"""A segment store whose I/O runs in a seeded order, and an audit of who owns its blocks."""

import random
from collections import Counter

from fakes.faulty_disk import FaultyDisk
from sheepfs.core.errors import SheepError
from sheepfs.core.geometry import BLOCK_SIZE, data_object, make_layer
from sheepfs.core.runs import set_bits
from storaged.store.disk import DiskHealth
from storaged.store.rows import LOST_SLOT, NOTHING, Delete, Write
from storaged.store.segments import keys, store
from storaged.store.segments.draft import RETIRED_BLOCK
from storaged.store.segments.record import BLOCK_BITS, FIRST_PAGE, PAGES, Record
from storaged.store.segments.sizes import Sizes
from storaged.store.segments.tree import CHILD, decode_node

SMALL = Sizes(
    log=64, segment=64, most_segments=256, pool=64, reserve=32,
    large=6, append=8, unplaced=16, cache=4, delta=0,
)  # fmt: skip
MEDIUM = Sizes(log=4096, segment=4096, most_segments=64, pool=2048, reserve=64)
PACK = 129 << 56 | 7


def oid(serial, index=0):
    return data_object(make_layer(serial, 1, 3), index)


def block(number):
    return number.to_bytes(8, "little") * (BLOCK_SIZE // 8)


class Rig:
    """Also the store's workers: a piece of work and its completion are separate steps."""

    def __init__(self, sizes=SMALL, disk=None, seed=0):
        self.disk, self.sizes, self.rng = disk or FaultyDisk(), sizes, random.Random(seed)
        self.version = 0
        store.create(self.disk, sizes)
        self.open()

    def open(self, **options):
        self.steps, self.health = [], DiskHealth()
        nonce = self.rng.getrandbits(64)
        self.store = store.SegmentStore(
            self.disk, self.health, self, self.sizes, nonce=nonce, clock=lambda: self.version,
            **options,
        )  # fmt: skip
        self.state = self.store._state

    def restart(self):
        self.disk.power_cut(self.rng)
        self.open()

    def start_write(self, work, done):
        def run():
            failure = None
            try:
                work()
            except SheepError as error:
                failure = error
            self.steps.append(lambda: done(failure))

        self.steps.append(run)

    start_read = start_write

    def step(self):
        assert self.steps, "the store waits for nothing"
        # Mostly the latest, so that some work lags far behind.
        self.steps.pop(-1 if self.rng.random() < 0.9 else 0)()

    def rest(self):
        while self.steps:
            self.step()

    def call(self, operation, *arguments, **options):
        replies = []
        getattr(self.store, operation)(*arguments, replies.append, **options)
        while not replies:
            self.step()
        return checked(*replies)

    def apply(self, *rows, **options):
        for result in self.call("apply", rows, **options):
            checked(result)

    def stat(self, name):
        return checked(*self.call("stat", [name]))

    def write(self, name, first, data, parent=0):
        self.version += 1
        prev = 0 if parent == NOTHING else self.stat(parent or name).version
        self.apply(Write(name, first * BLOCK_SIZE, data, prev, self.version, parent))

    def delete(self, name):
        self.apply(Delete(name, self.version))

    def read(self, name, first, count=1, **options):
        wanted = name, first * BLOCK_SIZE, count * BLOCK_SIZE
        return checked(*self.call("read", [wanted], **options))

    def used(self):
        """Return the blocks of data after all is settled, and audited."""
        self.call("settle")
        self.rest()
        audit(self.state)
        return self.store.usage().data // BLOCK_SIZE


def checked(result):
    if isinstance(result, SheepError):
        raise result
    return result


def walk(files, root):
    """Return the pages of a tree, and its items."""
    pages, items = [], [(b"", CHILD.pack(*root[:2]))] if root.address else []
    for _ in range(root.height + 1):
        inner = len(pages)
        level = [CHILD.unpack(child) for _, child in items]
        pages += [address for address, _ in level]
        nodes = [decode_node(files.load(*each)) for each in level]
        items = [item for node in nodes for item in zip(*node, strict=True)]
    assert inner == root.inner
    assert items == sorted(dict(items).items())
    return pages, items


class _Uncached:
    def __init__(self, files):
        self.get = lambda reference: files.load(*reference)


def audit(state):
    """Check a checkpoint: each used address has one owner, and no other address is named."""
    assert not state.index.changes
    owned, items = walk(state.files, state.index.root)
    named, private, listed, names = Counter(), [], set(), []
    for key, value in items:
        if key[0] == keys.RETIRED:
            owned += [address for _, address in RETIRED_BLOCK.iter_unpack(value)]
        elif key[0] == keys.RECORD:
            names.append(keys.name_in(key))
            record = Record(names[-1], value)
            slots = record.table(_Uncached(state.files)) + [record.slot(None, p) for p in PAGES]
            named.update([slot[0] for slot in slots if slot[0]])
            private += [slots[position][0] for position in set_bits(record.private)]
            owned += [slots[position][0] for position in set_bits(record.shared)]
            counted = (record.private | record.shared | record.inherited) & BLOCK_BITS
            filled = [n for n, slot in enumerate(slots[:FIRST_PAGE]) if slot[1]]
            assert [*set_bits(counted)] == filled or LOST_SLOT in slots, "blocks are miscounted"
        else:
            listed.add(key)
    used = set()
    for space in (state.data, state.tables):
        for index in range(len(space.bitmaps)):
            start = (space._first + index) * state.files.span
            used.update(range(start + space._head, start + state.files.span))
            used.difference_update(*space.free_runs(index))
        runs = [run for index in space._out for run in space._runs(index, space._claimed(index))]
        out = set().union(*runs) - used
        assert sorted(space.pool + space.gap_pool + space.spare) == sorted(out), "a pool leaks"
    assert sorted(owned + private) == sorted(used), "a block has two owners, or none"
    assert used >= named.keys(), "a free block is named"
    assert all(named[address] == 1 for address in private), "a private block is shared"
    assert listed.difference(*map(keys.obsolete_keys, names)) == set(map(keys.family_key, names))
    assert state.objects == sum(name < keys.SHELF for name in names)
