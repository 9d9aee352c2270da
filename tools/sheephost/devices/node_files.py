"""Which files in a data directory a node wrote. Source: docs/internals/on-disk.md.

Always holds:
- A file is the node's only if a node uses its name at that place. All else is somebody else's.
- No link is followed, and no mount point is crossed.
"""

from __future__ import annotations

import os
import re
import shutil
from collections.abc import Iterable, Iterator
from contextlib import suppress
from pathlib import Path

from sheephost.devices.devices import erasure_on
from sheephost.machine.machine import Machine
from sheephost.plan.plan import Erasure

RELEASED = "released"
"""An empty file by which `sheepctl leave` records that the cluster no longer needs this node."""
EXPORT = r"[0-9]+-[0-9]{8}T[0-9]{6}Z((\.pinned)?\.json|\.increments)|\.lock|\.new"
"""The names in a directory with exports of the metadata."""
_GROUPED = r"(objects|packs|quarantine\.packs)"
_DIRECTORIES = re.compile(
    rf"segments|tables|tmp|quarantine|metadata|{_GROUPED}(/[0-9]+(/[0-9a-f]{{4,}})?)?"
)
_FILE_PATTERNS = (
    r"sheepfs\.json|lock|tokens\.log|scrub\.json|quarantine\.json|cluster-map(-deltas)?",
    rf"etcd-memory|history|log|watermark|summaries|{RELEASED}",
    r"(manifest|diverged|overruled|segments/[0-9]+|tables/[0-9]+)(\.second)?",
    rf"({_GROUPED}/[0-9]+/[0-9a-f]+|quarantine)/[0-9a-f]{{16}}(\.[0-9a-f]+|\.base)*",
    rf"metadata/({EXPORT})",
    r"dirty\.log|intent\.log|intent\.unlabelled|index",  # The old format.
    r"tmp/[^/]+",  # The daemon itself deletes these at each start.
)
_FILES = re.compile("|".join(_FILE_PATTERNS))


def own_entries(machine: Machine, place: Path) -> Iterator[Path]:
    """Yield a node's files, and each of its directories after the content. Raises OSError."""
    return (Path(path) for path, is_own in _survey(machine, place) if is_own)


def other_entries(machine: Machine, place: Path) -> list[Path]:
    """Return the files and whole directories that no node wrote. Raises OSError.

    It skips the directories of placement groups, which may have millions of files.
    """
    others = (Path(path) for path, is_own in _survey(machine, place, depth=2) if not is_own)
    return sorted(path for path in others if path.name != "lost+found")


def _survey(machine: Machine, place: Path, depth: int = 3) -> Iterator[tuple[str, bool]]:
    """Yield each path up to `depth` directories down, and whether it is the node's."""
    mount_points = {str(mount.path) for mount in machine.mounts()}

    def walk(directory: str, prefix: str) -> Iterator[tuple[str, bool]]:
        for entry in list(os.scandir(directory)):
            name = prefix + entry.name
            if entry.path in mount_points or entry.is_symlink():
                yield entry.path, False
            elif entry.is_dir() and _DIRECTORIES.fullmatch(name):
                if name.count("/") < depth:
                    yield from walk(entry.path, f"{name}/")
                yield entry.path, True
            else:
                yield entry.path, entry.is_file() and bool(_FILES.fullmatch(name))

    return walk(os.path.realpath(place), "")


def own_bytes(machine: Machine, place: Path) -> int:
    """Return the space that a node's files take. Raises OSError."""
    # Cold data has millions of files, so ask the file system if the node has it to itself.
    if machine.mounted_device(place.resolve()) is not None and not other_entries(machine, place):
        return shutil.disk_usage(place).used
    return size_of(own_entries(machine, place))


def size_of(paths: Iterable[Path]) -> int:
    """Return the space that files take, in bytes."""
    total = 0
    for path in paths:
        with suppress(OSError):  # A running program may have deleted it.
            total += path.lstat().st_blocks * 512
    return total


def erasure_of(machine: Machine, directory: Path, what: str) -> Erasure:
    """Describe the erasure of a whole directory."""
    return erasure_on(machine, directory, what, size_of(directory.rglob("*")))


def delete(entries: Iterable[Path]) -> None:
    """Delete files, and those directories that are empty by then. Raises OSError."""
    for entry in entries:
        if not entry.is_dir():
            entry.unlink(missing_ok=True)
        elif not any(entry.iterdir()):
            entry.rmdir()
