"""A node's last cluster map, kept in its data directory for a restore of older metadata.

A file has the encoded map, which has its format number, and a line with its checksum. One that is
damaged or of another format counts as none. A large map is rewritten only now and then, and a
second file has the deltas since. They name their base, so those of an earlier one are ignored.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from contextlib import suppress

from xxhash import xxh3_64_hexdigest

from sheepfs.core.clustermap import ClusterMap
from sheepfs.core.errors import ProtocolError, ShortageError
from sheepfs.core.features import DISK_CLASSES
from sheepfs.core.map_delta import advance, deltas_since, digest_of, snapshot
from sheepfs.core.map_log import is_logged
from sheepfs.core.timeline import Past
from storaged.store.directory import Directory
from storaged.store.disk import Disk, read_if_good
from storaged.store.superblock import Superblock

log = logging.getLogger(__name__)

NOTE = "cluster-map"
DELTAS_NOTE = "cluster-map-deltas"


class MapSaver:
    """Saves one map after another."""

    def __init__(self, directory: Directory) -> None:
        self._directory = directory
        self._base = 0
        """The digest of the map in `NOTE`, if deltas may follow it."""
        self._credit_bytes = 0
        """Once the deltas have cost as much as the map, it is written again."""

    def save(self, cluster_map: ClusterMap) -> None:
        """Take the format that a map needs, and save the map if there is room. Blocks.

        Raises ShortageError, DiskError.
        """
        if DISK_CLASSES in cluster_map.requires:
            self._directory.raise_format("has_wide_ids", "has_fence_ranges", "has_class_ids")
        elif cluster_map.level > 0:
            self._directory.raise_format("has_wide_ids")
        deltas = deltas_since(cluster_map, self._base)
        with suppress(ShortageError):  # The directory's epoch then shows that it is outdated.
            if deltas and len(deltas) <= self._credit_bytes:
                self._write(DELTAS_NOTE, deltas)
                self._credit_bytes -= len(deltas)
                return
            self._base = 0
            if is_logged(cluster_map):
                self._write(NOTE, whole := snapshot(cluster_map))
                self._base, self._credit_bytes = digest_of(cluster_map), len(whole)
            else:
                self._write(NOTE, cluster_map.encoded)

    def _write(self, name: str, body: bytes) -> None:
        self._directory.write_note(name, b"%b\n%b\n" % (body, xxh3_64_hexdigest(body).encode()))


def save_map(directory: Directory, cluster_map: ClusterMap) -> None:
    """Save a map whole, as `MapSaver.save` does at first."""
    MapSaver(directory).save(cluster_map)


def forget_map(directory: Directory) -> None:
    """Empty the saved map. Blocks. Raises ShortageError, DiskError."""
    for name in (NOTE, DELTAS_NOTE):
        directory.write_note(name, b"")


def saved_map(directory: Directory) -> ClusterMap | None:
    """Return the saved map, if there is one. Blocks. Raises DiskError."""
    return _saved(directory.note)


def past_on(disk: Disk, block: Superblock) -> Past:
    """Return what a directory that is not open has been through. Blocks. Raises OSError."""
    past, saved = block.past, _saved(lambda name: read_if_good(disk, name) or b"")
    if saved is None:
        return past
    # An outdated map may lack the last term.
    terms = saved.terms if saved.epoch >= past.epoch else ()
    # A daemon of an earlier release keeps the timeline only in the map.
    return past._replace(chain=past.chain or saved.chain, terms=terms)


def _saved(note: Callable[[str], bytes]) -> ClusterMap | None:
    found = _read(note(NOTE), NOTE, ClusterMap(0, ""))
    if is_logged(found):
        found = _read(note(DELTAS_NOTE), DELTAS_NOTE, found)
    return found if found.epoch else None


def _read(content: bytes, name: str, base: ClusterMap) -> ClusterMap:
    body, _, check = content.rstrip().rpartition(b"\n")
    if check == xxh3_64_hexdigest(body).encode():
        with suppress(ProtocolError):
            return advance(base, body)
    if content:
        log.warning("the file %s is damaged or of a newer format, and ignored", name)
    return base
