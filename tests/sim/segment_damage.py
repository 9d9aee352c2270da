"""Where the faults of a seed damage a segment store.

Always holds: of what the store keeps twice, only the first copy is hit.
"""

from __future__ import annotations

from random import Random

from fakes.drive import Drive, Spot
from fakes.faulty_disk import BLOCK, FaultyDisk
from sheepfs.core.geometry import pool_of
from sheepfs.core.pools import copies_in
from sim.directories import lose_content, put_file
from storaged.store import superblock

BITMAP_BLOCKS = 4
"""At the head of each small file. The later half repeats the earlier."""


def _written(disk: FaultyDisk, path: str) -> dict[int, bytes]:
    blocks = {n: disk.after_power_cut(path, n) for n in sorted(disk.stored_blocks(path))}
    return {n: data[0] for n, data in blocks.items() if None not in data and any(data[0][:512])}


def first_tables(disk: FaultyDisk) -> list[str]:
    return [path for path in disk.paths("tables") if not path.endswith(".second")]


def pages(disk: FaultyDisk) -> list[Spot]:
    found = ((path, n) for path in first_tables(disk) for n in _written(disk, path))
    return [Spot(path, n * BLOCK) for path, n in found if n >= BITMAP_BLOCKS]


def bitmaps(disk: FaultyDisk) -> list[Spot]:
    paths = [*disk.paths("segments"), *first_tables(disk)]
    found = ((path, n) for path in paths for n in disk.stored_blocks(path))
    return [Spot(path, n * BLOCK) for path, n in found if n < BITMAP_BLOCKS // 2]


def log_headers(disk: FaultyDisk) -> list[Spot]:
    blocks = _written(disk, "log")
    return [Spot("log", n * BLOCK) for n, data in blocks.items() if data == blocks.get(n + 1)]


def manifest(disk: FaultyDisk) -> list[Spot]:
    return [Spot("manifest", 0)]


KEPT_TWICE = pages, bitmaps, log_headers, manifest


def hit(disk: FaultyDisk, spots: list[Spot], rng: Random) -> str:
    """Flip a bit of each block, or give each a bad sector; return what was done."""
    is_flip = rng.random() < 0.6
    for path, offset in spots:
        (disk.rot if is_flip else disk.make_unreadable)(path, offset + rng.randrange(64))
    return f"{'flip a bit' if is_flip else 'spoil a sector'} of {len(spots)} blocks"


def replicated(disk: FaultyDisk) -> dict[tuple[int, int, int], list[Spot]]:
    """Return (object, block, checksum) -> its spots, but for single copies and the last append."""
    found = {}
    with Drive(disk).view() as view:
        unconfirmed = view.unconfirmed()
        for oid in sorted(oid for oid in view.oids() if copies_in(pool_of(oid)) > 1):
            sums, logged = view.sums(oid), view.logged(oid)
            for n, place in view.places(oid).items():
                if logged.get(n) not in unconfirmed:
                    found[oid, n, sums[n]] = list(filter(None, (place, logged.get(n))))
    return found


def lose_some(disk: FaultyDisk, rng: Random) -> None:
    """Take the content of some objects from a stopped store, and a manifest.

    After a crash, whole objects go too, as with a lost end of the log. After a clean stop, no lost
    file can take a record out of the index, so the log file goes instead.
    """
    oids = sorted({oid for oid, _, _ in replicated(disk)})
    fates = {oid: rng.random() for oid in oids}
    has_stopped = bool(superblock.read(disk).ended)
    if not has_stopped:
        Drive(disk).lose(*(oid for oid in oids if fates[oid] < 0.3))
    for oid in oids:
        if (0 if has_stopped else 0.3) <= fates[oid] < 0.6:
            lose_content(disk, oid)
    put_file(disk, "manifest", None)
    if has_stopped:
        put_file(disk, "log", None)
