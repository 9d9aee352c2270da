"""What the refusals of S3 servers mean, and what to do about each.

Always holds: UnreachableError, and only that, stands for a failure that a retry may cure.

Source: Amazon's list of S3 error codes, and the codes that MinIO, Ceph and SeaweedFS add.
Garage's words are from `check_quotas` in its src/api/s3/put.rs.
"""

from __future__ import annotations

import re

from sheepfs.admin.backup.targets.store import DeniedError, MissingError
from sheepfs.core.errors import NoSpaceError, SheepError, UnreachableError, UsageError

_Explained = tuple[type[SheepError], str]
_FULL: _Explained = NoSpaceError, "the target is full: prune it, or give it more space"
_FAILING: _Explained = UnreachableError, "the server keeps failing"
_REGION: _Explained = UsageError, "the bucket is in another region"
_DENIED: _Explained = DeniedError, "these credentials may not do that"
_BY_CODE: dict[str, _Explained] = {
    "NoSuchKey": (MissingError, "there is no such object"),
    "NoSuchVersion": (MissingError, "there is no such version"),
    "NoSuchBucket": (UsageError, "there is no such bucket: create it, or check the URL"),
    "InvalidBucketName": (UsageError, "the bucket's name is invalid"),
    "AccessDenied": _DENIED,
    "InvalidAccessKeyId": (DeniedError, "the server does not know the access key"),
    "SignatureDoesNotMatch": (DeniedError, "the secret key is wrong"),
    "ExpiredToken": (DeniedError, "the credentials have expired"),
    "InvalidToken": (DeniedError, "the session token is invalid"),
    "RequestTimeTooSkewed": (DeniedError, "this host's clock and the server's differ: set them"),
    "InvalidObjectState": (SheepError, "the object is archived: restore it to a readable class"),
    "PermanentRedirect": _REGION,
    "AuthorizationHeaderMalformed": (UsageError, "the region or the access key is wrong"),
    "IllegalLocationConstraintException": _REGION,
    "InvalidRegion": _REGION,
    "BadDigest": (UnreachableError, "the data keeps arriving damaged"),
    "IncompleteBody": _FAILING,
    "InternalError": _FAILING,
    "OperationAborted": _FAILING,
    "RequestTimeout": _FAILING,
    "ServiceUnavailable": _FAILING,
    "SlowDown": _FAILING,
}
# Amazon has no code for it, so each server has its own, with any status from 400 to 507.
_FULL_WORDS = re.compile(r"quota.?exceeded|storage.?full|insufficient.?(storage|capacity)", re.I)
# Garage and Backblaze B2 answer AccessDenied, and give the reason only in words. B2 also has caps
# on downloads and requests, which no pruning cures.
_FULL_MESSAGE = re.compile(r"(size|object) quota is reached|storage cap exceeded", re.I)
_MESSAGE_LENGTH = 200


def refusal(status: int, code: str, message: str, region: str) -> _Explained:
    """Return the class and the reason of an error reply.

    Args:
        status: HTTP's; 0 for one object's error in the reply to a batch.
        region: the bucket's, if the reply names it.
    """
    if status == 507 or _FULL_WORDS.search(code) or _FULL_MESSAGE.search(message):
        kind, reason = _FULL
    elif code in _BY_CODE:
        kind, reason = _BY_CODE[code]
    elif status in (401, 403):
        kind, reason = _DENIED
    elif status in (301, 307):
        kind, reason = _REGION
    elif status in (408, 429) or (status >= 500 and status != 501):
        kind, reason = _FAILING
    else:
        # Also a bare 404: a proxy without its server sends that, and no object is missing.
        kind, reason = SheepError, "the server refuses the request"
    if kind is MissingError:
        return kind, reason
    if status == 500:
        # SeaweedFS says no more than this when it has no room.
        reason += "; it may be full"
    if region and kind is UsageError:
        reason += f"; its region is {region}"
    words = " ".join(message.split())
    if len(words) > _MESSAGE_LENGTH:
        # At a space, so that no part of a quoted key is left for the caller to overlook.
        words = words[:_MESSAGE_LENGTH].rpartition(" ")[0]
    return kind, f"{reason} ({code or status}{': ' if words else ''}{words})"


def tls_failure(detail: str) -> _Explained:
    """Return the class and the reason of an error that OpenSSL describes so."""
    if "CERTIFICATE_VERIFY_FAILED" in detail or "doesn't match" in detail:
        remedy = "check the endpoint's name, or give its CA (AWS_CA_BUNDLE)"
        return UsageError, f"the server's certificate is not trusted: {remedy} ({detail})"
    if "WRONG_VERSION_NUMBER" in detail or "record layer failure" in detail:
        return UsageError, f"the endpoint does not speak TLS: check its port ({detail})"
    return UnreachableError, f"the TLS connection broke ({detail})"
