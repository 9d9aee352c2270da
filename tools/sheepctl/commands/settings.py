"""`sheepctl settings`: all settings of the cluster, and the commands that change them.

It only reads etcd, so it works with any certificate, and while nodes are down.
"""

from __future__ import annotations

from argparse import Namespace
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from itertools import zip_longest
from textwrap import wrap
from typing import Any

from sheepctl.output import print_json, print_table
from sheepfs.admin.base.session import Session, open_session
from sheepfs.admin.base.settings import (
    CLASSES,
    DISKS,
    ENCRYPTION,
    EXPORTS,
    FLAPPING,
    GROUPS,
    HUNG_DISKS,
    PACKING,
    QUARANTINE,
    RECOVERY,
    SCRUB,
    SECURITY,
    Setting,
)
from sheepfs.admin.base.text import printable
from sheepfs.admin.cold.pools import get_packing
from sheepfs.admin.platforms.ebs import records as ebs_records
from sheepfs.core.pools import ANY, describe_pool
from sheepfs.core.records import SCRUB_RATE, SCRUB_RATE_AS_LIMIT
from sheepfs.runtime.units import format_duration, format_size, parse_duration

VALUE_COLUMNS = 12
"""A longer value continues on the next line, so that the table fits 100 columns."""
EBS = Setting(ebs_records.SETTINGS, ebs_records.EbsSettings())


def _yes_or_no(value: bool) -> str:
    return "yes" if value else "no"


def _duration(seconds: float) -> str:
    """Format a time without the rounding of `format_duration`, which would show 0.4 s as 0 s."""
    text = format_duration(seconds)
    return text if parse_duration(text) == seconds else f"{seconds:.10g} s"


def _days(days: float) -> str:
    return f"{days:g} d"


def _rate_or(otherwise: str) -> Callable[[int | None], str]:
    return lambda rate: otherwise if rate is None else f"{format_size(rate)}/s"


def _scrub_limit(stored: int) -> int | None:
    """Return the limit that was asked for; None if the rate is automatic."""
    if stored == SCRUB_RATE:
        return None
    return SCRUB_RATE if stored == SCRUB_RATE_AS_LIMIT else stored


def _groups_by_pool(stored: dict[str, str]) -> dict[str, int]:
    return {describe_pool(int(pool)): int(count) for pool, count in sorted(stored.items())}


def _groups(counts: dict[str, int]) -> str:
    return ", ".join(f"{count} for {pool}" for pool, count in counts.items()) or "none"


@dataclass(frozen=True, slots=True)
class Entry:
    """One field of a setting.

    Attributes:
        command: what changes it, after `sheepctl`; empty if no command does.
        show: turns the value into text.
        decode: turns what etcd stores into the value, as JSON has it.
    """

    setting: Setting[Any]
    field: str
    meaning: str
    command: str
    show: Callable[[Any], str] = str
    decode: Callable[[Any], Any] = lambda stored: stored

    @property
    def name(self) -> str:
        """Its name for programs."""
        return f"{self.setting.name}.{self.field}"

    @property
    def default(self) -> Any:
        """The value that holds until somebody changes it."""
        return self.decode(getattr(self.setting.default, self.field))


ENTRIES = (
    Entry(DISKS, "copies", "copies of new disks", "cluster copies N"),
    Entry(
        CLASSES,
        "hot",
        "drives for disks without a class",
        "cluster hot-class CLASS",
        decode=lambda stored: stored or ANY,
    ),
    Entry(
        GROUPS,
        "auto",
        "placement groups split as needed",
        "cluster groups --auto on|off",
        _yes_or_no,
    ),
    Entry(
        GROUPS,
        "at_least",
        "minimum of placement groups",
        "cluster groups N",
        _groups,
        _groups_by_pool,
    ),
    Entry(
        RECOVERY, "paused", "recovery is paused", "cluster recovery --pause|--resume", _yes_or_no
    ),
    Entry(RECOVERY, "parallel", "objects a node recovers at once", "cluster recovery --parallel N"),
    Entry(
        RECOVERY,
        "bandwidth",
        "recovery's limit on each node",
        "cluster recovery --bandwidth SIZE",
        _rate_or("unlimited"),
        decode=lambda stored: stored or None,
    ),
    Entry(
        RECOVERY,
        "out_after_s",
        "give up a node that is down after",
        "cluster recovery --out-after TIME",
        _duration,
    ),
    Entry(
        RECOVERY,
        "peer_wait_s",
        "wait for nodes after a total outage",
        "cluster recovery --peer-wait TIME",
        _duration,
    ),
    Entry(FLAPPING, "returns", "returns before a node has to wait", "node flapping --returns N"),
    Entry(
        FLAPPING,
        "longest_s",
        "longest wait of a flapping node",
        "node flapping --longest SECONDS",
        _duration,
    ),
    Entry(
        FLAPPING,
        "slow_s",
        "margin before a node counts as slow",
        "node flapping --slow MILLISECONDS",
        lambda seconds: f"{seconds * 1000:g} ms",
    ),
    Entry(
        HUNG_DISKS,
        "limit_s",
        "a drive counts as hung after",
        "node flapping --disk SECONDS",
        _duration,
    ),
    Entry(
        QUARANTINE,
        "keep_s",
        "keep objects in quarantine for",
        "node quarantine --keep TIME",
        _duration,
    ),
    Entry(SCRUB, "enabled", "scrubbing is on", "scrub pause|resume", _yes_or_no),
    Entry(
        SCRUB,
        "rate",
        "scrubbing's limit on each node",
        "scrub set --rate SIZE",
        _rate_or("auto"),
        _scrub_limit,
    ),
    Entry(
        SCRUB, "deep_days", "scrubbing reads all data every", "scrub set --deep-days DAYS", _days
    ),
    Entry(
        SCRUB,
        "light_days",
        "scrubbing compares copies every",
        "scrub set --light-days DAYS",
        _days,
    ),
    Entry(PACKING, "paused", "packing of cold data is paused", "cold pause|resume", _yes_or_no),
    Entry(
        PACKING,
        "default_pool",
        "default cold pool",
        "cold default POOL",
        lambda name: name or "none",
        decode=lambda stored: stored or None,
    ),
    Entry(
        PACKING,
        "default_after_s",
        "data moves to that pool after",
        "cold default POOL --after TIME",
        _duration,
    ),
    Entry(
        SECURITY,
        "required",
        "certificates are required",
        "cluster security --require|--open",
        _yes_or_no,
    ),
    Entry(
        SECURITY,
        "etcd_users",
        "etcd limits access by role",
        "cluster security --limit-etcd",
        _yes_or_no,
    ),
    Entry(
        ENCRYPTION, "required", "new drives are encrypted", "cluster security --encrypt", _yes_or_no
    ),
    Entry(
        EXPORTS,
        "since",
        "metadata exports are expected",
        "metadata backup [--off]",
        _yes_or_no,
        bool,
    ),
    Entry(EBS, "region", "EBS region", ""),
    Entry(EBS, "zones", "EBS availability zones", ""),
    Entry(EBS, "encrypted_disks", "EBS reports volumes as encrypted", "", _yes_or_no),
)


async def settings(arguments: Namespace) -> int:
    async with open_session(arguments) as session:
        values = await _values(session)
    if arguments.json:
        print_json([_facts(entry, values[entry.name]) for entry in ENTRIES])
    else:
        rows = [row for entry in ENTRIES for row in _rows(entry, values[entry.name])]
        print_table(("SETTING", "VALUE", "DEFAULT", "TO CHANGE IT: sheepctl …"), rows)
    return 0


async def _values(session: Session) -> dict[str, Any]:
    """Return the value of each entry, by its name."""
    used = {entry.setting.name: entry.setting for entry in ENTRIES}
    records = {name: await setting.get(session) for name, setting in used.items()}
    values = {
        entry.name: entry.decode(getattr(records[entry.setting.name], entry.field))
        for entry in ENTRIES
    }
    # The record has only the pool's number, and users know its name.
    values["packing.default_pool"] = (await get_packing(session)).default_pool
    return values


def _facts(entry: Entry, value: Any) -> dict[str, Any]:
    return {
        "name": entry.name,
        "meaning": entry.meaning,
        "value": value,
        "default": entry.default,
        "command": f"sheepctl {entry.command}" if entry.command else None,
    }


def _rows(entry: Entry, value: Any) -> Iterator[tuple[str, ...]]:
    lines = wrap(printable(entry.show(value)), VALUE_COLUMNS)
    command = entry.command or "(set by the first sheepfs-ebs)"
    return zip_longest([entry.meaning], lines, [entry.show(entry.default)], [command], fillvalue="")
