"""Etcd's quota and alarms: reading them, and making room.

Etcd keeps old revisions until they are compacted, and its file shrinks only by defragmenting. At
its quota it raises an alarm, and refuses changes and new leases until the alarm is cleared.
All functions block, and are called in worker threads.
Source: https://etcd.io/docs/v3.4/op-guide/maintenance/.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from contextlib import closing
from typing import Any

from sheepfs.core.errors import UsageError
from sheepfs.metadata.etcd_errors import is_denial
from sheepfs.metadata.etcd_identity import FAST_SYNC_S
from sheepfs.metadata.etcd_member import Member, etcdrpc, grpc

_GAUGES = {
    "size_bytes": "etcd_mvcc_db_total_size_in_bytes",
    "quota_bytes": "etcd_server_quota_backend_bytes",
    "open_files": "process_open_fds",
    "most_files": "process_max_fds",
    "syncs": "etcd_disk_wal_fsync_duration_seconds_count",
    "fast_syncs": f'etcd_disk_wal_fsync_duration_seconds_bucket{{le="{FAST_SYNC_S}"}}',
}
"""Field of `EtcdMember` -> etcd's metric. Its gRPC interface does not tell the limits."""
_MAX_METRICS_BYTES = 4 << 20
_ALARMS = {1: "NOSPACE", 2: "CORRUPT"}


def read_alarms(client: Any, timeout_s: float) -> dict[int, tuple[str, ...]]:
    """Return the alarms of each member, by its id; none if this program may not ask for them.

    Raises grpc.RpcError.
    """
    try:
        reply = client.maintenancestub.Alarm(etcdrpc.AlarmRequest(action="GET"), max(timeout_s, 0))
    except grpc.RpcError as error:
        if not is_denial(error):
            raise
        return {}
    found: dict[int, tuple[str, ...]] = {}
    for one in reply.alarms:
        name = _ALARMS.get(one.alarm, f"number {one.alarm}")
        found[one.memberID] = (*found.get(one.memberID, ()), name)
    return found


def read_gauges(member: Member, timeout_s: float) -> dict[str, Any]:
    """Return a member's usage and limits as fields of `EtcdMember`; none if it does not tell."""
    # Imported late: only a survey needs it.
    from http.client import HTTPException

    if timeout_s <= 0:
        return {}
    try:
        with closing(member.http(timeout_s)) as connection:
            connection.request("GET", "/metrics")
            text = connection.getresponse().read(_MAX_METRICS_BYTES).decode()
        return {
            field: int(float(found[1]))
            for field, metric in _GAUGES.items()
            if (found := re.search(rf"^{re.escape(metric)} (\S+)$", text, re.MULTILINE))
        }
    except (OSError, HTTPException, UsageError, ValueError, OverflowError):
        return {}


def make_room(members: Sequence[Member], timeout_s: float) -> None:
    """Drop all old revisions, shrink each member's file, and clear the alarms for lack of space.

    Args:
        members: one or more of one etcd.
        timeout_s: for each step.

    Raises grpc.RpcError.
    """
    client = members[0].client()
    revision = members[0].reach(client, timeout_s).header.revision
    try:
        # Physical: or the files would be rewritten while the old revisions are still in them.
        client.kvstub.Compact(
            etcdrpc.CompactionRequest(revision=revision, physical=True), timeout_s
        )
    except grpc.RpcError as error:
        if error.code() != grpc.StatusCode.OUT_OF_RANGE:  # It is compacted that far already.
            raise
    for member in members:  # One by one: a member answers nothing meanwhile.
        member.client().maintenancestub.Defragment(etcdrpc.DefragmentRequest(), timeout_s)
    for number, alarms in read_alarms(client, timeout_s).items():
        if "NOSPACE" in alarms:
            request = etcdrpc.AlarmRequest(action="DEACTIVATE", memberID=number, alarm="NOSPACE")
            client.maintenancestub.Alarm(request, timeout_s)
