"""Carrying out the changes that the replica has judged, with a file for each object."""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial

from sheepfs.core.geometry import (
    is_map_object,
)
from sheepfs.core.wire import FLAG_CREATE, FLAG_EARLY, Buffer, Header, Op
from storaged.replica.comparing import Comparing
from storaged.replica.durability import STREAM_BYTES, Durability
from storaged.replica.joining import Join
from storaged.replica.local import Local
from storaged.replica.overwrites import Overwrites
from storaged.replica.requests import Requests
from storaged.replica.trust import Trust, copy_map
from storaged.server import Client
from storaged.store.entry import StoredObject


class FileChanges:
    """`sift` sees each batch of writes first."""

    def __init__(
        self,
        local: Local,
        requests: Requests,
        tokens: Mapping[int, int],
        trust: Trust,
        comparing: Comparing,
        durability: Durability,
    ) -> None:
        self._store = local.files
        self._disk = local.disk
        self._requests = requests
        self._durability = durability
        self.sift = Overwrites(local, requests, tokens, trust, comparing).sift

    def overwrite(self, header: Header, payload: Buffer, entry: StoredObject) -> bool:
        """Apply a plain write to a good object; return False if it must be prepared."""
        if not self._store.is_marked(oid := header.oid):
            return False
        early, blocks = header.flags == FLAG_EARLY, entry.blocks
        self._store.write(oid, header.offset, payload, header.version, early=early)
        # Only new data: what is overwritten once is often overwritten again before a flush.
        if header.span >= STREAM_BYTES and entry.blocks > blocks:
            self._durability.write_behind(header)
        return True

    def is_prepared(
        self,
        client: Client,
        header: Header,
        payload: Buffer,
        entry: StoredObject | None,
        join: Join | None,
    ) -> bool:
        """Return whether a change can be applied now; else start what it waits for."""
        if header.op == Op.DELETE:
            return True  # Its data does not change: if a power cut brings it back, it is as it was.
        if not self._store.is_marked(header.oid):
            self._durability.mark_first(client, header, payload)
        elif entry is not None and self._needs_replacement(header, join):
            prepare = partial(self._store.replacements.prepare, entry, header.version)
            self._requests.after(client, header, payload, lambda: self._disk.write(prepare))
        else:
            return True
        return False

    def _needs_replacement(self, header: Header, join: Join | None) -> bool:
        """Return whether a change to an existing object must wait for its next file.

        A node that is still resyncing flushes before it counts, and must not refuse for space.
        """
        return (
            bool(header.flags & FLAG_CREATE)
            and (join is None or join.is_complete)
            and not self._store.replacements.is_prepared(header.oid, header.version)
        )

    def write(self, header: Header, data: Buffer, parent: int | None, makes: bool) -> None:
        """Apply a WRITE, which perhaps `makes` its object anew, as zeros or as a copy."""
        if parent is not None and is_map_object(header.oid):
            copy_map(self._store, parent, header)
            return
        self._store.write(
            header.oid, header.offset, data, header.version, create=makes, pool=header.pool,
            pg=header.pg, base=parent, early=bool(header.flags & FLAG_EARLY),
        )  # fmt: skip

    def punch(self, header: Header, parent: int | None) -> None:
        """Apply a PUNCH."""
        oid, pool, pg = header.oid, header.pool, header.pg
        self._store.punch(
            oid, header.offset, header.span, header.version, pool=pool, pg=pg, base=parent
        )
