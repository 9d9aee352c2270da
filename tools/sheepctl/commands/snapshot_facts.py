"""What sheepctl shows of a snapshot."""

from __future__ import annotations

import time
from typing import Any

from sheepctl.output import print_facts, print_json
from sheepfs.admin.base.client import Client
from sheepfs.admin.base.records import SnapshotInfo
from sheepfs.admin.base.text import moment
from sheepfs.admin.disks import snapshots
from sheepfs.core.pools import ANY
from sheepfs.runtime.units import format_size


def snapshot_facts(snapshot: SnapshotInfo) -> dict[str, Any]:
    """Return it as JSON."""
    facts = snapshot.record.content()
    del facts["maps"]
    facts.pop("target_pool", None)
    facts["device_class"] = snapshot.device_class
    vdi = facts.pop("vdi")
    names = {"name": snapshot.name, "vdi": snapshot.vdi_name, "tag": snapshot.tag, "vdi_id": vdi}
    return {**names, **facts, "vdi_deleted": snapshot.vdi_deleted}


def protection(protected: bool, until: float) -> str:
    """Describe how long a snapshot is protected; empty if it is not."""
    if protected:
        return "yes"
    return f"until {moment(until)}" if until > time.time() else ""


async def show_snapshot(client: Client, snapshot: SnapshotInfo, as_json: bool) -> int:
    """Print its details; returns 0."""
    parent = "" if as_json else await snapshots.parent_name(client, snapshot)
    record = snapshot.record
    if as_json:
        print_json(snapshot_facts(snapshot))
        return 0
    print_facts(
        (
            ("name", snapshot.name),
            ("id", f"{record.id}, {client.session.ids.snapshot(record.id)}"),
            ("of disk", snapshot.vdi_name + (" (deleted)" if snapshot.vdi_deleted else "")),
            ("size", f"{format_size(record.size)} ({record.size} bytes)"),
            ("allocated", f"{format_size(record.allocated)} in each copy, shared parts included"),
            ("copies", record.copies),
            ("class", record.device_class or ANY),
            ("map", f"{record.map:#x} of family {record.family:#x}"),
            ("made after", parent or "-"),
            ("created", moment(record.created)),
            ("protected", protection(record.protected, record.lock.until) or "no"),
            ("mode", f"{record.mode:o} uid {record.uid} gid {record.gid}"),
            *((f"user.{key}", value) for key, value in sorted(snapshot.attributes.items())),
        )
    )
    return 0
