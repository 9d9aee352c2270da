"""What etcd or a node is running out of, other than disk space, and the remedy. Pure."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from sheepfs.core.geometry import OBJECT_SIZE
from sheepfs.core.room import NEARLY_FULL, room_of
from sheepfs.metadata.etcd_identity import EtcdMember, describe_difference
from sheepfs.metadata.store import MAKE_ROOM
from sheepfs.units import format_size

ETCD_NEARLY_FULL = 0.8
"""Share of its quota; the same as in docs/prometheus-rules.yml."""
FEW_FILES_LEFT = 0.9
"""Share of the descriptors in use. A daemon's own budgets add up to 81 %."""


def etcd_alarms(members: Sequence[EtcdMember]) -> list[str]:
    """Describe the alarms of etcd, with which it takes no changes, and members that differ."""
    reasons = []
    if odd := [member.name for member in members if member.differs]:
        others_agree = any(member.is_usable for member in members)
        reasons.append(describe_difference(odd, others_agree=others_agree))
    if any("NOSPACE" in member.alarms for member in members):
        reasons.append(
            "etcd is out of space (alarm NOSPACE) and takes no changes, so writes stop if a node"
            f" fails: {MAKE_ROOM}"
        )
    return reasons + [
        f"etcd on {member.name} has the alarm {alarm} and takes no changes: replace that member,"
        " then `etcdctl alarm disarm`"
        for member in members
        for alarm in member.alarms
        if alarm != "NOSPACE"
    ]


def etcd_shortages(members: Sequence[EtcdMember]) -> list[str]:
    """Name the members that are close to a limit."""
    is_full = any("NOSPACE" in member.alarms for member in members)
    reasons = []
    for member in members:
        if not is_full and _is_above(member.size_bytes, member.quota_bytes, ETCD_NEARLY_FULL):
            reasons.append(
                f"etcd on {member.name} is nearly full ({format_size(member.size_bytes)} of its"
                f" quota of {format_size(member.quota_bytes)}): {MAKE_ROOM}"
            )
        if _is_above(member.open_files, member.most_files, FEW_FILES_LEFT):
            reasons.append(
                _few_files(f"etcd on {member.name}", member.open_files, member.most_files)
            )
    return reasons


def node_shortages(node: int, status: Mapping[str, Any]) -> list[str]:
    """Name what a node is short of. Older daemons report none of it."""
    reasons = []
    if _lacks_inodes(status):
        inodes = status["inodes"]
        what = "few inodes" if inodes["free"] else "no inodes, so new objects are refused"
        reasons.append(
            f"node {node} has {what} ({inodes['free']} of {inodes['total']} are free): remove"
            " other files from its file system, grow it, or add drives"
        )
    files = status.get("descriptors") or {}
    if _is_above(files.get("open", 0), files.get("limit", 0), FEW_FILES_LEFT):
        reasons.append(_few_files(f"node {node}", files["open"], files["limit"]))
    return reasons


def _lacks_inodes(status: Mapping[str, Any]) -> bool:
    """Return whether a node's file system is nearly out of inodes, or they make it nearly full."""
    inodes = status.get("inodes") or {}
    total = inodes.get("total", 0)
    room = room_of(status)
    if total and room.used > NEARLY_FULL and room.free == inodes["free"] * OBJECT_SIZE > 0:
        return True
    return _is_above(total - inodes.get("free", 0), total, NEARLY_FULL)


def _is_above(used: int, limit: int, share: float) -> bool:
    return limit > 0 and used > share * limit


def _few_files(who: str, used: int, limit: int) -> str:
    return (
        f"{who} is running out of file descriptors ({used} of {limit} are open): raise LimitNOFILE"
        " of its service, and restart it"
    )
