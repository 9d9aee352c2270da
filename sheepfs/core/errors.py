"""Errors, split by who must act, and the one table that ties them to wire statuses.

- `RetryableError`: the world is changing (a peer unreachable, a stale epoch, recovery): retry.
- `TerminalError`: retrying cannot help (fenced, corrupt, no space).
- `UsageError`: the caller asked for something invalid (a bad name, a wrong size).
Retry code tests `RetryableError` alone; `to_errno` is the only place that makes errno values.
"""

from __future__ import annotations

import errno
from collections.abc import Sequence
from enum import IntEnum, StrEnum
from typing import ClassVar

MALFORMED = (ValueError, LookupError, TypeError, AttributeError, OverflowError, RecursionError)
"""What parsing a damaged or hostile document can raise: `json.loads`, and taking its result apart.

`int(1e999)` is an OverflowError, and JSON can say 1e999.
"""


class Status(IntEnum):
    """Outcome of a request, as sent in a reply frame. Numbers are part of the protocol."""

    OK = 0
    STALE_EPOCH = 1
    STALE_OBJECT = 2
    NOT_MEMBER = 3
    RECOVERING = 4
    NOT_LEADER = 5
    BUSY = 6
    IN_DOUBT = 7
    FENCED = 16
    NOT_FOUND = 17
    CORRUPT = 18
    NO_SPACE = 19
    IO_ERROR = 20
    BAD_REQUEST = 32
    WRONG_CLUSTER = 33


class ErrorCode(StrEnum):
    """What went wrong, for programs. A code keeps its meaning (docs/reference/python.md)."""

    NOT_FOUND = "not_found"
    EXISTS = "exists"
    CONFLICT = "conflict"
    NOT_EMPTY = "not_empty"
    IN_USE = "in_use"
    PROTECTED = "protected"
    READ_ONLY = "read_only"
    INVALID = "invalid"
    DENIED = "denied"
    WRONG_CLUSTER = "wrong_cluster"
    CLOSED = "closed"
    UNAVAILABLE = "unavailable"
    OUTCOME_UNKNOWN = "outcome_unknown"
    FENCED = "fenced"
    NO_SPACE = "no_space"
    QUOTA_EXCEEDED = "quota_exceeded"
    CORRUPT = "corrupt"
    DATA_LOST = "data_lost"
    IO_ERROR = "io_error"
    PROTOCOL = "protocol"
    FAILED = "failed"


class SheepError(Exception):
    """Root of all errors of sheepfs. `str(error)` is a sentence for people.

    Attributes:
        code: what went wrong, for programs.
    """

    code: ErrorCode = ErrorCode.FAILED
    status: ClassVar[Status] = Status.IO_ERROR
    errno: ClassVar[int] = errno.EIO

    @property
    def retry(self) -> bool:
        """Whether the same request may succeed later, and is safe to repeat."""
        return self.code in (ErrorCode.UNAVAILABLE, ErrorCode.IN_USE)

    @property
    def holder(self) -> str | None:
        """Who uses the VDI (`host:pid:mountpoint`), if that is the cause and is known."""
        return getattr(self, "owner", "") or None


class RetryableError(SheepError):
    """The operation may succeed when the cluster has moved on."""

    code = ErrorCode.UNAVAILABLE
    status = Status.BUSY
    errno = errno.EAGAIN


class StaleEpochError(RetryableError):
    """The sender's cluster map is older than the placement group's last change."""

    status = Status.STALE_EPOCH


class StaleObjectError(RetryableError):
    """The replica's version is not the one that the request builds on."""

    status = Status.STALE_OBJECT

    def __init__(self, message: str, version: int = 0) -> None:
        super().__init__(message)
        self.version = version


class NotMemberError(RetryableError):
    """The node does not (or may not yet) serve this placement group."""

    status = Status.NOT_MEMBER


class RecoveringError(RetryableError):
    """The object is being pulled from a peer."""

    status = Status.RECOVERING


class InDoubtError(RetryableError):
    """A daemon of release 64228979 is comparing the requested copy with the others."""

    status = Status.IN_DOUBT


class NotLeaderError(RetryableError):
    """The node asked is not the leader."""

    status = Status.NOT_LEADER


class UnreachableError(RetryableError):
    """A node or etcd does not answer."""

    errno = errno.EHOSTUNREACH


class OutcomeUnknownError(SheepError):
    """A transaction was sent to etcd, and may or may not have committed.

    Not a `RetryableError`: neither ignoring it nor retrying is safe.
    """

    code = ErrorCode.OUTCOME_UNKNOWN
    errno = errno.ETIMEDOUT


class HeldElsewhereError(RetryableError):
    """The VDI is in use by another mount, or may be.

    Attributes:
        owner: `host:pid:mountpoint`, if known.
        purpose: what its lock says that it is held for; empty if there is no lock.
    """

    code = ErrorCode.IN_USE
    errno = errno.EBUSY

    def __init__(self, message: str, owner: str = "", purpose: str = "") -> None:
        super().__init__(message)
        self.owner = owner
        self.purpose = purpose


class TerminalError(SheepError):
    """Retrying cannot help."""


class FencedError(TerminalError):
    """Another holder took the VDI over; this one may never write again."""

    code = ErrorCode.FENCED
    status = Status.FENCED


class ObjectNotFoundError(TerminalError):
    """The replica has no such object."""

    code = ErrorCode.DATA_LOST
    status = Status.NOT_FOUND


class LostWritesError(TerminalError):
    """What was written and not yet flushed may be gone: every node that had it was lost."""

    code = ErrorCode.DATA_LOST


class CorruptError(TerminalError):
    """A checksum does not match. `blocks` are the numbers of the bad blocks of the object."""

    code = ErrorCode.CORRUPT
    status = Status.CORRUPT

    def __init__(self, message: str, blocks: Sequence[int] = ()) -> None:
        super().__init__(message)
        self.blocks = tuple(blocks)


class ShortageError(TerminalError):
    """A node lacks a resource, and nothing is broken. Only subclasses are raised."""

    code = ErrorCode.NO_SPACE
    status = Status.NO_SPACE
    errno = errno.ENOSPC


class NoSpaceError(ShortageError):
    """Only the reserve is left on the disk."""


class QuotaExceededError(TerminalError):
    """A folder's quota does not allow the change."""

    code = ErrorCode.QUOTA_EXCEEDED
    errno = errno.EDQUOT

    @classmethod
    def of_write(cls, name: str) -> QuotaExceededError:
        """Explain a refused write, of which the data path reports only the errno."""
        return cls(f"quota exceeded: {name} cannot grow in its folder. See `sheepctl quota list`")


class DiskError(TerminalError):
    """The disk failed; the node leaves the cluster."""

    code = ErrorCode.IO_ERROR
    status = Status.IO_ERROR


class UsageError(SheepError):
    """The caller's request is invalid."""

    code = ErrorCode.INVALID
    status = Status.BAD_REQUEST
    errno = errno.EINVAL


class WrongClusterError(UsageError):
    """The peer or the data directory belongs to another cluster or format."""

    code = ErrorCode.WRONG_CLUSTER
    status = Status.WRONG_CLUSTER


class NoCertificateError(UsageError):
    """Only programs with a certificate of the cluster are let in."""

    code = ErrorCode.DENIED


class VdiNotFoundError(UsageError):
    """No VDI has that name."""

    code = ErrorCode.NOT_FOUND
    errno = errno.ENOENT


class VdiExistsError(UsageError):
    """A VDI with that name exists."""

    code = ErrorCode.EXISTS
    errno = errno.EEXIST


class ConflictError(VdiExistsError):
    """What was asked for exists, but is not as requested."""

    code = ErrorCode.CONFLICT


class StillHeldError(UsageError):
    """The request is for a VDI that nobody uses, and this one is in use."""

    code = ErrorCode.IN_USE

    def __init__(self, message: str, owner: str = "") -> None:
        super().__init__(message)
        self.owner = owner


class FolderNotEmptyError(UsageError):
    """There are names in the folder."""

    code = ErrorCode.NOT_EMPTY
    errno = errno.ENOTEMPTY


class NotAFolderError(UsageError):
    """The name does not refer to a folder."""

    errno = errno.ENOTDIR


class SnapshotNotFoundError(VdiNotFoundError):
    """No snapshot of that VDI has that tag."""


class SnapshotExistsError(VdiExistsError):
    """The VDI has a snapshot with that tag."""


class SnapshotProtectedError(UsageError):
    """The snapshot is not to be deleted."""

    code = ErrorCode.PROTECTED
    errno = errno.EPERM


class ReadOnlyError(UsageError):
    """A snapshot never changes."""

    code = ErrorCode.READ_ONLY
    errno = errno.EROFS


class ClosedError(UsageError):
    """The connection was closed, or belongs to another process."""

    code = ErrorCode.CLOSED
    errno = errno.EBADF


class FileError(SheepError, OSError):  # type: ignore[misc]
    """An error of an open disk, for code that expects those of a file; `code` is its cause's."""

    def __init__(self, cause: SheepError) -> None:
        super().__init__(cause)
        self.code, self.owner = cause.code, cause.holder
        self.errno = cause.errno  # type: ignore[misc]


class ProtocolError(SheepError):
    """The peer sent bytes that are not this protocol; the connection ends."""

    code = ErrorCode.PROTOCOL


_BY_STATUS: dict[Status, type[SheepError]] = {
    error.status: error
    for error in (
        StaleEpochError,
        StaleObjectError,
        NotMemberError,
        RecoveringError,
        InDoubtError,
        NotLeaderError,
        RetryableError,
        FencedError,
        ObjectNotFoundError,
        CorruptError,
        NoSpaceError,
        DiskError,
        UsageError,
        WrongClusterError,
    )
}


def error_for(status: int, message: str) -> SheepError:
    """Return the error that a reply's status stands for (an unknown status is a ProtocolError)."""
    try:
        return _BY_STATUS[Status(status)](message)
    except (ValueError, KeyError):
        return ProtocolError(f"unknown status {status}: {message}")


def to_errno(error: BaseException) -> int:
    """Return the errno that an application sees for `error`."""
    if isinstance(error, SheepError):
        return error.errno
    if isinstance(error, OSError) and error.errno:
        return error.errno
    return errno.EIO
