"""What sheepfs has stored on a drive, and whether a cluster may use that drive.

Always holds:
- Only a directory with a superblock is erased. The superblock goes last, so that a command that
  was interrupted finds the same node there again.
- A drive with the data of another cluster is refused, never erased.
- The directory of a running storage daemon is never erased.
"""

from __future__ import annotations

import os
import tempfile
from collections.abc import Collection
from contextlib import suppress
from pathlib import Path

from sheepctl.setup import host_plan
from sheepctl.setup.steps import run, sync
from sheepfs.core.errors import SheepError, TerminalError, UsageError
from sheepfs.core.quoting import quoted
from storaged.offline.readonly import ReadOnlyDisk
from storaged.store import superblock
from storaged.store.superblock import Superblock


def content_of(drive: Path) -> Superblock | None:
    """Return the superblock on a device or in a directory; None if it has none.

    Raises UsageError: the drive cannot be read.
    """
    try:
        if os.path.isdir(drive):
            return superblock.read(ReadOnlyDisk(drive))
        return _on_device(drive) if host_plan.is_formatted(drive) else None
    except (SheepError, OSError) as error:
        raise UsageError(f"cannot read {drive}: {error}") from error


def _on_device(device: Path) -> Superblock | None:
    # Not a TemporaryDirectory: if the unmount failed, its cleanup would delete the drive's files.
    directory = Path(tempfile.mkdtemp(prefix="sheepctl-", dir="/run"))
    try:
        try:
            run("mount", "-o", "ro", device, directory)
        except TerminalError:
            # Linux refuses a read-only mount of a file system that is mounted for writing.
            run("mount", device, directory)
        return superblock.read(ReadOnlyDisk(directory))
    finally:
        host_plan.unmount(directory)
        directory.rmdir()


def node_on(drive: Path, cluster: str) -> int | None:
    """Return the node whose data is on a drive; None if the drive is unused.

    Args:
        cluster: the id of the cluster that is to use the drive; empty if it does not exist yet.

    Raises:
        UsageError: the drive has another cluster's data, or cannot be read.
    """
    found = content_of(drive)
    if found and found.cluster != cluster:
        raise UsageError(
            f"{drive} has data of another sheepfs cluster ({found.cluster}). {_how_to_erase(drive)}"
        )
    return found.node if found else None


def _how_to_erase(drive: Path) -> str:
    line = f"rm -r {quoted(drive)}/*" if os.path.isdir(drive) else f"wipefs --all {quoted(drive)}"
    return f"If nothing on it is needed, erase it: {line}"


def erasure_warning(drive: Path, node: int | None, removed: Collection[int]) -> str:
    """Say what using a drive would erase; empty if it has no data of a removed node."""
    if node not in removed:
        return ""
    return (
        f"{drive} has the old data of node {node}, which was removed from the cluster. That data"
        " will be erased, and the drive will join as a new node."
    )


def erase(place: Path) -> None:
    """Empty a data directory, if it has a superblock. Raises TerminalError."""
    if not host_plan.has_node(place):
        return
    try:
        with suppress(FileNotFoundError):
            os.close(ReadOnlyDisk(place).lock(superblock.LOCK))
        for entry in place.iterdir():
            if entry.name not in (superblock.NAME, "lost+found"):
                run("rm", "-rf", "--one-file-system", "--preserve-root=all", entry)
        sync(place)
        (place / superblock.NAME).unlink()
    except BlockingIOError as error:
        raise TerminalError(f"a storage daemon still uses {place}: stop it first") from error
    except OSError as error:
        raise TerminalError(f"cannot erase {place}: {error.strerror}") from error
    sync(place)
