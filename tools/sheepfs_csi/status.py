"""The gRPC status of each error, as the CSI specification names it."""

from __future__ import annotations

from grpc import StatusCode

from sheepfs.admin.platforms.platform_volumes import TooLargeError
from sheepfs.core.errors import ErrorCode, SheepError


class CallError(Exception):
    """A call fails with this status."""

    def __init__(self, code: StatusCode, message: str) -> None:
        super().__init__(message)
        self.code = code


_CODES = {
    ErrorCode.NOT_FOUND: StatusCode.NOT_FOUND,
    ErrorCode.EXISTS: StatusCode.ALREADY_EXISTS,
    ErrorCode.CONFLICT: StatusCode.ALREADY_EXISTS,
    ErrorCode.INVALID: StatusCode.INVALID_ARGUMENT,
    ErrorCode.IN_USE: StatusCode.FAILED_PRECONDITION,
    ErrorCode.PROTECTED: StatusCode.FAILED_PRECONDITION,
    ErrorCode.DENIED: StatusCode.PERMISSION_DENIED,
    ErrorCode.NO_SPACE: StatusCode.RESOURCE_EXHAUSTED,
    ErrorCode.QUOTA_EXCEEDED: StatusCode.RESOURCE_EXHAUSTED,
    # After these the sidecars assume that the change may have happened, and repeat the call.
    ErrorCode.UNAVAILABLE: StatusCode.UNAVAILABLE,
    ErrorCode.OUTCOME_UNKNOWN: StatusCode.UNAVAILABLE,
    ErrorCode.CLOSED: StatusCode.UNAVAILABLE,
}


def code_of(error: Exception) -> StatusCode:
    """Return the status with which a call fails."""
    if isinstance(error, CallError):
        return error.code
    if isinstance(error, TooLargeError):
        return StatusCode.OUT_OF_RANGE
    if isinstance(error, SheepError):
        return _CODES.get(error.code, StatusCode.INTERNAL)
    return StatusCode.INTERNAL
