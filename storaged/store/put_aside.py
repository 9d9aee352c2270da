"""Reading the files in quarantine. All of it blocks."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress

from sheepfs.core.errors import CorruptError, ObjectNotFoundError
from storaged.store.disk import Disk, read_around, read_error
from storaged.store.entry import open_overlay
from storaged.store.format import META_OFFSET, META_SIZE, cluster_hash, decode_header
from storaged.store.objects import ObjectStore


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


def named_packs(store: ObjectStore, is_wanted: Callable[[int], bool]) -> set[int]:
    """Return the packs that the wanted objects in quarantine name. Raises SheepError."""
    disk, cluster = store.directory.disk, cluster_hash(store.directory.superblock.cluster)
    packs: set[int] = set()
    for item in (each for each in store.put_aside() if is_wanted(each.oid)):
        with suppress(ObjectNotFoundError):
            with opened(disk, item.name) as fd:
                meta, _ = read_around(disk, fd, META_SIZE, META_OFFSET)
            # Without its header it cannot be restored.
            with suppress(CorruptError):
                overlay = open_overlay(item.oid, decode_header(item.oid, cluster, meta)[1])
                packs.update(overlay.packed().values() if overlay else ())
    return packs
