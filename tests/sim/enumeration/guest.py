"""The data of a case, and the oracle for reads: it knows only what was written and flushed."""

from __future__ import annotations

import os
from collections import defaultdict
from collections.abc import Callable
from contextlib import suppress
from random import Random
from typing import NamedTuple

import trio

from fakes.faulty_disk import BLOCK, SECTOR
from sheepfs.core.geometry import OBJECT_SIZE
from sim.enumeration.layout import TARGET
from sim.kernel import File, SimMount

VM, SNAPSHOT, COLD = "vm.raw", "vm@before.raw", "cold.raw"
KINDS = {
    VM: ("plain", "zeros", "hole", "discarded", "inherited", "fresh", "logged", "busy"),
    COLD: ("packed",),
}
"""Each kind of data has an object of its own, so that damage to one does not give away another."""
KINDS[SNAPSHOT] = KINDS[VM]
BLOCKS = 8
"""So many are used of each object."""
ZEROS = bytes(BLOCK)
PATIENCE_S = 30.0


class Place(NamedTuple):
    disk: str
    kind: str
    block: int

    @property
    def offset(self) -> int:
        return KINDS[self.disk].index(self.kind) * OBJECT_SIZE + self.block * BLOCK


LOGGED = (Place(VM, "hole", 3), Place(VM, "inherited", 3), Place(VM, "logged", TARGET))
"""The last commits, in their order."""


class Allowed(NamedTuple):
    """What a read may give besides flushed bytes: an error, no answer, earlier or any bytes.

    `if_accepted`: where earlier bytes are allowed only once the operator has accepted them.
    """

    error: Callable[[Place], bool]
    wait: bool = False
    outdated: Callable[[Place], bool] = lambda place: False
    wrong: Callable[[Place], bool] = lambda place: False
    if_accepted: Callable[[Place], bool] = lambda place: False


class Guest:
    """Writes through a mount, and checks reads.

    Attributes:
        written: all that each block has held, the flushed bytes last.
        torn: what it may hold instead, sector by sector.
        got: what the last check has read; `failed`: where that was an error.
    """

    def __init__(self, mount: SimMount) -> None:
        self.mount = mount
        self.disks: list[str] = []
        self.written: dict[Place, list[bytes]] = defaultdict(lambda: [ZEROS])
        self._unflushed: dict[Place, bytes] = {}
        self.torn: dict[Place, bytes] = {}
        self.got: dict[Place, bytes | OSError] = {}
        self.failed: set[Place] = set()
        self.files: dict[str, File] = {}
        self._rng = Random(0)

    def places(self, disk: str) -> list[Place]:
        return [Place(disk, kind, block) for kind in KINDS[disk] for block in range(BLOCKS)]

    async def hold(self, disk: str) -> File:
        if disk not in self.files:
            self.files[disk] = await self.mount.open(disk)
            await self.files[disk].lock()
        return self.files[disk]

    async def close(self) -> None:
        while self.files:
            with suppress(OSError), trio.move_on_after(5):
                await self.files.popitem()[1].close()

    async def write(self, kind, blocks=range(BLOCKS), zeros=(), disk=VM) -> None:
        data = [ZEROS if block in zeros else self._rng.randbytes(BLOCK) for block in blocks]
        places = [Place(disk, kind, block) for block in blocks]
        self._unflushed.update(zip(places, data, strict=True))
        await (await self.hold(disk)).write(places[0].offset, b"".join(data))

    async def flush(self, disk=VM) -> None:
        await self.files[disk].fsync()
        for place in list(self._unflushed):
            self.written[place].append(self._unflushed.pop(place))

    # -- the data, in the order of its writing ------------------------------------------------

    async def create(self, disk: str, kind: str, copies: int) -> None:
        size = len(KINDS[disk]) * OBJECT_SIZE
        await self.mount.call(lambda cluster: cluster.catalog.vdis.create(disk, size, copies))
        self.disks.append(disk)
        await self.write(kind, disk=disk)
        await self.flush(disk)

    async def write_old(self) -> None:
        await self.mount.call(lambda cluster: cluster.snapshot(self.files[VM].vdi, "before"))
        self.disks.append(SNAPSHOT)
        for place in [place for place in self.written if place.disk == VM]:
            self.written[place._replace(disk=SNAPSHOT)] = self.written[place][-1:]
        for kind in ("plain", "zeros", "discarded", "logged", "busy"):
            await self.write(kind)
        for kind in ("hole", "inherited"):
            await self.write(kind, [0])
        await self.flush()

    async def write_new(self) -> None:
        for kind in ("plain", "fresh", "logged"):
            await self.write(kind)
        await self.write("zeros", zeros=[TARGET])
        await self.write("inherited", [2])
        discarded = Place(VM, "discarded", TARGET)
        self._unflushed[discarded] = ZEROS
        await self.files[VM].punch(discarded.offset, BLOCK)
        await self.flush()
        if COLD in self.disks:
            await self.write("packed", [BLOCKS - 1], disk=COLD)
            await self.flush(COLD)

    async def write_last(self) -> None:
        """Make small commits, which only the nodes' logs have durably, and begin another."""
        for place in LOGGED:
            await self.write(place.kind, [place.block])
            await self.flush()
        await self.write("busy", [BLOCKS - 1])
        # It may be lost or not, whatever is flushed later.
        self.torn, self._unflushed = self._unflushed, {}

    # -- the oracle ---------------------------------------------------------------------------

    async def check(self, when: str, allowed: Allowed, files=None) -> None:
        """Read everything, or what is in some open files. Raises AssertionError."""
        disks = list(files or self.disks)
        places = [place for disk in disks for place in self.places(disk)]
        got = self.got = {}
        with trio.move_on_after(3 if allowed.wait else PATIENCE_S):
            async with trio.open_nursery() as nursery:
                for disk in disks:
                    nursery.start_soon(self._read_disk, disk, (files or {}).get(disk), got)
        self.failed = {place for place in got if isinstance(got[place], OSError)}
        self.mount.say(f"{when}: {len(got)} of {len(places)} reads end, {len(self.failed)} fail")
        faults = defaultdict(list)
        for place in places:
            if fault := self._judge(place, got.get(place), allowed):
                faults[fault].append(place)
        found = "; ".join(f"{fault} at {describe(faults[fault])}" for fault in sorted(faults))
        assert not faults, f"{when}, reads give {found}"

    def outdated(self) -> list[Place]:
        """Return where the last check has read other bytes than the flushed ones."""
        strict = Allowed(lambda place: True)
        return [place for place, got in self.got.items() if self._judge(place, got, strict)]

    def _judge(self, place: Place, got: bytes | OSError | None, allowed: Allowed) -> str:
        if got is None:
            return "" if allowed.wait else "no answer"
        if isinstance(got, OSError):
            return "" if allowed.error(place) else got.strerror
        if allowed.wrong(place):
            return ""
        *earlier, flushed = self.written[place]
        either = [flushed, self.torn.get(place, flushed), *earlier * allowed.outdated(place)]
        sectors = [slice(at, at + SECTOR) for at in range(0, BLOCK, SECTOR)]
        if got in either or all(any(got[s] == one[s] for one in either) for s in sectors):
            return ""
        if got in earlier:
            return "ZEROS" if got == ZEROS else "OUTDATED BYTES"
        return "WRONG BYTES"

    async def _read_disk(self, disk: str, held: File | None, got) -> None:
        try:
            file = held or await self.mount.open(disk, os.O_RDONLY)
        except OSError as error:
            got |= dict.fromkeys(self.places(disk), error)
            return
        try:
            async with trio.open_nursery() as nursery:
                for kind in KINDS[disk]:
                    places = [Place(disk, kind, block) for block in range(BLOCKS)]
                    nursery.start_soon(_read, file, places, got)
        finally:
            if not held:
                with suppress(OSError):
                    await file.close()


def describe(places: list[Place]) -> str:
    """Name whole disks, whole kinds of data, or blocks: `cold.raw vm.raw:hole vm.raw:busy[17]`."""
    parts = []
    for disk, kinds in KINDS.items():
        blocks = {k: "".join(str(p.block) for p in places if p[:2] == (disk, k)) for k in kinds}
        if all(len(some) == BLOCKS for some in blocks.values()):
            parts.append(disk)
        else:
            parts += [f"{disk}:{k}" + f"[{b}]" * (len(b) < BLOCKS) for k, b in blocks.items() if b]
    return " ".join(parts)


async def _read(file: File, places: list[Place], got) -> None:
    """Read consecutive blocks; one by one, if that fails."""
    try:
        data = await file.read(places[0].offset, len(places) * BLOCK)
    except OSError as error:
        if len(places) == 1:
            got[places[0]] = error
            return
        async with trio.open_nursery() as nursery:
            for place in places:
                nursery.start_soon(_read, file, [place], got)
    else:
        got |= {place: data[n * BLOCK : (n + 1) * BLOCK] for n, place in enumerate(places)}
