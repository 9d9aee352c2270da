"""Refusing an empty data directory that is the mount point of a known node's disk.

Always holds:
- A node's record says on which file system its directory was when it last started.
- An empty directory on that same mount point is a replaced disk, and joins as a new node.
"""

from __future__ import annotations

import socket
from pathlib import Path

from sheepfs.core.errors import TerminalError
from sheepfs.core.keys import Keys
from sheepfs.core.records import NodeWish
from sheepfs.metadata.node_places import put_place, read_places
from sheepfs.metadata.store import Store
from sheepfs.metadata.transactions import Records
from sheepfs.runtime.service import own_unit
from storaged.membership.drive_report import encryption_of, identify_drive


async def refuse_unmounted(store: Store, keys: Keys, data_dir: Path) -> None:
    """Check a directory that is about to become a new node.

    Raises:
        TerminalError: a node of this host had it on a file system that is not mounted now.
        UnreachableError: etcd does not answer; calling again is safe.
    """
    records = Records(store, keys)
    host, directory, mount_point = _place(data_dir)
    for node in await read_places(records):
        is_here = (node.host, node.directory) == (host, directory)
        if is_here and Path(mount_point) in Path(node.mount_point).parents:
            wish = await records.get(keys.wish(node.id), NodeWish)
            if wish is None or not wish.removed:
                raise TerminalError(
                    f"{data_dir} is empty, and the drive of node {node.id} is not mounted at"
                    f" {node.mount_point}: mount it, or its replacement. To keep data on the file"
                    f" system of {mount_point} instead, first `sheepctl node remove {node.id}`"
                )


async def note_place(store: Store, keys: Keys, node: int, data_dir: Path) -> None:
    """Record where a node's directory is. Raises UnreachableError; calling again is safe."""
    drive = {**identify_drive(data_dir), "encryption": encryption_of(data_dir)}
    await put_place(Records(store, keys), node, *_place(data_dir), unit=own_unit(), **drive)


def _place(data_dir: Path) -> tuple[str, str, str]:
    """Return this host's name, the directory's real path, and its file system's mount point."""
    directory = data_dir.resolve()
    # By device numbers, not the table of mounts: systemd's sandbox binds the directory onto itself.
    mount_point = next(path for path in (directory, *directory.parents) if path.is_mount())
    return socket.gethostname(), str(directory), str(mount_point)
