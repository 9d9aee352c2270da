"""What a backup target is made of: named objects that are written once.

Always holds, for every kind of store:
- An object is whole or absent. Once `put` returns, it survives a power cut, and every later `get`
  and `list` sees it; the same goes for `delete`.
- The methods block, and may be called from many threads at once.
- No error text holds a credential.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Collection, Iterator, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple, Protocol, TypeAlias, TypeVar

import trio

from sheepfs.core.errors import ErrorCode, SheepError

_T = TypeVar("_T")


class DamagedError(SheepError):
    """An object of a target is not what was written."""

    code = ErrorCode.CORRUPT


class MissingError(DamagedError):
    """A target has no object of that name."""


class DeniedError(SheepError):
    """A target refuses the credentials, or this use of them; or the key is another target's."""

    code = ErrorCode.DENIED


@dataclass(frozen=True, slots=True)
class S3Access:
    """How to reach a bucket. What is empty comes from the environment, as for the AWS tools."""

    endpoint: str = ""
    region: str = ""
    access_key: str = ""
    secret_key: str = field(default="", repr=False)
    ca: str = ""
    """CA certificates (PEM) to verify the endpoint with; empty: the usual ones."""


class Listed(NamedTuple):
    """An object in a listing."""

    name: str
    size_bytes: int
    modified: float
    """In seconds since 1970."""


class Store(Protocol):
    """A directory, or a prefix in a bucket. Names are relative to it, with `/` between parts.

    Every method may raise DeniedError, NoSpaceError, UnreachableError (after retries) or another
    SheepError.
    """

    url: str

    def put(self, name: str, data: bytes) -> None:
        """Write an object."""

    def get(self, name: str, offset: int = 0, length: int | None = None) -> bytes:
        """Read an object, or a range of it; the result is short only where the object ends.

        Raises:
            MissingError: there is no such object.
        """

    def list(self, folder: str) -> Iterator[Listed]:
        """Yield all objects below a folder (empty, or with a final `/`), ordered by name."""

    def delete(self, names: Sequence[str]) -> None:
        """Delete any number of objects; those that are missing are skipped."""

    def close(self) -> None:
        """Release its connections."""


class Version(NamedTuple):
    """One state of an object in a versioned bucket."""

    id: str
    size_bytes: int
    modified: float
    is_deletion: bool = False


Versions: TypeAlias = dict[str, list[Version]]
"""By the object's name; oldest first."""


class Lock(NamedTuple):
    """A version's Object Lock. The defaults stand for none."""

    mode: str = ""
    until: float = 0.0


class LockRule(NamedTuple):
    """A bucket's default retention: how it locks each new version."""

    mode: str
    period_s: float


class Bucket(ABC):
    """What a `Store` offers besides if it can keep versions. The methods raise like a store's."""

    keeps_deleted = False
    """Whether a `delete` has only hidden an object, and so freed nothing."""
    archived: Collection[str] = ()
    """The objects that listings have shown in an archive class, where they cannot be read."""

    @abstractmethod
    def list_few(self, folder: str) -> Sequence[Listed] | None:
        """Return the objects below a folder; None if that takes more than one request."""

    @abstractmethod
    def versions(self) -> Versions | None:
        """Return all versions; None if it keeps none, or does not show them to this user."""

    @abstractmethod
    def get_version(
        self, name: str, version: str, offset: int = 0, length: int | None = None
    ) -> bytes:
        """Read like `Store.get`."""

    @abstractmethod
    def lock_rule(self) -> LockRule | None:
        """Return the default retention; None if it has none, or does not show it to this user."""

    @abstractmethod
    def lock_of(self, name: str, version: str) -> Lock:
        """Return a version's lock, which may have ended."""

    @abstractmethod
    def lock(self, name: str, version: str, lock: Lock) -> None:
        """Set or extend a version's lock."""


async def in_thread(work: Callable[..., _T], *arguments: object) -> _T:
    """Call what blocks. It is abandoned at Ctrl-C: a late write is garbage, which prune removes."""
    return await trio.to_thread.run_sync(work, *arguments, abandon_on_cancel=True)
