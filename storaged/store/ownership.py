"""Telling a data directory with the wrong owner from a drive that has failed."""

from __future__ import annotations

import os
import pwd
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

from sheepfs.core.quoting import quoted


def explain_denial(data_dir: Path) -> str:
    """Say why this user was denied access to a data directory, and what to do about it."""
    me = _user(os.geteuid())
    problem = f"the daemon's user {me} has no permission to use {data_dir}"
    with suppress(OSError):
        for path in _paths(data_dir):
            if (owner := path.stat().st_uid) != os.geteuid():
                problem = f"{path} belongs to user {_user(owner)}, but the daemon runs as {me}"
                break
    chown = f"chown -R {me} {quoted(data_dir)}/"
    with suppress(OSError):
        if not os.listdir(data_dir):
            return (
                f"{problem}. The directory is empty: if a drive belongs there, mount it. If that"
                f" drive is gone for good, run `sheepctl drive remove {quoted(data_dir)}`. To start"
                f" a new node there, run `{chown}`"
            )
    return f"{problem}. The drive has not failed: check the permissions, or run `{chown}`"


def _paths(data_dir: Path) -> Iterator[Path]:
    yield data_dir
    for pattern in ("*", "*/*"):
        yield from (path for path in data_dir.glob(pattern) if "lost+found" not in path.parts)


def _user(uid: int) -> str:
    try:
        return pwd.getpwuid(uid).pw_name
    except KeyError:
        return str(uid)
