"""A node's last cluster map, kept in its data directory for a restore of older metadata.

The file is the encoded map, which has its format number, and a line with its checksum. One that is
damaged or of another format counts as none.
"""

from __future__ import annotations

import logging
from contextlib import suppress

from xxhash import xxh3_64_hexdigest

from sheepfs.core.clustermap import ClusterMap
from sheepfs.core.errors import ProtocolError, ShortageError
from storaged.store.base_directory import Directory

log = logging.getLogger(__name__)

NOTE = "cluster-map"


def save_map(directory: Directory, cluster_map: ClusterMap) -> None:
    """Replace the saved map, if there is room. Blocks. Raises DiskError."""
    body = cluster_map.encoded
    with suppress(ShortageError):  # The directory's epoch then shows that it is outdated.
        directory.write_note(NOTE, b"%b\n%b\n" % (body, xxh3_64_hexdigest(body).encode()))


def saved_map(directory: Directory) -> ClusterMap | None:
    """Return the saved map, if there is one. Blocks. Raises DiskError."""
    body, _, check = directory.note(NOTE).partition(b"\n")
    if check.strip() == xxh3_64_hexdigest(body).encode():
        with suppress(ProtocolError):
            return ClusterMap.decode(body)
    if body:
        log.warning("the file %s is damaged or of a newer format, and ignored", NOTE)
    return None
