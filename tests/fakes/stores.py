"""Opening a store without a daemon, and changing a catalog without a store."""

import struct

from storaged.store import opening
from storaged.store.directory import Directory
from storaged.store.segments.keys import record_key
from storaged.store.segments.record import NEW, Record


def open_store(path, cluster, pg_count, *, recorded=0, **options):
    """Open or create a data directory with its store."""
    directory = Directory.open(path, cluster=cluster, create=True, **options)
    return opening.open_store(directory, pg_count, recorded)


def enter(catalog, oid, version, *packs):
    """Tell a catalog of an object's new record, as the segment store does."""
    record = Record(oid, NEW)
    record.version, record.packs = version, struct.pack(f"<{len(packs)}Q", *packs)
    catalog.follow({record_key(oid): record.encode()})


def remove(catalog, oid):
    catalog.follow({record_key(oid): b""})
