"""Signatures: botocore signs, we check."""

from __future__ import annotations

import time
from base64 import b64encode
from collections.abc import Callable
from hashlib import sha256

import pytest
from botocore.auth import SigV4QueryAuth
from botocore.awsrequest import AWSRequest
from botocore.credentials import Credentials
from hypothesis import given
from hypothesis import strategies as st

from ebs.api_errors import ApiError
from ebs.signature import CLOCK_S, Request, claim_of, verify
from fakes.aws_client import KEY, SECRET, received, signed, signed_by_path


def check(request: Request, now: float | None = None) -> None:
    secrets = {KEY: SECRET}
    verify(request, claim_of(request), secrets.get, time.time() if now is None else now)


def refused(request: Request, now: float | None = None) -> str:
    with pytest.raises(ApiError) as caught:
        check(request, now)
    return caught.value.code


def presigned(expires_s: int = 60) -> Request:
    url = "https://host/?Action=DescribeVolumes&Version=2016-11-15&Filter.1.Name=tag%3Aa%20b"
    request = AWSRequest("GET", url)
    SigV4QueryAuth(Credentials(KEY, SECRET), "ec2", "eu-west-1", expires_s).add_auth(request)
    return received(request)


@given(
    st.dictionaries(st.text(min_size=1), st.text()),
    st.sampled_from(["ec2", "sts", "ebs"]),
    st.text(st.characters(min_codepoint=32, max_codepoint=126)),
)
def test_what_botocore_signs_is_good(body: dict[str, str], service: str, header: str) -> None:
    check(signed(body, service, **{"X-Amz-Note": header}))


def test_a_query_that_botocore_signs_is_good_as_long_as_it_says() -> None:
    now = time.time()
    check(presigned())
    check(presigned(3600), now + 3000)
    assert refused(presigned(60), now + 90) == "RequestExpired"
    assert refused(presigned()._replace(method="POST")) == "IncompleteSignature"


def changes(request: Request) -> list[tuple[str, Request]]:
    """All requests that differ from one in a single byte of what is signed."""
    found = []

    def each(text: str, put: Callable[[str], Request], what: str) -> None:
        for place, byte in enumerate(text):
            for other in {chr(ord(byte) ^ 1), "0", " "} - {byte}:
                changed = text[:place] + other + text[place + 1 :]
                if " ".join(changed.split()) != " ".join(text.split()):
                    found.append((f"{what}[{place}] {byte!r} -> {other!r}", put(changed)))

    each(request.method, lambda text: request._replace(method=text), "method")
    each(request.path, lambda text: request._replace(path=text), "path")
    each(request.query, lambda text: request._replace(query=text), "query")
    body = request.body.decode("latin-1")
    each(body, lambda text: request._replace(body=text.encode("latin-1")), "body")
    are_signed = {*claim_of(request).headers, "authorization", "x-amz-date"}
    for number, (name, value) in enumerate(request.headers):
        if name not in are_signed:
            continue

        def put(text: str, number: int = number, name: str = name) -> Request:
            headers = list(request.headers)
            headers[number] = (name, text)
            return request._replace(headers=headers)

        each(value, put, name)
    return found


@pytest.mark.parametrize("make", [lambda: signed(b"Action=DescribeVolumes"), presigned])
def test_every_single_changed_byte_is_refused(make: Callable[[], Request]) -> None:
    check_each_change(make())


def check_each_change(request: Request) -> None:
    check(request)
    for what, changed in changes(request):
        try:
            check(changed)
        except ApiError:
            continue
        pytest.fail(what)


@pytest.mark.parametrize("url", ["http://127.0.0.1:8773", "https://127.0.0.1:8773"])
def test_a_block_is_known_by_its_headers(url: str) -> None:
    block = {
        "SnapshotId": "snap-0", "BlockIndex": 1, "BlockData": b"x", "DataLength": 1,
        "Checksum": b64encode(sha256(b"x").digest()).decode(), "ChecksumAlgorithm": "SHA256",
    }  # fmt: skip
    check_each_change(signed_by_path("PutSnapshotBlock", block, url=url)._replace(body=b""))
    assert refused(signed_by_path("PutSnapshotBlock", block, x_amz_checksum="eA==")) == (
        "IncompleteSignature"
    )


def test_each_mistake_has_its_code() -> None:
    good = signed(b"Action=DescribeVolumes")
    assert refused(good._replace(headers=[("host", "x")])) == "MissingAuthenticationToken"
    assert refused(signed(b"", "s3")) == "IncompleteSignature"
    assert refused(signed(b"", key="AKIAOTHER")) == "AuthFailure"
    assert refused(signed(b"", secret="other")) == "AuthFailure"
    assert refused(signed(b"", "ebs", secret="other")) == "SignatureDoesNotMatch"
    hashed = {"X-Amz-Content-SHA256": "UNSIGNED-PAYLOAD"}
    assert refused(signed(b"", **hashed)) == "IncompleteSignature"
    for algorithm in ("AWS4-ECDSA-P256-SHA256", "Basic"):
        headers = [("host", "x"), ("authorization", f"{algorithm} Credential=a")]
        assert refused(good._replace(headers=headers)) == "IncompleteSignature"


@pytest.mark.parametrize("names", ["host;%C3%A9", "host" + ";a" * 100, "a"])
def test_who_signs_strange_headers_is_refused(names: str) -> None:
    good = presigned()
    changed = good.query.replace("SignedHeaders=host", f"SignedHeaders={names}")
    assert changed != good.query
    assert refused(good._replace(query=changed)) == "IncompleteSignature"


def test_a_clock_that_is_off_is_told_with_both_times() -> None:
    now = time.time()
    check(signed(b""), now + CLOCK_S - 5)
    for wrong in (now + CLOCK_S + 5, now - CLOCK_S - 5):
        with pytest.raises(ApiError, match=r"signed at \d{8}T\d{6}Z, and here it is \d{8}T"):
            check(signed(b""), wrong)


@given(st.text(), st.text(), st.text())
def test_no_header_and_no_query_is_more_than_refused(text: str, stamp: str, query: str) -> None:
    headers = [("authorization", f"AWS4-HMAC-SHA256 {text}"), ("x-amz-date", stamp)]
    refused(Request("POST", "/", query, headers, b""))
    refused(Request("GET", "/", f"X-Amz-Signature=1&{query}", [], b""))
