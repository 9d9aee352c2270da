"""What etcd's refusals mean."""

from __future__ import annotations

from sheepfs.core.errors import ErrorCode, SheepError, UnreachableError, UsageError
from sheepfs.metadata.etcd_member import grpc
from sheepfs.metadata.etcd_watch import reason_of
from sheepfs.metadata.store import MAKE_ROOM, LeaseGoneError, StoreFullError

_REFUSED = (grpc.StatusCode.INVALID_ARGUMENT, grpc.StatusCode.FAILED_PRECONDITION)


class DeniedError(UnreachableError):
    """Etcd does not let this program do that; nothing was changed.

    Routine work treats this as an unreachable etcd, since access may be granted again.
    """

    code = ErrorCode.DENIED


def is_denial(error: grpc.RpcError) -> bool:
    """Return whether etcd denied permission. Its maintenance service says so only in words."""
    is_coded = error.code() == grpc.StatusCode.PERMISSION_DENIED
    return is_coded or reason_of(error) == "auth: permission denied"


def refusal_of(error: grpc.RpcError) -> SheepError | None:
    """Return the error for a definite refusal, which every other member would repeat."""
    details = reason_of(error)
    if error.code() == grpc.StatusCode.NOT_FOUND and "lease" in details:
        return LeaseGoneError(f"etcd: {details}")
    if is_denial(error):
        return DeniedError(
            "etcd does not let this program do that: its certificate was revoked, or its role "
            "does not allow it"
        )
    if error.code() == grpc.StatusCode.RESOURCE_EXHAUSTED and "space exceeded" in details:
        return StoreFullError(f"etcd is out of space, and takes no changes: {MAKE_ROOM}")
    if error.code() in _REFUSED:
        return UsageError(f"etcd refuses the request: {details}")
    return None
