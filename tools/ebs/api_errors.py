"""API errors: Amazon's error codes, and their encoding in each protocol."""

from __future__ import annotations

import json
from collections.abc import Mapping
from typing import NamedTuple

from ebs.xml_text import xml_text
from sheepfs.core.errors import (
    ConflictError,
    HeldElsewhereError,
    NoSpaceError,
    OutcomeUnknownError,
    QuotaExceededError,
    RetryableError,
    SheepError,
    UsageError,
)

STATUS = {
    "AuthFailure": 401,
    "MissingAuthenticationToken": 403,
    "UnauthorizedOperation": 403,
    "DryRunOperation": 412,
    "RequestEntityTooLarge": 413,
    "InsufficientVolumeCapacity": 500,
    "InternalError": 500,
    "RequestLimitExceeded": 503,
    "Unavailable": 503,
}
"""Code -> HTTP status; 400 for all others."""

_VALIDATION = "ValidationException"
_IN_JSON = {
    "AuthFailure": ("UnrecognizedClientException", 403, ""),
    "IncompleteSignature": ("IncompleteSignatureException", 400, ""),
    "MissingAuthenticationToken": ("MissingAuthenticationTokenException", 403, ""),
    "RequestExpired": ("InvalidSignatureException", 403, ""),
    "SignatureDoesNotMatch": ("InvalidSignatureException", 403, ""),
    "UnauthorizedOperation": ("AccessDeniedException", 403, "UNAUTHORIZED_ACCOUNT"),
    "InvalidAction": ("UnknownOperationException", 404, ""),
    "InvalidSnapshot.NotFound": ("ResourceNotFoundException", 404, "SNAPSHOT_NOT_FOUND"),
    "IdempotentParameterMismatch": ("ConflictException", 409, ""),
    "InsufficientVolumeCapacity": (
        "ServiceQuotaExceededException",
        402,
        "DEPENDENCY_SERVICE_QUOTA_EXCEEDED",
    ),
    "ResourceLimitExceeded": ("ServiceQuotaExceededException", 402, ""),
    "RequestLimitExceeded": ("RequestThrottledException", 400, "ACCOUNT_THROTTLED"),
    "InternalError": ("InternalServerException", 500, ""),
    "Unavailable": ("InternalServerException", 503, ""),
    "VolumeInUse": ("InternalServerException", 503, ""),  # by another service, and soon not.
    "InvalidBlock": (_VALIDATION, 400, "INVALID_BLOCK"),
    "InvalidBlockToken": (_VALIDATION, 400, "INVALID_BLOCK_TOKEN"),
    "InvalidPaginationToken": (_VALIDATION, 400, "INVALID_PAGE_TOKEN"),
    "InvalidVolumeSize": (_VALIDATION, 400, "INVALID_VOLUME_SIZE"),
    "IncorrectState": (_VALIDATION, 400, "INVALID_SNAPSHOT_ID"),
    "TagLimitExceeded": (_VALIDATION, 400, "INVALID_TAG"),
}
"""Code -> what the EBS direct APIs call it, its HTTP status, and the reason that they add."""


class ApiError(Exception):
    """A request that is refused. `str(error)` is a sentence for people."""

    def __init__(self, code: str, message: str) -> None:
        super().__init__(message)
        self.code = code


class Reply(NamedTuple):
    """An HTTP response."""

    status: int
    body: bytes
    headers: Mapping[str, str] = {"content-type": "text/xml;charset=UTF-8"}


def missing(parameter: str) -> ApiError:
    """Return the error for a parameter that was not given."""
    return ApiError("MissingParameter", f"The request must contain the parameter {parameter}")


def invalid(message: str) -> ApiError:
    """Return the error for an invalid value."""
    return ApiError("InvalidParameterValue", message)


def unsupported(what: str) -> ApiError:
    """Return the error for an Amazon feature that sheepfs lacks."""
    return ApiError("UnsupportedOperation", f"{what} is not supported by sheepfs")


def from_sheepfs(error: SheepError) -> ApiError:
    """Convert a cluster error to an API error."""
    text = str(error)
    if isinstance(error, HeldElsewhereError):
        return ApiError("VolumeInUse", text)
    if isinstance(error, RetryableError | OutcomeUnknownError):
        return ApiError("Unavailable", text)
    if isinstance(error, NoSpaceError):
        return ApiError("InsufficientVolumeCapacity", text)
    if isinstance(error, QuotaExceededError):
        return ApiError("ResourceLimitExceeded", text)
    if isinstance(error, ConflictError):
        return ApiError("IdempotentParameterMismatch", text)
    if isinstance(error, UsageError):
        return invalid(text)
    return ApiError("InternalError", text)


def refusal(error: ApiError, service: str, request_id: str) -> Reply:
    """Return an error in the protocol of the service that was asked: `ec2`, `sts` or `ebs`."""
    if service == "ebs":
        other = (_VALIDATION, 400, "INVALID_PARAMETER_VALUE")
        name, status, reason = _IN_JSON.get(error.code, other)
        headers = {"content-type": "application/json", "x-amzn-errortype": name}
        told = {"Message": str(error), **({"Reason": reason} if reason else {})}
        return Reply(status, json.dumps(told).encode(), headers)
    status = STATUS.get(error.code, 400)
    content = f"<Code>{error.code}</Code><Message>{xml_text(str(error))}</Message>"
    if service == "sts":
        side = "Receiver" if status >= 500 else "Sender"
        text = (
            f"<ErrorResponse><Error><Type>{side}</Type>{content}</Error>"
            f"<RequestId>{request_id}</RequestId></ErrorResponse>"
        )
    else:
        text = (
            f"<Response><Errors><Error>{content}</Error></Errors>"
            f"<RequestID>{request_id}</RequestID></Response>"
        )
    return Reply(status, f'<?xml version="1.0" encoding="UTF-8"?>\n{text}'.encode())
