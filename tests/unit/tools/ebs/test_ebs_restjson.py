"""The protocol of the EBS direct APIs: what botocore writes we read, and what we write it reads."""

from __future__ import annotations

import json
from typing import Any

import pytest
from botocore.exceptions import ClientError
from hypothesis import given
from hypothesis import strategies as st

from ebs.actions import DIRECT
from ebs.api_errors import ApiError, refusal
from ebs.model import Shape, load
from ebs.restjson import find, parse, serialize
from ebs.signature import Request
from fakes.aws_client import read, signed_by_path
from unit.tools.ebs.ebs_shop import as_read

MODEL = load("ebs", DIRECT)
WORDS = st.text("abc019-+/=. é&?%", min_size=1, max_size=20)


def values(shape: Shape, name: str = "", place: str = "") -> st.SearchStrategy[Any]:
    """Return values of a shape that the model allows."""
    if shape.kind == "structure":
        members = {k: values(m.shape, k, m.place) for k, m in shape.members.items()}
        required = {key: members.pop(key) for key in shape.required}
        return st.fixed_dictionaries(required, optional=members)
    if shape.item is not None:
        return st.lists(values(shape.item), max_size=3)
    if shape.enum:
        return st.sampled_from(sorted(shape.enum))
    least = shape.least or 0
    if shape.kind in ("integer", "long"):
        return st.integers(least, shape.most or (1 << 31) - 1)
    if place == "header":
        return st.text("abc019+/=", min_size=1, max_size=20)
    return {
        "string": WORDS,
        "boolean": st.booleans(),
        "timestamp": st.integers(0, 4_000_000_000).map(float),
        "blob": st.binary(max_size=20),
    }[shape.kind]


@pytest.mark.parametrize("action", DIRECT)
@given(data=st.data())
def test_what_botocore_writes_is_read(action: str, data: st.DataObject) -> None:
    operation = MODEL.operations[action]
    parameters = data.draw(values(operation.input))
    request = signed_by_path(action, parameters)
    name, labels = find(MODEL, request)
    assert name == action
    assert parse(operation, labels, request) == parameters


@pytest.mark.parametrize("action", DIRECT)
@given(data=st.data())
def test_what_is_answered_botocore_reads(action: str, data: st.DataObject) -> None:
    operation = MODEL.operations[action]
    answer = data.draw(values(operation.output))
    if action == "GetSnapshotBlock":
        answer.setdefault("BlockData", b"")
    found = read("ebs", action, serialize(answer, operation))
    if action == "GetSnapshotBlock":
        found["BlockData"] = found["BlockData"].read()
    assert found == as_read(answer)


def started(body: bytes, query: str = "") -> dict[str, Any]:
    request = Request("POST", "/snapshots", query, [], body)
    name, labels = find(MODEL, request)
    return parse(MODEL.operations[name], labels, request)


@pytest.mark.parametrize(
    "body",
    [
        b"",
        b"[]",
        b"{",
        b"\xff",
        b'{"VolumeSize": "1"}',
        b'{"VolumeSize": true}',
        b'{"VolumeSize": 1.5}',
        b'{"VolumeSize": 1e999}',
        b'{"VolumeSize": 0}',
        b'{"VolumeSize": ' + b"9" * 5000 + b"}",
        b'{"VolumeSize": 1, "VolumeSize": 2}',
        b'{"VolumeSize": 1, "Volumesize": 2}',
        b'{"VolumeSize": 1, "Timeout": 9}',
        b'{"VolumeSize": 1, "Description": "\\u0000"}',
        b'{"VolumeSize": 1, "Description": "\\ud800"}',
        b'{"VolumeSize": 1, "Tags": [null]}',
        b'{"VolumeSize": 1, "Tags": {}}',
        b'{"VolumeSize": 1, "Tags": ' + b"[" * 30_000 + b"]" * 30_000 + b"}",
    ],
)
def test_a_body_that_is_not_exact_is_refused(body: bytes) -> None:
    with pytest.raises(ApiError) as caught:
        started(body)
    assert caught.value.code in ("InvalidParameterValue", "MissingParameter")
    assert len(str(caught.value)) < 500


def test_what_is_null_was_not_said() -> None:
    body = json.dumps({"VolumeSize": 1, "Tags": None}).encode()
    assert started(body) == {"VolumeSize": 1}
    with pytest.raises(ApiError, match="other"):
        started(body, "other=1")


@given(st.text(), st.text(), st.binary())
def test_no_request_is_more_than_refused(path: str, query: str, body: bytes) -> None:
    for request in (
        Request("GET", path, query, [], body),
        Request("GET", f"/snapshots/{path}/blocks", query, [], body),
        Request("POST", "/snapshots", query, [], body),
    ):
        try:
            name, labels = find(MODEL, request)
            parse(MODEL.operations[name], labels, request)
        except ApiError:
            continue


@given(st.text(min_size=1))
def test_an_error_is_read_with_its_reason(text: str) -> None:
    reply = refusal(ApiError("InvalidBlockToken", text), "ebs", "id")
    with pytest.raises(ClientError) as caught:
        read("ebs", "GetSnapshotBlock", reply)
    found: Any = caught.value.response
    assert found["Error"] == {"Code": "ValidationException", "Message": text}
    assert found["Reason"] == "INVALID_BLOCK_TOKEN"
