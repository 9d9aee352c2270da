"""What a versioned bucket remembers: which objects were overwritten, and its former states.

Object Lock keeps versions, not names: anybody who may write can still put another version, or a
delete marker, on top. So a locked backup is of use only to a reader that looks below them.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from sheepfs.admin.backup.targets.store import (
    Bucket,
    DeniedError,
    Listed,
    MissingError,
    Store,
    Version,
)
from sheepfs.admin.base.text import moment
from sheepfs.runtime.feedback import note


def is_overwritten(bucket: Bucket, name: str, history: Sequence[Version]) -> bool:
    """Return whether an object has other bytes than it had at first. Blocks."""
    last = history[-1]
    first = next((each for each in history if not each.is_deletion), last)
    if last.is_deletion or first == last:
        return False
    # A request that was repeated leaves two versions, too. Their ETags tell nothing: they differ
    # in an encrypted bucket.
    return first.size_bytes != last.size_bytes or (
        bucket.get_version(name, first.id) != bucket.get_version(name, last.id)
    )


class PastStore:
    """A `Store` as it was at a time, by its own clock; read-only. Making one blocks.

    Without versions, it only leaves out what was written later.
    """

    def __init__(self, store: Store, at: float) -> None:
        self.url = store.url
        self._store, self._at = store, at
        self._bucket = store if isinstance(store, Bucket) else None
        histories = self._bucket.versions() if self._bucket else None
        if histories is None:
            note(f"{store.url} shows no versions: what was changed or deleted since is missing")
            histories = {name: [Version("", size, when)] for name, size, when in store.list("")}
        self._objects: dict[str, Version] = {}
        for name, history in sorted(histories.items()):
            early = [each for each in history if each.modified <= at]
            if early and not early[-1].is_deletion:
                self._objects[name] = early[-1]

    def get(self, name: str, offset: int = 0, length: int | None = None) -> bytes:
        """Read an object, or a range of it."""
        if (version := self._objects.get(name)) is None:
            raise MissingError(f"{self.url} has no {name} as of {moment(self._at)}")
        if self._bucket and version.id:
            return self._bucket.get_version(name, version.id, offset, length)
        return self._store.get(name, offset, length)

    def list(self, folder: str) -> Iterator[Listed]:
        """Yield all objects below a folder, ordered by name."""
        for name, version in self._objects.items():
            if name.startswith(folder):
                yield Listed(name, version.size_bytes, version.modified)

    def put(self, name: str, data: bytes) -> None:
        """Raise DeniedError."""
        raise DeniedError(f"a former state of {self.url} cannot be changed")

    def delete(self, names: Sequence[str]) -> None:
        """Raise DeniedError."""
        raise DeniedError(f"a former state of {self.url} cannot be changed")

    def close(self) -> None:
        """Release the store's connections."""
        self._store.close()
