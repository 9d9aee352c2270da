"""The lines of /etc/crypttab, by which systemd unlocks drives at boot. Source: crypttab(5)."""

from __future__ import annotations

from pathlib import Path
from typing import NamedTuple

from sheepctl.setup import config_files

CRYPTTAB = Path("/etc/crypttab")
OPTIONS = "luks,nofail,headless=true,discard"
"""The boot waits neither for a dead drive, nor for a passphrase if the key file is wrong."""


class Line(NamedTuple):
    """One drive. `key_file` is None if it has a passphrase, a TPM or the like."""

    name: str
    key_file: Path | None


def line_of(uuid: str) -> Line | None:
    """Return the line that names a drive by its UUID. Raises TerminalError."""
    for words in config_files.rows(CRYPTTAB):
        if len(words) > 1 and uuid in words[1]:
            has_file = len(words) > 2 and words[2].startswith("/")
            return Line(words[0], Path(words[2]) if has_file else None)
    return None


def add(name: str, uuid: str, key_file: Path) -> None:
    """Add a line, unless the drive has one. Raises TerminalError."""
    if line_of(uuid) is None:
        line = f"{name} UUID={uuid} {key_file} {OPTIONS}"
        config_files.save(CRYPTTAB, config_files.with_line(config_files.read(CRYPTTAB), line))


def remove(name: str) -> None:
    """Remove the line of a mapping. Raises TerminalError."""
    lines = config_files.lines(config_files.read(CRYPTTAB))
    if (kept := [line for line in lines if config_files.fields(line)[:1] != [name]]) != lines:
        config_files.save(CRYPTTAB, "".join(kept))
