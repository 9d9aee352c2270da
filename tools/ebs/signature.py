"""Checks AWS Signature Version 4, in the header or, for a GET, in the query.

Always holds:
- The signature is computed from the bytes as received, never from parsed values.
- An unknown key takes as long to refuse as a wrong signature.
Source: https://docs.aws.amazon.com/IAM/latest/UserGuide/reference_sigv-create-signed-request.html
"""

from __future__ import annotations

import hashlib
import hmac
import re
from base64 import b64decode
from collections.abc import Callable, Sequence
from datetime import UTC, datetime
from typing import NamedTuple
from urllib.parse import quote, unquote

from ebs.api_errors import ApiError

ALGORITHM = "AWS4-HMAC-SHA256"
CLOCK_S = 300
"""Allowed clock skew between a client and this host."""
LONGEST_EXPIRES_S = 7 * 86400
MOST_HEADERS = 100
"""Limit on signed headers, since each costs a scan of all headers."""
SERVICES = ("ec2", "sts", "ebs")
_STAMP = "%Y%m%dT%H%M%SZ"
_CREDENTIAL = (
    r"(?P<key>[\w-]{1,128})/(?P<date>\d{8})/(?P<region>[\w-]{1,64})/(?P<service>[a-z0-9]{1,32})"
)
_HEADER = re.compile(
    rf"{ALGORITHM} Credential={_CREDENTIAL}/aws4_request, ?"
    r"SignedHeaders=(?P<headers>[a-z0-9;_-]{1,4096}), ?Signature=(?P<signature>[0-9a-f]{64})",
    re.ASCII,
)
_UNKNOWN = "no key has this secret"
UNSIGNED = "UNSIGNED-PAYLOAD"


class Request(NamedTuple):
    """An HTTP request as it was received; names of headers are in lower case."""

    method: str
    path: str
    query: str
    headers: Sequence[tuple[str, str]]
    body: bytes

    def header(self, name: str) -> str | None:
        """Return a header; several of one name are joined."""
        values = [" ".join(value.split()) for key, value in self.headers if key == name]
        return ",".join(values) if values else None


class Claim(NamedTuple):
    """A request's claimed sender and signature, not yet verified."""

    key: str
    date: str
    region: str
    service: str
    headers: Sequence[str]
    signature: str
    stamp: str
    expires_s: int
    query: str
    """The signed part of the query."""


def claim_of(request: Request) -> Claim:
    """Parse a request's signature.

    Raises:
        ApiError: it is missing, malformed or of an unsupported kind.
    """
    authorization = request.header("authorization")
    if authorization is None:
        return _presigned(request)
    if not authorization.startswith(ALGORITHM + " "):
        raise _malformed(f"the only supported algorithm is {ALGORITHM}")
    match = _HEADER.fullmatch(authorization)
    if match is None:
        raise _malformed("the header Authorization does not follow Signature Version 4")
    names, stamp = match["headers"].split(";"), request.header("x-amz-date")
    return _checked(match, names, match["signature"], stamp, 0, request.query)


def _presigned(request: Request) -> Claim:
    pairs = [pair.partition("=")[::2] for pair in request.query.split("&")]
    fields = {name: unquote(value) for name, value in pairs if name.startswith("X-Amz-")}
    if "X-Amz-Signature" not in fields:
        raise ApiError("MissingAuthenticationToken", "The request is not signed")
    expires, names = fields.get("X-Amz-Expires", ""), fields.get("X-Amz-SignedHeaders", "")
    match = re.fullmatch(
        rf"{_CREDENTIAL}/aws4_request", fields.get("X-Amz-Credential", ""), re.ASCII
    )
    if (
        request.method != "GET"
        or match is None
        or fields.get("X-Amz-Algorithm") != ALGORITHM
        or not re.fullmatch(r"[0-9]{1,6}", expires)
        or not 1 <= int(expires) <= LONGEST_EXPIRES_S
    ):
        raise _malformed("the query does not follow Signature Version 4 for a GET")
    signed = "&".join(
        pair for pair in request.query.split("&") if not pair.startswith("X-Amz-Signature=")
    )
    stamp, signature = fields.get("X-Amz-Date"), fields["X-Amz-Signature"]
    return _checked(match, names.split(";"), signature, stamp, int(expires), signed)


def _checked(
    match: re.Match[str],
    names: list[str],
    signature: str,
    stamp: str | None,
    expires_s: int,
    query: str,
) -> Claim:
    if "host" not in names or len(names) > MOST_HEADERS or not "".join(names).isascii():
        raise _malformed(f"the header Host must be signed, and up to {MOST_HEADERS} in all")
    if stamp is None or not re.fullmatch(r"\d{8}T\d{6}Z", stamp, re.ASCII):
        raise _malformed("X-Amz-Date must say when the request was signed, like 20261224T180000Z")
    if stamp[:8] != match["date"]:
        raise _malformed("the credential's date differs from X-Amz-Date")
    if match["service"] not in SERVICES:
        raise _malformed(f"signed for {match['service']}: here are {', '.join(SERVICES)}")
    return Claim(
        match["key"], match["date"], match["region"], match["service"], names, signature, stamp,
        expires_s, query,
    )  # fmt: skip


def is_block(request: Request) -> bool:
    """Return whether a request uploads a snapshot block; no other request is a PUT.

    Its signed headers include the block's checksum, so the sender can be authenticated before the
    body is read.
    """
    return request.method == "PUT"


def _digests(request: Request, claim: Claim) -> list[str]:
    """Return the payload hashes that the client may have signed. Raises ApiError."""
    given = request.header("x-amz-content-sha256")
    if not is_block(request):
        digest = hashlib.sha256(request.body).hexdigest()
        if given not in (None, digest):
            raise _malformed("x-amz-content-sha256 is not the SHA-256 of the body")
        return [digest]
    try:
        checksum = b64decode(request.header("x-amz-checksum") or "", validate=True)
    except ValueError:
        checksum = b""
    if len(checksum) != 32 or "x-amz-checksum" not in claim.headers:
        raise _malformed("x-amz-Checksum must be signed, and be a block's SHA-256 in Base64")
    # Over plain HTTP botocore signs the hash. Other clients send no header to say what they sign.
    return [word for word in (checksum.hex(), UNSIGNED) if given in (None, word)]


def verify(
    request: Request, claim: Claim, secret_of: Callable[[str], str | None], now: float
) -> None:
    """Verify that exactly this request was signed with the key's secret.

    Args:
        secret_of: returns the secret of an access key id, or None.
        now: seconds since 1970.

    Raises:
        ApiError: the key is unknown, or the signature is wrong or expired.
    """
    secret = secret_of(claim.key)
    digests = _digests(request, claim)
    wanted = [_sign(request, claim, _UNKNOWN if secret is None else secret, d) for d in digests]
    is_good = any([hmac.compare_digest(each, claim.signature.encode()) for each in wanted])
    if secret is None:
        raise ApiError("AuthFailure", f"There is no access key {claim.key}")
    if not is_good:
        raise ApiError(
            "AuthFailure" if claim.service != "ebs" else "SignatureDoesNotMatch",
            "The signature does not match: is the secret access key the right one"
            + (", and x-amz-Checksum that of the block?" if is_block(request) else "?"),
        )
    try:
        signed_at = datetime.strptime(claim.stamp, _STAMP).replace(tzinfo=UTC).timestamp()
    except ValueError:
        raise _malformed(f"X-Amz-Date is not a valid time: {claim.stamp}") from None
    if not -CLOCK_S <= now - signed_at <= (claim.expires_s or CLOCK_S):
        here = datetime.fromtimestamp(now, UTC).strftime(_STAMP)
        raise ApiError(
            "RequestExpired", f"The request was signed at {claim.stamp}, and here it is {here}"
        )


def _sign(request: Request, claim: Claim, secret: str, digest: str) -> bytes:
    headers = [(name, request.header(name)) for name in claim.headers]
    canonical = "\n".join(
        (
            request.method,
            quote(request.path, safe="/~", encoding="latin-1"),
            "&".join(
                "=".join(pair)
                for pair in sorted(part.partition("=")[::2] for part in claim.query.split("&"))
            )
            if claim.query
            else "",
            *(f"{name}:{value or ''}" for name, value in headers),
            "",
            ";".join(claim.headers),
            digest,
        )
    )
    scope = (claim.date, claim.region, claim.service, "aws4_request")
    key = b"AWS4" + secret.encode()
    for part in scope:
        key = hmac.digest(key, part.encode(), "sha256")
    hashed = hashlib.sha256(canonical.encode("latin-1")).hexdigest()
    text = "\n".join((ALGORITHM, claim.stamp, "/".join(scope), hashed))
    return hmac.digest(key, text.encode(), "sha256").hex().encode()


def _malformed(message: str) -> ApiError:
    return ApiError("IncompleteSignature", message[0].upper() + message[1:])
