"""The settings of a host, in /etc/default/sheepfs: which there are, and how the file is read.

systemd reads the same file for the services. It takes a comment after a value for a part of that
value, drops a first line that begins with a byte order mark, and takes a no-break space for a
letter. `correct_service` undoes all three.

Always holds:
- `SETTINGS` names every setting of every program. A test compares the units and
  docs/reference/settings.md with it.
- Other variables, such as a proxy's address, may be in the file too.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, MutableMapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import NamedTuple

from sheepfs.core.errors import UsageError
from sheepfs.core.quoting import excerpt

BYTE_ORDER_MARK = "\ufeff"
UNIT_VARIABLE = "SHEEPFS_UNIT"
"""Each of our units sets this variable to its own name."""
TRIAL_VARIABLE = "SHEEPFS_TRIAL"
"""`sheepctl host restart` sets this variable to an empty directory; see `trial_directory`."""
LEAST_PREALLOCATE_MIB = 64
"""A quarter of it is a node's log, and half of the log must hold a whole object."""
LEAST_INDEX_CACHE_MIB = 32


class Setting(NamedTuple):
    """A variable of the settings file."""

    meaning: str
    command: str = ""
    """The command that gets the value on its command line; empty if programs read the variable."""
    is_argument: bool = False
    """The value is the command's first argument, instead of its last options."""


def _options(command: str) -> Setting:
    return Setting(f"options of `{command}`", command)


SETTINGS = {
    "SHEEPFS_ETCD": Setting("etcd's members, as `HOST:PORT[,…]` (default: 127.0.0.1:2379)"),
    "SHEEPFS_CLUSTER": Setting("the cluster's name in etcd (default: `default`)"),
    "SHEEPFS_IDENTITY": Setting("the directory with this host's certificate"),
    "SHEEPFS_RACK": Setting("the rack of this host's nodes"),
    "SHEEPFS_NETWORK": Setting("the storage network of this host's nodes, such as 10.1.0.0/24"),
    "SHEEPFS_PREALLOCATE_MIB": Setting(
        f"the most space that an empty node takes; at least {LEAST_PREALLOCATE_MIB}"
    ),
    "SHEEPFS_INDEX_CACHE_MIB": Setting(
        f"the most memory in which a node caches its index; at least {LEAST_INDEX_CACHE_MIB}"
    ),
    "SHEEPFS_KERNELS": Setting("`0` replaces the compiled C modules with slower Python code"),
    "STORAGED_OPTIONS": _options("sheepfs-storaged"),
    "MOUNT_OPTIONS": _options("sheepfs"),
    "LINGER_OPTIONS": _options("sheepctl host linger"),
    "ALERTS_OPTIONS": _options("sheepctl alert serve"),
    "SCHEDULER_OPTIONS": _options("sheepctl schedule serve"),
    "CONSOLE_OPTIONS": _options("sheepfs-console"),
    "EBS_OPTIONS": _options("sheepfs-ebs"),
    "EBS_MOUNT": Setting(
        "the mount of the EBS service (default: /mnt/vdis)", "sheepfs-ebs", is_argument=True
    ),
    "CSI_OPTIONS": _options("sheepfs-csi"),
    "CSI_MOUNT": Setting(
        "the mount of the CSI driver (default: /mnt/vdis)", "sheepfs-csi", is_argument=True
    ),
}
CLUSTER_SETTINGS = ("SHEEPFS_ETCD", "SHEEPFS_CLUSTER", "SHEEPFS_IDENTITY")

_QUOTED = r""""[^"]*"?|'[^']*'?"""
"""As for systemd, a quote that is never closed runs to the end of the text."""
_WORD = rf"(?:\\.|{_QUOTED}|\S)+"
_UNUSUAL_SPACE = r"[^\S \t]"
"""Such as the no-break space in a line that was copied from a web page."""
_UNDECODABLE = "\ufffd"
"""Stands for bytes that are not UTF-8. They do no harm in a comment."""


@dataclass
class SettingsFile:
    """The content of a settings file."""

    values: dict[str, str] = field(default_factory=dict)
    misread: set[str] = field(default_factory=set)
    """The names whose values systemd gets wrong."""
    errors: list[str] = field(default_factory=list)
    """Mistakes that could send a program to the wrong cluster."""
    warnings: list[str] = field(default_factory=list)

    def checked(self) -> dict[str, str]:
        """Return the values. Raises UsageError if the file has errors."""
        if self.errors:
            raise UsageError(self.errors[0])
        return self.values


def read_file(path: str | Path) -> SettingsFile:
    """Read a settings file, and collect its mistakes. A missing file sets nothing."""
    found = SettingsFile()
    try:
        text = Path(path).read_text(encoding="utf-8", errors="replace")
    except FileNotFoundError:
        return found
    except OSError as error:
        return SettingsFile(errors=[f"cannot read {path}: {error}"])
    for saved in text.replace("\\\n", "").split("\n"):
        line = saved.removeprefix(BYTE_ORDER_MARK).strip()
        if not line or line[0] in "#;":
            continue
        if _UNDECODABLE in _without_comment(line):
            return SettingsFile(errors=[f"cannot read {path}: {excerpt(line)} is not UTF-8"])
        match = re.fullmatch(r"""(\w+)\s*=\s*(["']?)(.*)\2""", _without_comment(line))
        if match is None:
            found.errors.append(f"{path}: {excerpt(line)} is not of the form NAME=VALUE")
            continue
        found.values[match[1]] = match[3].strip()
        if match[0] != saved.strip() or re.search(_UNUSUAL_SPACE, saved):
            found.misread.add(match[1])
    for name in sorted(found.values.keys() - SETTINGS.keys()):
        _note_unknown(found, name, f"{path}: there is no {name}")
    return found


def _without_comment(line: str) -> str:
    for match in re.finditer(rf"{_QUOTED}|(\s#)", line):
        if match[1]:
            return line[: match.start()].rstrip()
    return line


def _note_unknown(found: SettingsFile, name: str, problem: str) -> None:
    """Record a problem if an unknown name seems to be meant for sheepfs."""
    from difflib import get_close_matches  # Imported late: few files need it.

    (meant,) = get_close_matches(name.upper(), SETTINGS, n=1, cutoff=0.85) or [""]
    if meant in CLUSTER_SETTINGS and meant not in found.values:
        found.errors.append(f"{problem}, only {meant}")
    elif meant:
        found.warnings.append(f"{problem}, so that line has no effect. Did you mean {meant}?")
    elif name.startswith("SHEEPFS_") or name.endswith(("_OPTIONS", "_OPTS", "_ARGS")):
        found.warnings.append(f"{problem}, so that line has no effect")


def preallocation_bytes(value: str) -> int:
    """Parse the value of SHEEPFS_PREALLOCATE_MIB. Raises UsageError."""
    return _parse_mib("SHEEPFS_PREALLOCATE_MIB", value, LEAST_PREALLOCATE_MIB)


def index_cache_bytes(value: str) -> int:
    """Parse the value of SHEEPFS_INDEX_CACHE_MIB. Raises UsageError."""
    return _parse_mib("SHEEPFS_INDEX_CACHE_MIB", value, LEAST_INDEX_CACHE_MIB)


def _parse_mib(name: str, value: str, least: int) -> int:
    if not value.isdecimal() or int(value) < least:
        raise UsageError(f"{name} must be a number, at least {least}, not {value!r}")
    return int(value) << 20


def split_options(value: str) -> list[str]:
    """Split a value into arguments, at every kind of space that is not quoted."""
    return _unquoted(re.findall(_WORD, value))


def _split_as_systemd(value: str) -> list[str]:
    """Split a value as systemd splits `$NAME` in a command: only at the spaces of ASCII."""
    return _unquoted(re.findall(_WORD, value, re.ASCII))


def _unquoted(words: Iterable[str]) -> list[str]:
    return [re.sub(r"""\\(.)|"([^"]*)"?|'([^']*)'?""", r"\1\2\3", word) for word in words]


def files_of_unit(host_file: str, unit: str) -> list[str]:
    """Return the settings files of a unit. A later file overrides an earlier one."""
    own = re.fullmatch(r"sheepfs-(storaged|mount)@(.+)\.service", unit)
    return [host_file, f"{host_file}-{own[1]}-{own[2]}"] if own else [host_file]


def correct_service(
    files: Iterable[SettingsFile], environment: MutableMapping[str, str], argv: Sequence[str]
) -> list[str]:
    """Correct the variables that systemd has misread, and return the corrected command line."""
    program, *words = argv
    sources = {name: file for file in files for name in file.values}
    for name, file in sources.items():
        if name not in file.misread or name not in SETTINGS:
            continue
        setting, given, meant = SETTINGS[name], environment.get(name, ""), file.values[name]
        environment[name] = meant
        command = setting.command.split()
        if not command or [Path(program).name, *words][: len(command)] != command:
            continue
        # An operator's drop-in may have a command line without the variable. Leave that alone.
        if setting.is_argument:
            words = [meant, *words[1:]] if words[:1] == [given] else words
        else:
            appended = _split_as_systemd(given)
            start = len(words) - len(appended)
            if words[start:] == appended:
                words[start:] = split_options(meant)
    return [program, *words]
