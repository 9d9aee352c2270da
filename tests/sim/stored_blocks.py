"""The blocks and the names of packs that a fake disk holds, with either engine."""

from __future__ import annotations

from contextlib import suppress
from random import Random

from fakes.drive import Drive, Spot, answer
from sheepfs.core.errors import CorruptError
from sheepfs.core.geometry import (
    BLOCK_SIZE,
    BLOCKS_PER_OBJECT,
    RETIRED,
    is_map_object,
    object_path,
    pg_of,
    pool_of,
)
from sim.directories import copy_of
from storaged.segments import keys
from storaged.segments.draft import RETIRED_BLOCK
from storaged.store.entry import open_overlay
from storaged.store.format import META_SIZE, decode_header

_NAMES = range(4 * keys.HIDDEN), 1 << 30


class _WorstLuck(Random):
    """With it, a power cut loses all content that was not synced."""

    def random(self):
        return 0.0


def has_segments(disk):
    return disk.exists("manifest") and Drive(disk).has_segments


def headers(disk, path, cluster):
    """Return the overlays that a power cut may leave of an object file; None for a plain one."""
    oid, found = int(path.rpartition("/")[2][:16], 16), []
    for block in filter(None, disk.after_power_cut(path, BLOCKS_PER_OBJECT)):
        with suppress(CorruptError):
            sources = decode_header(oid, cluster, block.ljust(META_SIZE, b"\0"))[1]
            found.append(open_overlay(oid, sources))
    return found


def _packs_in_files(disk, directory, cluster):
    with suppress(FileNotFoundError):
        return {
            pack
            for name in disk.names_after_power_cut(directory)
            if not name.endswith(RETIRED)
            for overlay in filter(None, headers(disk, f"{directory}/{name}", cluster))
            for pack in overlay.packed().values()
        }
    return set()


def _packs_in_records(disk, is_wanted):
    if not has_segments(disk):
        return set()
    (cut := copy_of(disk)).power_cut(_WorstLuck())
    packs = set()
    for each in filter(has_segments, (disk, cut)):
        with Drive(each).view() as view:
            for stat in answer(view.list, *_NAMES):
                if stat.packs and is_wanted(stat) and not packs.issuperset(stat.packs):
                    sources = view.table_of(stat.name).sources
                    # A copy in quarantine gets no patch that would shorten its list.
                    packs |= {p for p in stat.packs if p in sources or stat.name >= keys.SHELF}
    return packs


def packs_of_group(disk, cluster, copies, pg, pg_count, among):
    """Return which packs `among` these a group's objects may name after a power cut."""

    def is_wanted(stat):
        if stat.name >= keys.SHELF or among.isdisjoint(stat.packs):
            return False
        return (pool_of(stat.name), pg_of(stat.name, pg_count)) == (copies, pg)

    directory = object_path(0, copies, pg).rpartition("/")[0]
    return among & (_packs_in_files(disk, directory, cluster) | _packs_in_records(disk, is_wanted))


def all_packs(disk, cluster):
    """Like `packs_of_group`, for all objects and the quarantine."""
    paths = (path for path in disk.paths() if path.startswith(("objects/", "quarantine")))
    directories = {path.rpartition("/")[0] for path in paths}
    in_files = (_packs_in_files(disk, each, cluster) for each in directories)
    return _packs_in_records(disk, bool).union(*in_files)


def data_blocks(disk):
    """Return each place that is kept for a block of a data object -> its number and content.

    Those of deleted bases and of the quarantine count, and those that no sweep has freed yet.
    """
    found = {
        Spot(path, n * BLOCK_SIZE): (n, None)
        for path in disk.paths("objects") + disk.paths("quarantine")
        if not is_map_object(int(path.rpartition("/")[2][:16], 16))
        for n in disk.blocks_of(path)
        if n < BLOCKS_PER_OBJECT
    }
    if has_segments(disk):
        with Drive(disk).view() as view:
            span = view._state.files.span
            for n, address in _addresses(view):
                if address and n < BLOCKS_PER_OBJECT:
                    spot = Spot(f"segments/{address // span}", address % span * BLOCK_SIZE)
                    found[spot] = n, view._state.cache.unwritten.get(address)
    return {spot: (n, bytes(logged or _read(disk, spot))) for spot, (n, logged) in found.items()}


def _read(disk, spot):
    fd = disk.open(spot.path)
    try:
        return disk.pread(fd, BLOCK_SIZE, spot.offset)
    finally:
        disk.close(fd)


def _addresses(view):
    for stat in answer(view.list, *_NAMES):
        if not is_map_object(stat.name % keys.SHELF):
            yield from enumerate(view.table_of(stat.name).addresses)
    state = view._state
    start, end = (keys.KEY.pack(keys.RETIRED + n, 0, 0, 0) for n in (0, 1))
    while start < end:
        items, start = answer(state.tasks.run, state.cache.one(state.index.scan, start, end))
        for key, value in items:
            if not is_map_object(keys.KEY.unpack(key)[1]):
                yield from RETIRED_BLOCK.iter_unpack(value)
