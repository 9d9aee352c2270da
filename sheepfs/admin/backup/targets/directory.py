"""A directory as a backup target: a local drive, or a network file system. It needs no locks."""

from __future__ import annotations

import errno
import os
import secrets
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path

from sheepfs.admin.backup.targets.repository import CONFIG
from sheepfs.admin.backup.targets.store import DamagedError, DeniedError, Listed, MissingError
from sheepfs.admin.base.text import printable
from sheepfs.core.errors import NoSpaceError, SheepError, UnreachableError

_ERRORS: dict[int | None, type[SheepError]] = {
    errno.ENOENT: MissingError,
    **dict.fromkeys((errno.ENOSPC, errno.EDQUOT), NoSpaceError),
    **dict.fromkeys((errno.EACCES, errno.EPERM, errno.EROFS), DeniedError),
}
_READ_ERRORS = _ERRORS | dict.fromkeys((errno.EIO, errno.EBADMSG, errno.EUCLEAN), DamagedError)
"""A bad sector, or a checksum of the file system."""


class DirectoryStore:
    """A `Store` with a file for each object.

    The directory itself is never made here: if it is missing, its drive is not mounted. Nor is
    the mount point that a drive leaves behind written to, or taken for a target that lost all.
    """

    def __init__(self, path: str) -> None:
        self.url = path
        self._root = Path(path)
        self._identity: tuple[int, int] | None = None

    @contextmanager
    def _mounted(self) -> Iterator[None]:
        """Raise UnreachableError, in place of any result, if the drive has left since first use."""
        self._check_mounted()
        try:
            yield
        finally:
            self._check_mounted()

    def _check_mounted(self) -> None:
        with _errors(self._root):
            identity = None
            with suppress(FileNotFoundError):
                status = self._root.stat()
                identity = status.st_dev, status.st_ino
            # A share that was mounted again has another device number.
            if self._identity not in (None, identity) and not (self._root / CONFIG).exists():
                raise UnreachableError(f"{printable(self.url)} has gone: mount its drive")
            self._identity = identity or self._identity

    def put(self, name: str, data: bytes) -> None:
        """Write an object. A kill may leave `<name>.<random>.part`, which prune removes."""
        path = self._root / name
        part = path.with_name(f"{path.name}.{secrets.token_hex(4)}.part")
        folders = [self._root / folder for folder in Path(name).parents]
        with self._mounted(), _errors(path):
            for folder in folders[-2::-1]:
                folder.mkdir(exist_ok=True)
            try:
                with open(part, "xb") as file:
                    file.write(data)
                    file.flush()
                    os.fsync(file.fileno())
                part.replace(path)
            except BaseException:
                with suppress(OSError):
                    part.unlink()
                raise
            # All of them: another thread may have made one, and not have synced its parent yet.
            for folder in folders:
                _sync(folder)

    def get(self, name: str, offset: int = 0, length: int | None = None) -> bytes:
        """Read an object, or a range of it."""
        path = self._root / name
        with self._mounted(), _errors(path, _READ_ERRORS), open(path, "rb") as file:
            file.seek(offset)
            return file.read(length)

    def list(self, folder: str) -> Iterator[Listed]:
        """Yield all objects below a folder, ordered by name."""
        path = self._root / folder
        with _errors(path):
            try:
                with self._mounted(), os.scandir(path) as found:
                    entries = {
                        each.name + "/" * each.is_dir(follow_symlinks=False): each for each in found
                    }
            except FileNotFoundError:
                return
            for name in sorted(entries.keys() - {"lost+found/"}):
                if name.endswith("/"):
                    yield from self.list(folder + name)
                    continue
                try:
                    status = entries[name].stat()
                except FileNotFoundError:
                    self._check_mounted()
                else:
                    yield Listed(folder + name, status.st_size, status.st_mtime)

    def delete(self, names: Sequence[str]) -> None:
        """Delete objects, and the folders of backups that become empty."""
        for name in names:
            with _errors(self._root / name):
                (self._root / name).unlink(missing_ok=True)
        for folder in {Path(name).parent for name in names}:
            with self._mounted(), _errors(self._root / folder), suppress(FileNotFoundError):
                _sync(self._root / folder)
            # Folders at the top stay: a `put` may be about to use them.
            if len(folder.parts) > 1:
                with suppress(OSError):
                    (self._root / folder).rmdir()

    def close(self) -> None:
        """Do nothing: no file stays open."""


def _sync(folder: Path) -> None:
    fd = os.open(folder, os.O_RDONLY | os.O_DIRECTORY)
    try:
        os.fsync(fd)
    except OSError as error:
        if error.errno != errno.EINVAL:  # CIFS and some FUSE file systems cannot sync a folder.
            raise
    finally:
        os.close(fd)


@contextmanager
def _errors(path: Path, kinds: Mapping[int | None, type[SheepError]] = _ERRORS) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        kind = kinds.get(error.errno, SheepError)
        raise kind(f"{printable(str(path))}: {error.strerror}") from error
