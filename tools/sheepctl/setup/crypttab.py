"""The lines of /etc/crypttab, by which systemd unlocks drives at boot. Source: crypttab(5)."""

from __future__ import annotations

import stat
from pathlib import Path
from typing import NamedTuple

from sheepctl.setup.steps import write
from sheepfs.core.errors import TerminalError

CRYPTTAB = Path("/etc/crypttab")
OPTIONS = "luks,nofail,headless=true,discard"
"""The boot waits neither for a dead drive, nor for a passphrase if the key file is wrong."""


class Line(NamedTuple):
    """One drive. `key_file` is None if it has a passphrase, a TPM or the like."""

    name: str
    key_file: Path | None


def line_of(uuid: str) -> Line | None:
    """Return the line that names a drive by its UUID. Raises TerminalError."""
    for words in map(str.split, _read()):
        if len(words) > 1 and not words[0].startswith("#") and uuid in words[1]:
            has_file = len(words) > 2 and words[2].startswith("/")
            return Line(words[0], Path(words[2]) if has_file else None)
    return None


def add(name: str, uuid: str, key_file: Path) -> None:
    """Add a line, unless the drive has one. Raises TerminalError."""
    if line_of(uuid) is None:
        _write([*_read(), f"{name} UUID={uuid} {key_file} {OPTIONS}"])


def remove(name: str) -> None:
    """Remove the line of a mapping. Raises TerminalError."""
    lines = _read()
    if (kept := [line for line in lines if line.split()[:1] != [name]]) != lines:
        _write(kept)


def _read() -> list[str]:
    try:
        return CRYPTTAB.read_text().splitlines() if CRYPTTAB.exists() else []
    except (OSError, UnicodeError) as error:
        raise TerminalError(f"cannot read {CRYPTTAB}: {error}") from error


def _write(lines: list[str]) -> None:
    mode = stat.S_IMODE(CRYPTTAB.stat().st_mode) if CRYPTTAB.exists() else 0o644
    write(CRYPTTAB, "".join(f"{line}\n" for line in lines), mode)
