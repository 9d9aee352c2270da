"""What a report says about this host. It needs no cluster.

Always holds:
- Nothing here looks into a sheepfs mount, which may hang.
- Of a settings file, only the values of known settings are shown, and no comments.
"""

from __future__ import annotations

import os
import platform
import re
import subprocess
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from functools import partial
from importlib.metadata import distributions
from pathlib import Path

import trio

from sheepfs.admin.health.alerts.cache import Cached
from sheepfs.admin.health.report.document import PATIENCE_S, BugReport
from sheepfs.admin.health.report.redaction import REMOVED, SECRET_NAME, secrets_in_url
from sheepfs.core.errors import MALFORMED, SheepError, TerminalError
from sheepfs.runtime import service
from sheepfs.runtime.host_settings import SETTINGS, read_file
from sheephost.system.running_programs import SERVICES

ALERTS_STATE = Path("/var/lib/sheepfs-alerts")
PROGRAM_S = PATIENCE_S - 5
"""A program is ended in time for the report to keep what it has printed."""
LINE_BYTES = 500
"""Read from the end of a log file for each line that is wanted."""

COMMANDS = {
    "packages": "dpkg-query --show sheep* etcd* fuse3 qemu-system-* pve-qemu* libvirt0 systemd",
    "services": "systemctl list-units --all --full --plain sheepfs* etcd.service",
    "load": "head /proc/uptime /proc/loadavg /proc/meminfo /proc/pressure/cpu /proc/pressure/io",
    "block devices": "lsblk --output NAME,SIZE,TYPE,ROTA,MODEL,SERIAL,MOUNTPOINT",
    "file systems": "df --human-readable --print-type -t ext4 -t xfs -t btrfs -t zfs",
    "network": "ip -statistics address",
}
_OTHER_SERVICES = sorted([*SERVICES, "export", "linger", "restart", "smart", "upkeep"])
JOURNALS = {
    "the log of the storage daemons": ["--unit=sheepfs-storaged@*"],
    "the log of the mounts": ["--unit=sheepfs-mount@*"],
    "the log of the other services": [f"--unit=sheepfs-{name}" for name in _OTHER_SERVICES],
    "the log of etcd": ["--unit=etcd"],
    # Not --dmesg, which leaves out the boot that crashed.
    "the kernel's warnings": ["--priority=warning", "_TRANSPORT=kernel"],
}
"""Each is read by itself, so that a flood in one does not displace the others."""


async def add_host(report: BugReport, since: float, lines: int, logs: Iterable[str]) -> None:
    """Add this host's versions, settings and state, and the newest `lines` of each log."""
    readers: dict[str, Callable[[], str]] = {
        "versions": _versions,
        "settings of this host": _settings,
        **{title: partial(_output, *line.split()) for title, line in COMMANDS.items()},
        **{title: partial(_journal, which, since, lines) for title, which in JOURNALS.items()},
        **{f"the log {path}": partial(_tail, Path(path), lines) for path in logs},
    }
    # A program that waits for a dead drive cannot even be killed, so its thread is left behind.
    in_thread = partial(trio.to_thread.run_sync, abandon_on_cancel=True)
    await report.add("this host", {title: partial(in_thread, readers[title]) for title in readers})
    with report.attempt("the search for this host's own secrets"):
        report.secrets |= await in_thread(lambda: set(_secrets()))


def _versions() -> str:
    lines = [" ".join(os.uname()), f"{os.cpu_count()} processors"]
    with suppress(OSError):
        lines.append(platform.freedesktop_os_release()["PRETTY_NAME"])
    libraries = sorted({f"{each.name} {each.version}" for each in distributions()})
    return "\n".join([*lines, f"Python {platform.python_version()}", ", ".join(libraries)])


def _settings_files() -> list[Path]:
    own = Path(service.SETTINGS_FILE)
    paths = own, *sorted(own.parent.glob(f"{own.name}-*")), own.with_name("etcd")
    return [path for path in paths if path.exists()]


def _settings() -> str:
    lines = []
    for path in _settings_files():
        file = read_file(path)
        lines.append(f"# {path}")
        for name, value in file.values.items():
            is_known = name in SETTINGS or name.startswith("ETCD_")
            lines.append(f"{name}={value if is_known else REMOVED}")
        lines += [*file.errors, *file.warnings]
    lines.append("# the environment of this command")
    lines += [f"{name}={os.environ[name]}" for name in SETTINGS if name in os.environ]
    return "\n".join(lines)


def _secrets() -> Iterator[str]:
    """Yield the secrets that this host knows without etcd."""
    for variables in (dict(os.environ), *(read_file(path).values for path in _settings_files())):
        for name, value in variables.items():
            # Not a key file's path, which logs may name.
            if SECRET_NAME.search(name) and not name.endswith("_FILE"):
                yield value
            elif "://" in value and "@" in value:
                yield from secrets_in_url(value)
    for path in ALERTS_STATE.glob("*.json"):
        with suppress(OSError, SheepError, *MALFORMED):
            for receiver in Cached.decode(path.read_bytes()).receivers.values():
                yield from secrets_in_url(receiver.url)


def _output(*command: str) -> str:
    """Return a program's output, even if it fails. Raises TerminalError if that is nothing."""
    try:
        done = subprocess.run(
            command,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            timeout=PROGRAM_S,
            env={**os.environ, "LC_ALL": "C.UTF-8"},
        )
        output, complaint = done.stdout, done.stderr
    except FileNotFoundError:
        raise TerminalError(f"{command[0]} is not installed") from None
    except subprocess.TimeoutExpired as late:
        # Only whole lines, since the half of a secret would not be recognized.
        output = b"".join((late.stdout or b"").rpartition(b"\n")[:2])
        complaint = f"{command[0]} did not finish within {PROGRAM_S:g} s".encode()
    if complaint and not output:
        raise TerminalError(" ".join(complaint.decode(errors="replace").split()))
    return (output + complaint).decode(errors="replace")


def _journal(which: Iterable[str], since: float, lines: int) -> str:
    # Without --reverse, some versions keep the first lines after --since instead of the last.
    options = "--reverse", f"--lines={lines}", f"--since=@{max(0, int(since))}"
    try:
        text = _output("journalctl", "--all", "--output=short-iso-precise", *options, *which)
    except TerminalError as error:
        if "No data available" in str(error):  # No unit matches the pattern.
            return "-- No entries --"
        raise
    # The further lines of an entry, as in a traceback, are indented.
    entries = re.split(r"\n(?! )", text.rstrip())
    return _joined(entries[::-1], is_cut=len(entries) >= lines)


def _tail(path: Path, lines: int) -> str:
    with path.open("rb") as file:
        # A disk's data must stay out, and the secrets in a compressed log could not be found.
        if 0 in file.read(4096):
            raise TerminalError("it is not a text file")
        start = file.seek(max(0, file.seek(0, os.SEEK_END) - lines * LINE_BYTES))
        if start:
            file.readline(lines * LINE_BYTES)  # The rest of a line.
        data = file.read(lines * LINE_BYTES)
    found = data.decode(errors="replace").splitlines()
    return _joined(found[-lines:], is_cut=bool(start) or len(found) > lines)


def _joined(entries: list[str], *, is_cut: bool) -> str:
    note = ["-- Older entries are left out: a larger --lines keeps more. --"] if is_cut else []
    return "\n".join(note + entries)
