"""Passing the snapshots of a VDI on to the file that replaces it under its name.

Programs such as swtpm and rsync rewrite a file by deleting it and creating it again, or by renaming
another over it. The new file is another VDI with its own id, so the former one can stay open, or be
restored from the trash.

Always holds:
- Snapshots pass only between VDIs of the same owner, and keep their own permissions.
- All of them pass in the transaction that gives the new VDI the name, or none does.
- They never join the snapshots of another VDI.
Source: docs/internals/etcd.md.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Sequence
from typing import NamedTuple

from sheepfs.core.errors import VdiExistsError
from sheepfs.core.kv import KeyValue
from sheepfs.core.records import SnapshotRecord, VdiRecord
from sheepfs.metadata.transactions import Draft, Records

MOST_SNAPSHOTS = 1000
MOST_BYTES = 768 << 10
"""Both keep the transaction within etcd's default limits."""


class Unlinked(NamedTuple):
    """A VDI that a program has deleted, and whose snapshots keep its name.

    Attributes:
        revision: the one that created `retired/<name>`. It tells this deletion from a later one.
    """

    vdi: int
    uid: int
    revision: int


async def pass_snapshots(
    records: Records, name: str, snapshots: Sequence[KeyValue], new: VdiRecord, draft: Draft
) -> None:
    """Draft the move of all snapshots of the VDI that had `name` to the one that gets it.

    Raises:
        VdiExistsError: the new VDI has snapshots too, or they are too many. Nothing is drafted.
    """
    keys = records.keys
    await draft.read(keys.vdi_name(new.id))
    own, _ = await records.store.list(keys.snapshots_of(new.id))
    if own:
        raise VdiExistsError(
            f"disk {name!r} has snapshots, and so has the one that is to replace it"
        )
    if len(snapshots) > MOST_SNAPSHOTS or sum(len(kv.value) for kv in snapshots) > MOST_BYTES:
        raise VdiExistsError(f"disk {name!r} has too many snapshots to pass them on")
    for kv in snapshots:
        tag, record = kv.key.rpartition("/")[2], SnapshotRecord.decode(kv.value)
        draft.unchanged(kv.key, kv.mod_revision)
        draft.delete(kv.key)
        passed = dataclasses.replace(record, vdi=new.id, is_inherited=True)
        draft.put(keys.snapshot(new.id, tag), passed)
