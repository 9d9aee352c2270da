"""Random operations on a segment store, compared with a model of its content."""

import random
from collections import Counter
from contextlib import suppress
from functools import partial
from typing import NamedTuple

from fakes.faulty_disk import FaultyDisk
from sheepfs.core.errors import ObjectNotFoundError
from sheepfs.core.geometry import BLOCK_SIZE, place_of
from storaged.store.rows import (
    NOTHING,
    SHELF,
    Block,
    Delete,
    Move,
    Patch,
    Repair,
    Write,
    quarantined,
)
from storaged.store.segments.store import QUARANTINE
from unit.storaged.store.segments.rig import SMALL, Rig, audit, block, checked, oid

FIRST, COUNT = 164, 12
"""The blocks in use: their slots lie in two pages."""
START, SIZE = FIRST * BLOCK_SIZE, COUNT * BLOCK_SIZE
OIDS = [oid(serial, index) for serial in (1, 2, 3, 4) for index in (0, 1)]
FILES = ("log", "segments", "tables", "manifest", "manifest.second")
STEPS = [(call, file) for call in ("pwrite", "fdatasync") for file in FILES]


class Crash(BaseException):
    pass


class CrashingDisk(FaultyDisk):
    """Raises Crash instead of the `countdown`-th step of the kind `fatal`."""

    def __init__(self):
        super().__init__()
        self.kinds, self.fatal, self.countdown = {}, None, 0
        for call in ("pwrite", "fdatasync", "punch"):
            setattr(self, call, partial(self._step, call, getattr(self, call)))

    def open(self, path, **options):
        fd = super().open(path, **options)
        self.kinds[fd] = path.partition("/")[0]
        return fd

    def _step(self, call, real, fd, *arguments):
        if (call, self.kinds[fd]) == self.fatal:
            self.countdown -= 1
            if not self.countdown:
                raise Crash
        return real(fd, *arguments)


class Copy(NamedTuple):
    version: int = 0
    lineage: int = 0
    data: bytes = bytes(SIZE)

    def block(self, number):
        return self.data[(number - FIRST) * BLOCK_SIZE :][:BLOCK_SIZE]

    def written(self, offset, new):
        at = offset - START
        return self._replace(data=self.data[:at] + new + self.data[at + len(new) :])


class Story:
    def __init__(self, seed):
        self.rng = random.Random(seed)
        sizes = SMALL._replace(log=self.rng.choice([48, 64]), pool=self.rng.choice([48, 192]))
        self.rig = Rig(sizes, CrashingDisk(), seed)
        self.pace = self.rng.choice([2, 4, 10])
        self.history = [{}]
        """All objects after each row."""
        self.answered = self.flushed = self.version = 0
        self.cuts = Counter()
        if seed % 2:
            self.rig.start_read = partial(self.read_slowly, 6)

    def read_slowly(self, turns, work, done):
        if turns:
            self.rig.steps.insert(0, partial(self.read_slowly, turns - 1, work, done))
        else:
            self.rig.start_write(work, done)

    def run(self):
        for _ in range(5):
            self.arm(8)
            try:
                for _ in range(40):
                    self.act()
            except Crash:
                self.cuts["running", *self.rig.disk.fatal] += 1
            self.recover()
            self.compare()
        used = self.rig.used()
        tables = [self.rig.call("table", name) for name in self.history[-1]]
        assert used == len({each for table in tables for each in table.addresses} - {0})
        assert used == sum(table.stat.blocks for table in tables)
        return self.cuts

    def arm(self, most):
        disk = self.rig.disk
        disk.fatal, disk.countdown = self.rng.choice(STEPS), self.rng.randint(1, most)
        disk.is_cold = self.rng.random() < 0.5

    def recover(self):
        disk = self.rig.disk
        while True:
            if self.rng.random() < 0.1:
                disk.fail_write_back()
            disk.kill() if self.rng.random() < 0.2 else disk.power_cut(self.rng)
            self.arm(4)
            with suppress(Crash):
                self.rig.open()
                disk.fatal = None
                return
            self.cuts["starting", *disk.fatal] += 1

    def compare(self):
        audit(self.rig.state)
        found = {
            each.name: Copy(each.version, each.lineage, self.rig.read(each.name, FIRST, COUNT))
            for each in self.rig.call("list", range(QUARANTINE.stop), 100)
        }
        is_known = self.is_known(found)
        assert is_known, "no state since the last flush"
        self.history, self.answered, self.flushed = [found], 0, 0

    def is_known(self, found):
        return found in self.history[self.flushed :]

    def act(self):
        rig, rng = self.rig, self.rng
        match rng.choices(["apply", "flush", "read", "tick", "settle"], [10, 3, 6, 3, 1])[0]:
            case "apply":
                self.submit([self.row() for _ in range(rng.randint(1, 4))])
            case "flush":
                rig.store.flush(partial(self.durable, len(self.history) - 1))
            case "read":
                names = rng.sample(OIDS, 3)
                ranges = [(name, START, SIZE) for name in names]
                rig.store.read(ranges, partial(self.was_read, names, self.answered))
            case "tick":
                rig.store.tick()
            case "settle":
                rig.store.settle(partial(self.durable, len(self.history) - 1))
        for _ in range(rng.randrange(self.pace)):
            if rig.steps:
                rig.step()
        while len(self.history) - self.answered > 10:
            rig.step()

    def submit(self, rows):
        self.rig.store.apply(rows, self.applied)

    def applied(self, results):
        assert not any(checked(results))
        self.answered += len(results)

    def durable(self, count, error):
        checked(error)
        self.flushed = max(self.flushed, count)

    def was_read(self, names, since, results):
        found = [None if isinstance(r, ObjectNotFoundError) else checked(r) for r in results]
        states = ([each.get(n) and each[n].data for n in names] for each in self.history[since:])
        is_known = found in states
        assert is_known, "a read of no state since it began"

    def row(self):
        rng, objects = self.rng, dict(self.history[-1])
        self.history.append(objects)
        self.version += 1
        name = rng.choice([*OIDS, *objects])
        relatives = [each for each in objects if each != name and place_of(each) == place_of(name)]
        other = name % SHELF if name >= SHELF else quarantined(name, 1)
        old, luck = objects.get(name), rng.random()
        if luck < 0.1:
            return self.patch(objects, name, relatives)
        if not old or luck < 0.17:
            return self.write(objects, name, rng.choice([NOTHING, *relatives]))
        if luck < 0.27:
            return Delete(name, objects.pop(name).version)
        if luck < 0.32 and other not in objects:
            objects[other] = objects.pop(name)
            return Move(name, old.version, other)
        if luck < 0.37:
            number = FIRST + rng.randrange(COUNT)
            return Repair(name, old.version, {number: old.block(number)})
        return self.write(objects, name, 0)

    def write(self, objects, name, parent):
        rng, old = self.rng, objects.get(parent or name, Copy())
        count = rng.choice([1, 1, 1, 2, 4, 8, COUNT])
        offset = START + rng.randint(0, COUNT - count) * BLOCK_SIZE
        data = b"".join(block(rng.getrandbits(60)) for _ in range(count))
        if rng.random() < 0.2:
            offset, data = offset + 100, data[700:]
        if is_discard := rng.random() < 0.15:
            data = bytes(len(data))
        lineage = 0 if parent else old.lineage
        objects[name] = Copy(self.version, lineage, old.written(offset, data).data)
        return Write(
            name, offset, len(data) if is_discard else data, old.version, self.version, parent
        )

    def patch(self, objects, name, relatives):
        rng, blocks = self.rng, {}
        old = new = objects.get(name, Copy())
        for number in rng.sample(range(FIRST, FIRST + COUNT), rng.randint(0, 9)):
            if holder := rng.choice([0, 0, name, *relatives]):
                data, blocks[number] = objects.get(holder, old).block(number), Block(holder=holder)
            else:
                data = block(rng.choice([0, rng.getrandbits(60)]))
                blocks[number] = Block(data)
            new = new.written(number * BLOCK_SIZE, data)
        objects[name] = new = Copy(self.version, rng.getrandbits(32), new.data)
        return Patch(name, *old[:2], *new[:2], blocks, like=tuple(relatives))
