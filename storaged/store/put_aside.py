"""Reading the files in quarantine. All of it blocks."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from itertools import filterfalse

from sheepfs.core.errors import CorruptError, ObjectNotFoundError
from sheepfs.core.geometry import (
    BLOCK_SIZE,
    BLOCKS_PER_OBJECT,
    OBJECT_SIZE,
    format_oid,
    object_path,
)
from sheepfs.core.stripes import is_pack
from sheepfs.core.withheld import withholds
from storaged.store.disk import Disk, read_around, read_error
from storaged.store.entry import Overlay, open_overlay
from storaged.store.format import (
    META_OFFSET,
    META_SIZE,
    SUMS,
    Header,
    Sources,
    block_sum,
    cluster_hash,
    decode_header,
    decode_meta,
)
from storaged.store.objects import ObjectStore
from storaged.store.patch import Difference
from storaged.store.retired import open_base


@contextmanager
def opened(disk: Disk, name: str) -> Iterator[int]:
    """Yield a file's descriptor. Raises ObjectNotFoundError; for failed reads, as `read_error`."""
    try:
        fd = disk.open(f"quarantine/{name}")
        try:
            yield fd
        finally:
            disk.close(fd)
    except FileNotFoundError:
        raise ObjectNotFoundError(f"{name} is not in quarantine") from None
    except OSError as error:
        raise read_error(error, name) from error


def content(store: ObjectStore, oid: int, name: str, *, was_suspect: bool = False) -> Difference:
    """Return a file's blocks, as the difference to an absent object. Raises SheepError.

    `was_suspect`: its own blocks may have been written after its table.
    """
    directory = store.directory
    with opened(directory.disk, name) as fd:
        meta, _ = read_around(directory.disk, fd, META_SIZE, META_OFFSET)
        data, unreadable = read_around(directory.disk, fd, OBJECT_SIZE, 0)
    header, table, sources = decode_meta(oid, cluster_hash(directory.superblock.cluster), meta)
    overlay = open_overlay(oid, sources)
    packed = directory.reader.packed_blocks(overlay, range(BLOCKS_PER_OBJECT))
    inherited = _inherited(directory.disk, header, overlay) if overlay else {}
    retired = overlay.inherited(oid) if overlay else set()
    good, damaged = {}, {}
    for i, flushed in enumerate(SUMS[BLOCKS_PER_OBJECT].unpack(table)):
        if flushed:
            block = packed.get(i) or data[i * BLOCK_SIZE : (i + 1) * BLOCK_SIZE]
            found = block_sum(block)
            if i in inherited and (not found or block_sum(inherited[i]) == flushed):
                found = block_sum(block := inherited[i])
            is_own = sources is None or not sources.sources[i] or i in retired
            if withholds(flushed, found):
                damaged[i] = flushed
                if found:
                    good[i] = block
            elif found == flushed or (was_suspect and not unreadable and found and is_own):
                good[i] = block
            else:
                damaged[i] = flushed
    return Difference(0, 0, list(good), (), damaged, list(good.values()))


def sources_of(store: ObjectStore, oid: int, name: str) -> Sources:
    """Return where a file's blocks lie. Raises SheepError."""
    disk, cluster = store.directory.disk, cluster_hash(store.directory.superblock.cluster)
    with opened(disk, name) as fd:
        meta, _ = read_around(disk, fd, META_SIZE, META_OFFSET)
    return decode_header(oid, cluster, meta)[1] or Sources(bytes(BLOCKS_PER_OBJECT), ())


def _inherited(disk: Disk, header: Header, overlay: Overlay) -> dict[int, bytes]:
    """Read the blocks that a file has in bases, unchecked. Raises as `read_error`."""
    found = {}
    try:
        for base in filterfalse(is_pack, overlay.used()):
            with suppress(FileNotFoundError):
                fd = open_base(disk, object_path(base, header.pool, header.pg))
                try:
                    data = read_around(disk, fd, OBJECT_SIZE, 0)[0].ljust(OBJECT_SIZE, b"\0")
                finally:
                    disk.close(fd)
                for i in overlay.inherited(base):
                    found[i] = data[i * BLOCK_SIZE : (i + 1) * BLOCK_SIZE]
    except OSError as error:
        raise read_error(error, f"bases of {format_oid(header.oid)}") from error
    return found


def named_packs(store: ObjectStore, is_wanted: Callable[[int], bool]) -> set[int]:
    """Return the packs that the wanted objects in quarantine name. Raises SheepError."""
    packs: set[int] = set()
    for item in (each for each in store.put_aside() if is_wanted(each.oid)):
        # Without its header it cannot be restored.
        with suppress(ObjectNotFoundError, CorruptError):
            overlay = open_overlay(item.oid, sources_of(store, item.oid, item.name))
            packs.update(overlay.packed().values() if overlay else ())
    return packs
