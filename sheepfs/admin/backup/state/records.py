"""What etcd keeps of schedules and backups; docs/internals/etcd.md lists the keys."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field, fields, replace
from fnmatch import fnmatchcase
from functools import cache

from sheepfs.admin.backup.state.calendar import Calendar, parse_days, parse_times, parse_zone
from sheepfs.admin.backup.state.keep import Keep
from sheepfs.core.errors import UsageError
from sheepfs.core.keys import Keys
from sheepfs.core.record_format import LATER, Record

FIRST_RETRY_S = 60
LAST_RETRY_S = 3600
VERIFY_EVERY_S = 30 * 86400
GRACE_S = 900
"""A run is overdue when it has not started this long after its slot."""
MAX_LAG_S = 26 * 3600
"""The default suits a site that backs up once a day."""


class ScheduleKeys:
    """The prefixes of the keys of schedules."""

    def __init__(self, keys: Keys) -> None:
        self.schedules = keys.schedules
        self.runs = keys.last_runs
        self.claims = keys.schedule_runs + "claims/"
        self.services = keys.schedule_runs + "services/"
        self.members = keys.schedule_runs + "disks/"
        self.freezers = keys.freezers
        self.requests = keys.freeze_requests
        self.frozen = keys.frozen


@dataclass(frozen=True, slots=True)
class ScheduleRecord(Record):
    """`schedules/<name>`: what the operator has asked for."""

    patterns: str
    """One a line."""
    every_s: int = 0
    at: str = ""
    days: str = ""
    zone: str = "UTC"
    freeze: bool = False
    keep: dict[str, str] = field(default_factory=dict)
    """The fields of `Keep`."""
    backup: str = ""
    standby: str = ""
    max_lag_s: int = 0
    paused: bool = False
    promoted: bool = False
    verify_every_s: int = field(default=VERIFY_EVERY_S, metadata=LATER)
    """In about this time its runs read all its backups back; 0: never."""
    since: float = field(default=0.0, metadata=LATER, compare=False)
    """When it got its patterns and its target."""
    keep_snapshots: int = field(default=0, metadata=LATER)
    """If set, the cluster keeps only this many snapshots of each disk, and `keep` applies to the
    backups alone."""

    def calendar(self) -> Calendar:
        """Return when it is due. Raises UsageError."""
        if bool(self.every_s) == bool(self.at):
            raise UsageError("say when it runs: either --at 02:00 or --every 15m")
        times, days = parse_times(self.at), parse_days(self.days)
        return Calendar(self.every_s, times, days, parse_zone(self.zone))

    def deadlines(self) -> Callable[[float], float]:
        """Return a function from the time of a backup to when the next one must be complete."""
        if self.max_lag_s:
            return lambda last: last + self.max_lag_s
        try:
            calendar, spare_s = self.calendar(), 0
        except UsageError:  # This host lacks the time zone, which is less than a day off.
            calendar, spare_s = replace(self, zone="UTC").calendar(), 86400
        allowed_s = min(max(calendar.interval_s / 2, GRACE_S), 86400) + spare_s
        following, step_s = cache(calendar.following), self.every_s or 60
        # Between two steps there is no slot, so thousands of disks share a few results.
        return lambda last: following(last // step_s * step_s) + allowed_s

    def retention(self) -> Keep:
        """Return what it keeps."""
        return Keep(**{rule.name: int(self.keep.get(rule.name, 0)) for rule in fields(Keep)})

    def matches(self, disk: str) -> bool:
        """Return whether it covers a disk; `.raw` is optional, and `*` also matches `/`."""
        names = (disk, disk.removesuffix(".raw"))
        return any(fnmatchcase(name, each) for each in self.patterns.split("\n") for name in names)


@dataclass(frozen=True, slots=True)
class RunRecord(Record):
    """`schedule-runs/last/<name>`: the latest run, and the outcome of the last attempt that ended.

    An outcome stays while the next attempt runs, so that a lasting problem is reported once.
    """

    slot: float = 0.0
    """The last one that needs no other run."""
    tag: str = ""
    """Of the run's snapshots. Whoever finishes or retries the run uses the same."""
    host: str = ""
    started: float = 0.0
    is_open: bool = False
    """An attempt has started and not ended. Without a claim, its runner has died."""
    ended: float = 0.0
    succeeded: float = 0.0
    failures: int = 0
    """Failed attempts since the last success."""
    disks: int = 0
    errors: dict[str, str] = field(default_factory=dict)
    """By disk or step, up to a limit. They are retried."""
    warnings: dict[str, str] = field(default_factory=dict)
    """By disk: why its snapshot is less consistent than asked for. No retry changes that."""
    note: str = ""
    has_conflict: bool = False
    as_of: float = 0.0
    """Of a standby: the time of the newest backup, when all disks were last up to date."""
    verified_to: str = field(default="", metadata=LATER)
    """Where in the target the next run goes on verifying."""
    verified_by: str = field(default="", metadata=LATER)
    """The tag of the last run that has verified its share."""
    older_to: str = field(default="", metadata=LATER)
    older_at: float = field(default=0.0, metadata=LATER)
    """Where and when verifying stopped in the data that only older points need."""
    tend_by: float = field(default=0.0, metadata=LATER)
    """From when on a run looks at all points, even if it has stored nothing."""
    damage: str = field(default="", metadata=LATER)
    """Which of its points are known to be damaged."""
    failed: int = field(default=0, metadata=LATER)
    """The number of errors, with those beyond the limit."""
    over_quota: str = field(default="", metadata=LATER)
    """The first disk whose error is a folder's quota."""
    clock: str = field(default="", metadata=LATER)
    """Why the last run expired nothing: which clocks disagreed. Empty if they agreed."""
    codes: dict[str, str] = field(default_factory=dict)
    """The `ErrorCode` of those `errors` that have one."""
    too_large: str = field(default="", metadata=LATER)
    """The VMs that have too many disks for a complete set."""
    gaps: dict[str, str] = field(default_factory=dict)
    """By the name of a VM, up to a limit: which of its data the run has not backed up."""
    gap_count: int = field(default=0, metadata=LATER)
    """The number of VMs with gaps, with those beyond the limit."""
    gap_digest: str = field(default="", metadata=LATER)
    """Changes when any gap does, also beyond the limit."""
    strayed: dict[str, str] = field(default_factory=dict)
    """By the key of a VM that has moved to disks outside the schedule: its host and the ids of its
    former disks, with spaces between. The snapshots that show this expire, so runs pass it on."""
    silent_hosts: dict[str, str] = field(default_factory=dict)
    """By host, up to a limit: why it has not told its VMs, although the run needed them."""
    silent_count: int = field(default=0, metadata=LATER)
    """The number of such hosts, with those beyond the limit."""
    unexplained: dict[str, str] = field(default_factory=dict)
    """By one of `silent_hosts`: the covered disks that it holds, and that are of no known VM."""

    @property
    def retry_at(self) -> float | None:
        """When a failed run is tried again."""
        if not self.failures:
            return None
        return self.ended + min(FIRST_RETRY_S << min(self.failures - 1, 10), LAST_RETRY_S)


@dataclass(frozen=True, slots=True)
class HostRecord(Record):
    """Leased: `schedule-runs/claims/<name>`, a runner; `services/<id>` and `freezers/<id>`."""

    host: str
    level: int = field(default=0, metadata=LATER)
    """The service's protocol level; releases up to 0.4 do not tell it."""


@dataclass(frozen=True, slots=True)
class FrozenRecord(Record):
    """`schedule-runs/frozen/<id>`: put before a guest is frozen, and deleted once it is thawed."""

    host: str
    service: str
    name: str
    uuid: str = ""
    """Of a libvirt domain."""
    socket: str = ""
    """Of the guest agent, without libvirt."""
    error: str = ""
    """Why the thaw has failed."""


@dataclass(frozen=True, slots=True)
class Member(Record):
    """`schedule-runs/disks/<schedule>/<vdi>`."""

    schedule: str
    vdi: int
    target: str
    received: float = 0.0
    """On a standby: when the snapshot of the last applied backup was taken."""
    is_released: bool = False
    """On a standby: no later backup is expected."""
    point: str = field(default="", metadata=LATER)
    """On a standby: the id of the last applied backup."""


@dataclass(frozen=True, slots=True)
class LastBackup(Record):
    """`backups/<target>/<vdi>`: the last good backup of a disk, and a failure since then."""

    target: str
    vdi: int
    point: str = ""
    """Its id; empty if there has been no good backup."""
    tag: str = ""
    snapshot: int = 0
    created: float = 0.0
    """When its snapshot was taken."""
    error: str = ""
    failed_at: float = 0.0
    code: str = field(default="", metadata=LATER)
    """The `ErrorCode` of `error`."""
