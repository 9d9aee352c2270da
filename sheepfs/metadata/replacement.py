"""Passing the snapshots and settings of a VDI on to the file that replaces it under its name.

Programs such as swtpm and rsync rewrite a file by deleting it and creating it again, or by renaming
another over it. The new file is another VDI with its own id, so the former one can stay open, or be
restored from the trash.

Always holds:
- Both pass only between VDIs of the same owner. Snapshots keep their own permissions.
- A setting that the new VDI already has is never overwritten.
- All snapshots pass in the transaction that gives the new VDI the name, or none does.
- They never join the snapshots of another VDI.
Source: docs/internals/etcd.md.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Sequence
from typing import NamedTuple

from sheepfs.core.errors import UsageError, VdiExistsError
from sheepfs.core.kv import KeyValue
from sheepfs.core.names import HANDOVER, check_attributes, user_attributes
from sheepfs.core.records import SnapshotRecord, VdiRecord
from sheepfs.metadata.transactions import Draft, Records

MOST_SNAPSHOTS = 1000
MOST_BYTES = 768 << 10
"""Both keep the transaction within etcd's default limits."""


class Unlinked(NamedTuple):
    """A VDI that a program has deleted.

    Attributes:
        revision: the one that created `retired/<name>`. It tells this deletion from a later one.
            0: no snapshots keep the name.
    """

    record: VdiRecord
    revision: int

    @property
    def vdi(self) -> int:
        """Its id."""
        return self.record.id

    @property
    def uid(self) -> int:
        """Its owner."""
        return self.record.uid


async def pass_settings(
    records: Records, former: VdiRecord, new: VdiRecord, draft: Draft, *, with_attributes: bool
) -> VdiRecord:
    """Draft the former VDI's cold policy for the new one, and return that with the other settings.

    Copies and class are not among them: they are chosen with a VDI's first layer.

    Args:
        with_attributes: all user attributes pass, and not only the one that is a setting.
    """
    keys = records.keys
    policy = await draft.read(keys.cold_policy(former.id))
    if policy is not None and await draft.read(keys.cold_policy(new.id)) is None:
        draft.put(keys.cold_policy(new.id), policy.value)
    passed = {
        name: text
        for name, text in user_attributes(former.attributes).items()
        if with_attributes or name == HANDOVER
    }
    attributes = passed | new.attributes
    try:
        check_attributes(attributes)
    except UsageError:
        attributes = new.attributes  # Together they are too large, which must not fail a rename.
    return dataclasses.replace(
        new,
        iops=new.iops or former.iops,
        bandwidth=new.bandwidth or former.bandwidth,
        attributes=attributes,
    )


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
