"""The startup scan: list the object files, and read the headers that the index lacks.

Always holds:
- A file whose header cannot be trusted is still listed, never dropped.
- Files with names that the store does not use are left alone.
"""

from __future__ import annotations

import logging
from array import array
from collections.abc import Iterator
from collections.abc import Set as AbstractSet
from concurrent.futures import ThreadPoolExecutor
from functools import cache, partial
from itertools import islice

from sheepfs.core.errors import CorruptError
from sheepfs.core.geometry import RETIRED, format_oid, is_map_object
from storaged.store import index, superblock, token_log
from storaged.store.disk import Disk, read_around, trusts_syncfs
from storaged.store.entry import CORRUPT, StoredObject, open_overlay
from storaged.store.format import (
    META_OFFSET,
    META_SIZE,
    decode_first_sector,
    decode_header,
    decode_meta,
    unchecked_table,
)
from storaged.store.lost_sources import possible_bases
from storaged.store.object_catalog import ObjectCatalog
from storaged.store.packed import UNKNOWN_PACK
from storaged.store.removed import is_removed
from storaged.store.retired import retired_in

log = logging.getLogger(__name__)
_LOG_EVERY = 50_000
"""Headers read between two lines in the log."""
_READERS = 16
"""Reader threads: they mostly wait for the disk, which is faster with a deep queue."""
_BATCH = 1000
_KEPT = frozenset((index.RUNNING, index.CHANGES, token_log.SECOND, superblock.SECOND))
"""Files in `tmp/` that are not leftovers of a crash."""


def sync_leftovers(disk: Disk, marked: AbstractSet[int] | None) -> None:
    """Make durable what a killed process left in memory: nothing else would sync it (OSError).

    `marked`: the objects that may have been dirty; None: all.
    """
    disk.syncfs()
    # Any file will do to flush the disk's cache.
    _sync_file(disk, superblock.NAME)
    if trusts_syncfs(disk):
        return
    for entry in object_files(disk):
        if marked is None or entry.oid in marked:
            _sync_file(disk, entry.path)
    groups = [f"objects/{pool}/{pg:04x}" for pool, pg in stored_groups(disk)]
    pools = sorted({group.rpartition("/")[0] for group in groups})
    for directory in (*groups, *pools, "objects", "quarantine", "tmp", ""):
        disk.fsync_dir(directory)


def _sync_file(disk: Disk, path: str) -> None:
    fd = disk.open(path)
    try:
        disk.fdatasync(fd)
    finally:
        disk.close(fd)


def assume_bases(
    disk: Disk, cluster: int, catalog: ObjectCatalog, *, has_packs: bool = False
) -> None:
    """Make each object with unreadable sources an heir of all that it could inherit from.

    So none of these changes or goes before the object has its blocks (lost_sources.py). Blocks.
    """
    retired = cache(partial(retired_in, disk))
    for oid in list(catalog.troubled):
        entry = catalog.get(oid)
        if entry is not None and not entry.bases and _has_lost_sources(disk, cluster, entry):
            group = entry.pool, entry.pg
            older = possible_bases(oid, sorted({*catalog.members(*group), *retired(group)}))
            packs = (UNKNOWN_PACK,) if has_packs and not is_map_object(oid) else ()
            catalog.set_bases(entry, older + packs)


def _has_lost_sources(disk: Disk, cluster: int, entry: StoredObject) -> bool:
    try:
        fd = disk.open(entry.path)
        try:
            meta, bad = read_around(disk, fd, META_SIZE, META_OFFSET)
        finally:
            disk.close(fd)
        decode_header(entry.oid, cluster, meta, strict=True)
    except CorruptError:
        # A file that was never flushed may have neither header nor table.
        return bool(bad) or any(unchecked_table(meta))
    except OSError:
        return True
    return False


def complete(
    disk: Disk, cluster: int, catalog: ObjectCatalog, marked: AbstractSet[int] | None
) -> int:
    """Bring the catalog in line with the object files on disk (OSError). Blocks.

    Catalog entries whose files exist are trusted; the headers of all other files are read. A crash
    between creating one file and removing another can leave two with the same id: the higher
    version stays, and the other goes to quarantine.

    Args:
        marked: objects that may have been dirty; None: all. Their cached pages are dropped: after a
            failed sync (I5) the kernel calls pages clean that it never wrote, and these would hide
            what is really on disk.

    Returns how many headers were read.
    """
    places = list(stored_groups(disk))
    with ThreadPoolExecutor(_READERS) as readers:
        lists = readers.map(partial(_objects_in, disk), places)
        groups = {
            place: array("Q", sorted(oids)) for place, oids in zip(places, lists, strict=True)
        }
    unread: list[tuple[int, int, list[int]]] = []
    for pool, pg in {*catalog.groups(), *groups}:
        there, known = groups.get((pool, pg), array("Q")), catalog.members(pool, pg)
        if there == known:
            continue
        for oid in set(known).difference(there):
            entry = catalog.get(oid)
            if entry is not None:
                catalog.remove(entry)
        unread.append((pool, pg, sorted(set(there).difference(known))))
    total = sum(len(oids) for _, _, oids in unread)
    files = (StoredObject(oid, pool, pg) for pool, pg, oids in unread for oid in oids)
    for count, entry in enumerate(_with_headers(disk, cluster, files, marked), 1):
        rival = catalog.get(entry.oid)
        if rival is not None:
            entry, loser = sorted((entry, rival), key=_trust, reverse=True)
            log.error("object %s is there twice: quarantined %s", entry.oid, loser.path)
            disk.rename(loser.path, quarantine_path(disk, loser))
            disk.fsync_dir("quarantine")
            disk.fsync_dir(loser.directory)
        if entry is not rival:
            catalog.add(entry)
        if count % _LOG_EVERY == 0:
            log.info("%d of %d headers read", count, total)
    return total


def _with_headers(
    disk: Disk, cluster: int, files: Iterator[StoredObject], marked: AbstractSet[int] | None
) -> Iterator[StoredObject]:
    """Read the headers of object files."""

    def read(entry: StoredObject) -> StoredObject:
        _read_entry(disk, cluster, entry, marked is None or entry.oid in marked)
        return entry

    with ThreadPoolExecutor(_READERS) as readers:
        while batch := list(islice(files, _BATCH)):
            yield from readers.map(read, batch)


def object_files(disk: Disk) -> Iterator[StoredObject]:
    """Yield an entry for each object file, by its name alone (OSError)."""
    for pool, pg in stored_groups(disk):
        for oid in _objects_in(disk, (pool, pg)):
            yield StoredObject(oid, pool, pg)


def stored_groups(disk: Disk) -> Iterator[tuple[int, int]]:
    """Return the pools and numbers of the placement groups that have a directory (OSError)."""
    for pool in _numbers(disk, "objects", 10, 1, range(1, 256)):
        for pg in _numbers(disk, f"objects/{pool}", 16, 4, range(1 << 16)):
            yield pool, pg


def _objects_in(disk: Disk, group: tuple[int, int]) -> list[int]:
    """Return the ids of the objects of a placement group whose files are there (OSError)."""
    pool, pg = group
    return _numbers(disk, f"objects/{pool}/{pg:04x}", 16, 16, range(1 << 64))


def quarantine_path(disk: Disk, entry: StoredObject) -> str:
    """Return a free name in quarantine for an object's file (OSError).

    It is found by probing: after a large delete there may be too many names to list.
    """
    stem = f"quarantine/{format_oid(entry.oid)}.{entry.version:016x}"
    number = 0
    while _is_there(disk, f"{stem}.{number}"):
        number += 1
    return f"{stem}.{number}"


def _is_there(disk: Disk, path: str) -> bool:
    try:
        disk.close(disk.open(path))
    except FileNotFoundError:
        return False
    return True


def quarantined(name: str) -> tuple[int, int] | None:
    """Parse the name of a file in quarantine into (id, version); None if it is not ours."""
    try:
        oid, version, number = name.split(".")
        return (int(oid, 16), int(version, 16)) if number.isdecimal() else None
    except ValueError:
        return None


def remove_leftovers(disk: Disk) -> None:
    """Remove the temporary files of a crash (OSError)."""
    for name in disk.listdir("tmp"):
        # Removed files can be slow to free, and startup must not wait for that.
        if f"tmp/{name}" not in _KEPT and not is_removed(name):
            disk.unlink(f"tmp/{name}")


def _trust(entry: StoredObject) -> tuple[bool, int]:
    return entry.state != CORRUPT, entry.version


def _read_entry(disk: Disk, cluster: int, entry: StoredObject, is_marked: bool) -> None:
    fd = disk.open(entry.path)
    try:
        if is_marked:
            disk.drop_cache(fd)
        meta, _ = read_around(disk, fd, META_SIZE, META_OFFSET)
        header = decode_first_sector(entry.oid, cluster, meta)[0]
        entry.version, entry.lineage, entry.blocks = header.version, header.lineage, header.blocks
        overlay = open_overlay(entry.oid, decode_header(entry.oid, cluster, meta, strict=True)[1])
        entry.bases = () if overlay is None else overlay.used()
        decode_meta(entry.oid, cluster, meta)
    except CorruptError as error:
        log.error("%s", error)
        entry.state = CORRUPT
    except OSError as error:
        log.error("object %s: the header cannot be read: %s", format_oid(entry.oid), error)
        entry.state = CORRUPT
    finally:
        disk.close(fd)


def _numbers(disk: Disk, path: str, base: int, width: int, allowed: range) -> list[int]:
    """Return the numbers that name the entries of a directory; other names are logged."""
    result = []
    for name in disk.listdir(path):
        try:
            number = int(name, base)
        except ValueError:
            number = -1
        digits = f"{number:0{width}{'x' if base == 16 else 'd'}}"
        if number in allowed and digits == name:
            result.append(number)
        elif not name.endswith(RETIRED):
            log.warning("%s/%s is not ours and is left alone", path, name)
    return result
