"""Writing this host's files so that they survive a power cut."""

from __future__ import annotations

from pathlib import Path

from sheepfs.core.errors import TerminalError
from sheepfs.runtime import durable


def sync(*paths: Path) -> None:
    """Make those of these files and directories that exist durable. Raises TerminalError."""
    for path in filter(Path.exists, paths):
        try:
            durable.sync(path)
        except OSError as error:
            raise TerminalError(f"cannot sync {path}: {error.strerror}") from error


def write(path: Path, text: str, mode: int = 0o644) -> None:
    """Replace a file of our own atomically and durably. Raises TerminalError.

    For a file that the administrator edits too, use `config_files.save`.
    """
    new = path.with_name(f".{path.name}.new")
    try:
        durable.make_directories(path.parent)
        new.write_text(text)
        new.chmod(mode)
        durable.replace(new, path)
    except OSError as error:
        raise TerminalError(f"cannot write {path}: {error.strerror}") from error
