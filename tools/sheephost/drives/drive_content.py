"""What sheepfs has stored on a drive, and whether a cluster may use that drive.

Always holds:
- Only a directory with a superblock is erased. The superblock goes last, so that a command that
  was interrupted finds the same node there again.
- Only the files that a node wrote are erased.
- A drive with the data of another cluster is refused, never erased.
- The directory of a running storage daemon is never erased.
"""

from __future__ import annotations

import os
import tempfile
from collections.abc import Collection, Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import replace
from pathlib import Path

from sheepfs.admin.base.text import some_of
from sheepfs.core.errors import SheepError, TerminalError, UsageError
from sheepfs.core.quoting import quoted
from sheepfs.core.records import NodeRecord
from sheephost.devices import encrypted_drives, node_files
from sheephost.devices.devices import erasure_on
from sheephost.machine.files import sync
from sheephost.machine.machine import Machine
from sheephost.plan.plan import Plan
from sheephost.system import host_plan
from storaged.offline.readonly import ReadOnlyDisk
from storaged.store import superblock
from storaged.store.superblock import Superblock

_START_OVER = "docs/operation/runbooks/lost-etcd.md#start-anew-instead"


def content_of(machine: Machine, drive: Path) -> Superblock | None:
    """Return the superblock on a device or in a directory; None if it has none.

    Raises UsageError: the drive cannot be read.
    """
    try:
        if not (os.path.isdir(drive) or host_plan.is_formatted(machine, drive)):
            return None
    except (SheepError, OSError) as error:
        raise UsageError(f"cannot read {drive}: {error}") from error
    with opened(machine, drive) as directory:
        try:
            return superblock.read(ReadOnlyDisk(directory))
        except SheepError as error:
            raise UsageError(f"cannot read {drive}: {error}") from error


def has_data_of(machine: Machine, drive: Path, node: NodeRecord) -> bool:
    """Return whether a device or a directory can be read, and has this node's superblock."""
    with suppress(UsageError):
        return (found := content_of(machine, drive)) is not None and found.uuid == node.uuid
    return False


@contextmanager
def opened(machine: Machine, drive: Path) -> Iterator[Path]:
    """Yield a directory in which to read the files of a device or a directory.

    Raises SheepError: the drive cannot be unlocked, mounted or read.
    """
    try:
        with ExitStack() as stack:
            if os.path.isdir(drive):
                yield drive
            elif host_plan.header_of(machine, drive):
                mapping = stack.enter_context(encrypted_drives.unlocked(machine, drive))
                yield stack.enter_context(_mounted(machine, mapping))
            else:
                yield stack.enter_context(_mounted(machine, drive))
    except OSError as error:
        raise UsageError(f"cannot read {drive}: {error}") from error


@contextmanager
def _mounted(machine: Machine, device: Path) -> Iterator[Path]:
    # Not a TemporaryDirectory: if the unmount failed, its cleanup would delete the drive's files.
    prefix = machine.temporary_mounts
    directory = Path(tempfile.mkdtemp(prefix=prefix.name, dir=prefix.parent))
    try:
        _mount(machine, device, directory)
        yield directory
    finally:
        host_plan.unmount(machine, directory)
        directory.rmdir()


def _mount(machine: Machine, device: Path, directory: Path) -> None:
    with suppress(TerminalError):
        machine.run("mount", "-o", "ro", device, directory)
        return
    try:
        # Linux refuses a read-only mount of a file system that is mounted for writing.
        machine.run("mount", device, directory)
    except TerminalError as error:
        raise UsageError(f"cannot read {device}: {error}") from error


def node_on(machine: Machine, drive: Path, cluster: str) -> int | None:
    """Return the node whose data is on a drive; None if the drive is unused.

    Args:
        cluster: the id of the cluster that is to use the drive; empty if it does not exist yet.

    Raises:
        UsageError: the drive has another cluster's data, or cannot be read.
    """
    found = content_of(machine, drive)
    if found and found.cluster != cluster:
        # Whoever types `cluster init` after a reinstall most likely wants this data back.
        give_up = f"To give its data up, see {_START_OVER}"
        otherwise = _how_to_erase(machine, drive) if cluster else give_up
        raise UsageError(
            f"{drive} has data of another sheepfs cluster: node {found.node} of {found.cluster}. If"
            " that cluster still runs, join it: `sheepctl cluster token` there prints the command."
            " If all its systems are lost, bring it back: `sheepctl cluster restore --drive"
            f" {quoted(drive)} --key FILE`. {otherwise}"
        )
    return found.node if found else None


def _how_to_erase(machine: Machine, drive: Path) -> str:
    if os.path.isdir(drive) and (others := node_files.other_entries(machine, drive)):
        return f"It also has other files, such as {others[0].name}: use another directory"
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


def plan_erasure(machine: Machine, drive: Path) -> Plan:
    """Return what `erase` would delete on a drive that has a node, and what it would keep."""
    path = Path(os.path.realpath(drive))
    what, size_bytes, kept = "the files of a node that cannot be read", 0, []
    node = 0
    with suppress(SheepError), opened(machine, drive) as directory:
        size_bytes = node_files.own_bytes(machine, directory)
        top = directory.resolve()
        kept = [str(each.relative_to(top)) for each in node_files.other_entries(machine, directory)]
        found = content_of(machine, directory)
        what = f"the files of node {found.node}" if found and found.node else "an unused store"
        # `leave` marks a drive only after a proof.
        if found and not (directory / node_files.RELEASED).exists():
            node = found.node or 0
    notes = [f"Other files in {path} are kept: {some_of(kept)}."] if kept else []
    erasure = replace(erasure_on(machine, path, what, size_bytes), node=node)
    return Plan(erases=[erasure], notes=notes)


def erase(machine: Machine, place: Path) -> None:
    """Delete a node's files in a data directory, if it has a superblock. Raises TerminalError."""
    if not host_plan.has_node(place):
        return
    try:
        with suppress(FileNotFoundError):
            os.close(ReadOnlyDisk(place).lock(superblock.LOCK))
        last = (superblock.NAME, node_files.RELEASED)
        top = place.resolve()
        entries = node_files.own_entries(machine, place)
        node_files.delete(each for each in entries if each.parent != top or each.name not in last)
        sync(place)
        (place / node_files.RELEASED).unlink(missing_ok=True)
        (place / superblock.NAME).unlink()
    except BlockingIOError as error:
        raise TerminalError(f"a storage daemon still uses {place}: stop it first") from error
    except OSError as error:
        raise TerminalError(f"cannot erase {place}: {error.strerror}") from error
    sync(place)
