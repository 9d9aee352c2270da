"""The blocks and the names of packs that a fake disk holds."""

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
from sheepfs.core.stripes import is_pack
from sim.directories import copy_of
from storaged.legacy.headers import META_SIZE, decode_header
from storaged.store.segments import keys
from storaged.store.segments.draft import RETIRED_BLOCK

_NAMES = range(4 * keys.HIDDEN), 1 << 30


class _WorstLuck(Random):
    """With it, a power cut loses all content that was not synced."""

    def random(self):
        return 0.0


def has_segments(disk):
    return disk.exists("manifest") and Drive(disk).has_segments


def _packs_in_files(disk, directory, cluster):
    """Return the packs that files name which are not converted yet."""
    packs = set()
    with suppress(FileNotFoundError):
        for name in disk.names_after_power_cut(directory):
            blocks = disk.after_power_cut(f"{directory}/{name}", BLOCKS_PER_OBJECT)
            for block in () if name.endswith(RETIRED) else filter(None, blocks):
                with suppress(CorruptError):
                    meta = block.ljust(META_SIZE, b"\0")
                    if found := decode_header(int(name[:16], 16), cluster, meta)[1]:
                        used = (
                            layer for n, layer in enumerate(found.layers, 1) if n in found.sources
                        )
                        packs.update(filter(is_pack, used))
    return packs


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
    # The note with the quarantine's ages lies in no directory.
    directories = {path.rpartition("/")[0] for path in paths if "/" in path}
    in_files = (_packs_in_files(disk, each, cluster) for each in directories)
    return _packs_in_records(disk, bool).union(*in_files)


def data_blocks(disk):
    """Return each place that is kept for a block of a data object -> its number and content.

    Those of deleted bases and of the quarantine count, and those that no sweep has freed yet.
    """
    found = {}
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
