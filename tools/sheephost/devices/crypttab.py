"""The lines of /etc/crypttab, by which systemd unlocks drives at boot. Source: crypttab(5)."""

from __future__ import annotations

import os
from collections.abc import Mapping
from pathlib import Path
from typing import NamedTuple

from sheephost.machine import config_files
from sheephost.machine.machine import Machine

OPTIONS = "luks,nofail,headless=true,discard"
"""The boot waits neither for a dead drive, nor for a passphrase if the key file is wrong."""


class Line(NamedTuple):
    """One drive. `key_file` is None if it has a passphrase, a TPM or the like."""

    name: str
    key_file: Path | None


class Entry(NamedTuple):
    """All columns of a line. An option without a value has an empty one."""

    name: str
    source: str
    key_file: Path | None
    options: Mapping[str, str]


def entries(machine: Machine) -> list[Entry]:
    """Return all lines. Raises TerminalError."""
    return [_entry(*words[:4]) for words in config_files.rows(machine.crypttab) if len(words) > 1]


def _entry(name: str, source: str, key: str = "none", options: str = "") -> Entry:
    pairs = (option.partition("=") for option in options.split(","))
    key_file = Path(key) if key.startswith("/") else None
    return Entry(name, source, key_file, {option: value for option, _, value in pairs})


def implied_key_file(machine: Machine, name: str) -> Path | None:
    """Return the key file that the boot finds for a mapping whose line names none."""
    files = (directory / f"{name}.key" for directory in machine.boot_key_dirs)
    return next(filter(os.path.lexists, files), None)


def line_of(machine: Machine, uuid: str) -> Line | None:
    """Return the line that names a drive by its UUID. Raises TerminalError."""
    lines = (Line(one.name, one.key_file) for one in entries(machine) if uuid in one.source)
    return next(lines, None)


def add(machine: Machine, name: str, uuid: str, key_file: Path) -> None:
    """Add a line, unless the drive has one. Raises TerminalError."""
    if line_of(machine, uuid) is None:
        replace(machine, name, uuid, key_file)


def replace(machine: Machine, name: str, uuid: str, key_file: Path) -> None:
    """Add a line in place of those that are garbled forms of it. Raises TerminalError."""

    def is_garbled_form(line: str) -> bool:
        words = config_files.fields(line)
        has_our_key = len(words) > 2 and uuid in words[1] and words[2] == str(key_file)
        return words[:1] == [name] or has_our_key

    lines = config_files.lines(config_files.read(machine.crypttab))
    kept = "".join(line for line in lines if not is_garbled_form(line))
    new = f"{name} UUID={uuid} {key_file} {OPTIONS}"
    config_files.save(machine.crypttab, config_files.with_line(kept, new))


def remove(machine: Machine, name: str) -> None:
    """Remove the line of a mapping. Raises TerminalError."""
    lines = config_files.lines(config_files.read(machine.crypttab))
    if (kept := [line for line in lines if config_files.fields(line)[:1] != [name]]) != lines:
        config_files.save(machine.crypttab, "".join(kept))
