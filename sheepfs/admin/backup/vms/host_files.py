"""Writing a VM's files on this host. All functions block.

Always holds:
- A file has its old content or its new one, whenever the process dies.
- Replaced content is kept beside the file, because a TPM may hold the only key to a disk.
"""

from __future__ import annotations

import hashlib
import os
from pathlib import Path

from sheepfs.admin.hypervisor.vm_archive import read_state
from sheepfs.admin.transfer.files import file_errors
from sheepfs.runtime import durable
from sheepfs.runtime.feedback import note

Owner = tuple[int, int]
"""The ids of a user and a group."""


def differs(path: Path, data: bytes) -> bool:
    """Return whether a file exists with other content. Raises SheepError."""
    return read_state(path) not in (None, data)


def make_directory(path: Path, mode: int, owner: Owner | None = None) -> None:
    """Make a directory, unless it exists. Raises SheepError."""
    with file_errors(str(path)):
        if path.is_dir():
            return
        # Under another name first, or a kill could leave a directory that QEMU cannot enter.
        new = _temporary(path)
        if os.path.lexists(new):
            new.rmdir()
        new.mkdir(0o700)
        fd = os.open(new, os.O_DIRECTORY | os.O_NOFOLLOW)
        try:
            os.fchmod(fd, mode)
            os.fchown(fd, *(owner or (-1, -1)))
        finally:
            os.close(fd)
        durable.replace(new, path)


def put(path: Path, data: bytes | None, owner: Owner | None = None) -> None:
    """Write a file that only its owner can read, or with None remove it. Raises SheepError."""
    old = read_state(path)
    if old == data:
        return
    with file_errors(str(path)):
        if old is not None:
            kept = path.with_name(f"{path.name}.replaced-{hashlib.sha256(old).hexdigest()[:8]}")
            _write(kept, old, owner)
            note(f"what {path} held is now in {kept.name}")
        if data is None:
            path.unlink()
        else:
            _write(path, data, owner)


def _write(path: Path, data: bytes, owner: Owner | None) -> None:
    new = _temporary(path)
    new.unlink(missing_ok=True)
    with open(os.open(new, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "wb") as file:
        file.write(data)
        if owner:
            os.fchown(file.fileno(), *owner)
    durable.replace(new, path)


def _temporary(path: Path) -> Path:
    return path.with_name(f"{path.name}.sheepfs-new")
