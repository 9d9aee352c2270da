"""Writing this host's files so that they survive a power cut."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from sheepfs.core.errors import SheepError, TerminalError
from sheepfs.runtime import durable


@contextmanager
def explaining(failure: str, kind: type[SheepError] = TerminalError) -> Iterator[None]:
    """Turn the block's OSError into a `kind` that reads `failure: the system's reason`."""
    try:
        yield
    except OSError as error:
        raise kind(f"{failure}: {error.strerror}") from error


def sync(*paths: Path) -> None:
    """Make those of these files and directories that exist durable. Raises TerminalError."""
    for path in filter(Path.exists, paths):
        with explaining(f"cannot sync {path}"):
            durable.sync(path)


def write(path: Path, text: str, mode: int = 0o644) -> None:
    """Replace a file of our own atomically and durably. Raises TerminalError.

    For a file that the administrator edits too, use `config_files.save`.
    """
    new = path.with_name(f".{path.name}.new")
    with explaining(f"cannot write {path}"):
        durable.make_directories(path.parent)
        new.write_text(text)
        new.chmod(mode)
        durable.replace(new, path)
