"""A node's answer to STATUS, as a record. The daemon encodes it, and programs decode it once.

Always holds:
- A field has the name of its key on the wire. Its default stands for a release that lacks the key.
- A node that did not answer has a report too, in which only `problem` and `timed_out` are set.
- Where a release sends a fact only as a sentence, this module alone reads that sentence.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, fields
from typing import Any, NamedTuple

from sheepfs.core.pauses import Pauses
from sheepfs.core.room import Room, split_shared

NO_ANSWER = "no answer"
"""Part of the error text for a node that timed out instead of refusing the connection."""
REFUSED = "connection refused"
"""Part of the error text for a node whose host says that nothing listens at its port."""
REMOVAL_AWAITS = "node {} may still use them"
"""How `packing.removal_waits` names a node that is down."""
RECOVERY_PAUSED = "paused"
"""The value of `recovery.waits` while an operator has paused it."""
FLUSHES_OF = "the flushes of "
"""Begins a mount's line about a disk whose flushes fail."""
STALLS = frozenset({"disk-stalled", "reads-wait", "groups-peering", "groups-outdated"})
"""The codes of troubles in which requests wait."""


class Trouble(NamedTuple):
    """Something wrong that a daemon reports. `sheepfs.admin.base.codes` lists the codes."""

    code: str
    subject: str
    text: str


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeReport:
    """What a node says of itself. docs/internals/wire.md explains the keys.

    Attributes:
        problem: why the node gave no answer; None if it did.
        timed_out: it was silent. A reachable host without a daemon refuses at once.
        clock_offset_s: how far its clock is ahead of the asking host's.
    """

    # Added by the program that asks.
    problem: str | None = None
    timed_out: bool = False
    clock_offset_s: float | None = None

    # The daemon.
    node: int | None = None
    incarnation: int | None = None
    address: str = ""
    host: str = ""
    zone: str = ""
    weight: float = 0.0
    version: str = ""
    format: int = 0
    time: int | None = None
    epoch: int | None = None
    timeline: str | None = None
    refuses_etcd: bool = False
    troubles: Sequence[Trouble] = ()

    # What only the leader knows.
    leader: bool = False
    given_up_in_s: Mapping[int, float] = field(default_factory=dict)
    counters_used: Mapping[str, float] = field(default_factory=dict)
    etcd_syncs: Mapping[str, Sequence[int]] = field(default_factory=dict)

    # Its drive. Sizes are in bytes.
    objects: int = 0
    used: int = 0
    total: int = 0
    free: int = 0
    full: bool = False
    file_system: str = ""
    inodes: Mapping[str, int] | None = None
    disk_hangs_s: float = 0.0
    conversion: Mapping[str, Any] | None = None
    drive_pauses: Pauses | None = None
    work_per_s: float = 0.0
    wear_percent: int | None = None
    smart_problems: Sequence[str] = ()
    smart_amounts: Mapping[str, int] | None = None

    # Its host's file system below etcd.
    system_total: int | None = None
    system_free: int | None = None

    # The other nodes that it watches.
    pinged: Sequence[int] = ()
    silences: Mapping[int, Pauses] = field(default_factory=dict)

    # Damage.
    unreadable_blocks: int = 0
    corrupt_blocks: int = 0
    repaired_blocks: int = 0
    unrepaired_blocks: int | None = None
    restored_objects: int = 0
    unverified_objects: int = 0
    laundered_objects: int = 0
    quarantined: int = 0
    scrub: Mapping[str, Any] = field(default_factory=dict)

    # Outages and recovery.
    peering: int = 0
    log_position: int | None = None
    behind: bool = False
    suspects: int = 0
    diverged: int = 0
    uncompared: Sequence[Any] = ()
    joining: int = 0
    pulled_objects: int = 0
    pulled_bytes: int = 0
    recovery: Mapping[str, Any] = field(default_factory=dict)

    # Cold data.
    packing: Mapping[str, Any] | None = None
    stray_pools: Sequence[int] | None = None

    # The newest export of the metadata.
    export_age_s: float | None = None
    export_overdue: bool | None = None
    export_host: str | None = None

    # Its clients.
    served: Mapping[str, Any] = field(default_factory=dict)
    served_more: Mapping[str, Any] = field(default_factory=dict)
    connections: int = 0
    descriptors: Mapping[str, int] | None = None
    held_bytes: int = 0
    refused: Mapping[str, int] = field(default_factory=dict)
    older_clients: Sequence[tuple[str, int]] | None = None

    # Certificates.
    has_identity: bool = False
    strangers: Sequence[str] = ()
    identities: Sequence[str] = ()
    certificates: Mapping[str, float] = field(default_factory=dict)
    authority_until: float | None = None
    rotation: str = ""

    @property
    def answers(self) -> bool:
        """Whether the node gave this report."""
        return self.problem is None

    @property
    def was_refused(self) -> bool:
        """Whether the connection was refused, as by the host of an ended daemon or a firewall."""
        return REFUSED in (self.problem or "")

    @property
    def room(self) -> Room:
        """The size of its file system, and what it may still write."""
        return Room(self.total, self.free)

    def encode(self) -> dict[str, Any]:
        """Return the answer to STATUS. Optional keys are left out while they are None."""
        told = {name: value for name in _SENT if (value := getattr(self, name)) is not None}
        return told | {
            "authority_until": self.authority_until,
            # Releases up to 0.4 read these two in the place of `troubles`.
            "stalled": [each.text for each in self.troubles if each.code in STALLS],
            "complaints": [each.text for each in self.troubles if each.code not in STALLS],
        }

    @classmethod
    def decode(cls, answer: Status) -> NodeReport:
        """Return the report in an answer of any release. Unknown keys are ignored."""
        if isinstance(answer, NodeReport):
            return answer
        if isinstance(answer, str):
            return cls(problem=answer, timed_out=NO_ANSWER in answer)
        told = {key: value for key, value in answer.items() if key in _KNOWN and value is not None}
        told["given_up_in_s"] = {int(n): s for n, s in told.get("given_up_in_s", {}).items()}
        told["silences"] = {int(n): Pauses(*p[:4]) for n, p in told.get("silences", {}).items()}
        if "drive_pauses" in told:
            told["drive_pauses"] = Pauses(*told["drive_pauses"][:4])
        if "troubles" in told:
            told["troubles"] = tuple(Trouble(*row[:3]) for row in told["troubles"])
        else:
            told["troubles"] = tuple(_troubles_of_older(answer))
        return cls(**told)


_KNOWN = frozenset(each.name for each in fields(NodeReport)) - {"problem", "timed_out"}
_SENT = tuple(each.name for each in fields(NodeReport) if each.name in _KNOWN)
NOT_ASKED = NodeReport(problem="not asked")

Reports = Mapping[int, NodeReport]
"""By node."""
Status = NodeReport | Mapping[str, Any] | str
"""A report, or what released functions take in its place: the answer, or why there was none."""
Statuses = Mapping[int, Status]


def reports_of(statuses: Statuses) -> dict[int, NodeReport]:
    """Return a report for each node."""
    return {node: NodeReport.decode(status) for node, status in statuses.items()}


def answering(statuses: Statuses) -> dict[int, NodeReport]:
    """Return the reports of the nodes that have answered."""
    return {node: report for node, report in reports_of(statuses).items() if report.answers}


def portions_of(reports: Reports) -> dict[int, Room]:
    """Return the rooms of the nodes that answer, so that a shared file system counts once."""
    return split_shared({n: (r.file_system, r.room) for n, r in reports.items() if r.answers})


def awaited_by_removal(reports: Reports, nodes: Iterable[int]) -> set[int]:
    """Return those of `nodes` for which the last removal of unused packs has waited anywhere."""
    parts = (report.packing or {} for report in reports.values())
    waits = {why for part in parts for why in part.get("removal_waits") or ()}
    return {node for node in nodes for why in waits if REMOVAL_AWAITS.format(node) in why}


def stalled_disk(line: str) -> Trouble:
    """Decode a mount's `NAME: WHY`."""
    return Trouble("disk-stalled", line.partition(": ")[0], line)


def failing_disk(line: str) -> Trouble:
    """Decode a mount's `the flushes of NAME fail: WHY`."""
    return Trouble("flushes-fail", line.removeprefix(FLUSHES_OF).partition(" fail: ")[0], line)


def _troubles_of_older(answer: Mapping[str, Any]) -> Iterator[Trouble]:
    """Releases up to 0.4 send no codes, and mix their own lines with those of the mounts."""
    for line in answer.get("stalled") or ():
        if line.partition(": ")[0].endswith(" stripes wait"):
            yield Trouble("shard-rebuild-waits", "", line)
        elif line.startswith(("node ", "objects (")):
            yield Trouble("reads-wait", "", line)
        else:
            yield stalled_disk(line)
    for line in answer.get("complaints") or ():
        yield failing_disk(line) if line.startswith(FLUSHES_OF) else _older_complaint(line)


def _older_complaint(line: str) -> Trouble:
    for code, pattern in (
        ("node-unreachable", r" cannot reach node (\d+)"),
        ("node-slow", r"^node (\d+) is slow for "),
        ("node-fails-probe", r"^node (\d+) stays out "),
        ("segments-lost", r"^node (\d+) has lost "),
    ):
        if match := re.search(pattern, line):
            return Trouble(code, match[1], line)
    return Trouble("other", "", line)
