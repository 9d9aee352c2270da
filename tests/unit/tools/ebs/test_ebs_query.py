"""The protocol of EC2: what botocore writes we read, and what we write it reads."""

from __future__ import annotations

from functools import cache
from typing import Any
from urllib.parse import urlencode

import pytest
from botocore.exceptions import ClientError
from hypothesis import given
from hypothesis import strategies as st

from e2e.soak import gate_cases, slow
from ebs.actions import EC2, STS
from ebs.api_errors import ApiError, Reply, refusal
from ebs.model import Shape, load
from ebs.query import parse, parse_form, serialize, serialize_sts
from fakes.aws_client import read, serialized
from unit.tools.ebs.ebs_shop import as_read

MODEL = load("ec2", EC2)
LETTERS = st.text(
    st.characters(exclude_categories=["Cs", "Cc"], exclude_characters="\ufffe\uffff"), max_size=5
)
# EC2 tells milliseconds; floats carry them exactly for the years that matter.
SECONDS = st.integers(0, 4_000_000_000).map(float)


def values(shape: Shape) -> st.SearchStrategy[Any]:
    """Return values of a shape. What is empty has no place in a form or in XML."""
    if shape.kind == "structure":
        members = {name: values(member.shape) for name, member in shape.members.items()}
        required = {name: members.pop(name) for name in shape.required}
        found = st.fixed_dictionaries(required, optional=members)
        return found if required else found.filter(bool)
    if shape.item is not None:
        return st.lists(values(shape.item), min_size=1, max_size=3)
    if shape.enum:
        return st.sampled_from(sorted(shape.enum))
    return {
        "string": LETTERS,
        "integer": st.integers(-(1 << 31), (1 << 31) - 1),
        "long": st.integers(-(1 << 63), (1 << 63) - 1),
        "double": st.integers(-100, 100),
        "boolean": st.booleans(),
        "timestamp": SECONDS,
    }[shape.kind]


@cache
def requests(action: str) -> st.SearchStrategy[Any]:
    return values(MODEL.operations[action].input)


@cache
def answers(action: str) -> st.SearchStrategy[Any]:
    shape = MODEL.operations[action].output
    return values(shape) if shape.members else st.just({})


@slow
@pytest.mark.parametrize("action", EC2)
@given(data=st.data())
def test_what_botocore_writes_is_read(action: str, data: st.DataObject) -> None:
    parameters = data.draw(requests(action))
    fields = serialized("ec2", action, parameters)
    assert (fields.pop("Action"), fields.pop("Version")) == (action, "2016-11-15")
    form = parse_form(urlencode(fields))
    assert parse(form, MODEL.operations[action].input) == parameters


@gate_cases("DescribeVolumes", "CreateSnapshots")
@slow
@pytest.mark.parametrize("action", EC2)
@given(data=st.data())
def test_what_is_answered_botocore_reads(action: str, data: st.DataObject) -> None:
    answer, shape = data.draw(answers(action)), MODEL.operations[action].output
    body = serialize(action, answer, shape, MODEL.namespace, "id")
    assert read("ec2", action, Reply(200, body)) == as_read(answer)


def test_sts_is_answered_as_botocore_reads_it() -> None:
    model = load("sts", STS)
    answer = {"UserId": "<&>", "Account": "012", "Arn": "arn:ä"}
    shape = model.operations["GetCallerIdentity"].output
    body = serialize_sts("GetCallerIdentity", answer, shape, model.namespace, "id")
    assert read("sts", "GetCallerIdentity", Reply(200, body)) == answer


def test_names_that_no_xml_can_have_do_not_spoil_an_answer() -> None:
    shape = MODEL.operations["DescribeTags"].output
    tags = [{"Key": "a\0b\ud800", "Value": "line\r\n\x1b[0m]]>"}]
    body = serialize("DescribeTags", {"Tags": tags}, shape, MODEL.namespace, "id")
    (found,) = read("ec2", "DescribeTags", Reply(200, body))["Tags"]
    assert found == {"Key": "a\ufffdb\ufffd", "Value": "line\r\n\ufffd[0m]]>"}


@pytest.mark.parametrize(
    ("form", "code"),
    [
        ("Size=8&Size=9", "MalformedQueryString"),
        ("Size", "MalformedQueryString"),
        ("Size=%ff", "MalformedQueryString"),
        ("Size=ä", "MalformedQueryString"),
        ("Size=", "InvalidParameterValue"),
        ("Size=eight", "InvalidParameterValue"),
        ("Size=%D9%A8", "InvalidParameterValue"),
        ("Size=" + "9" * 5000, "InvalidParameterValue"),
        ("Size.1=8", "InvalidParameterValue"),
        ("Size=8&Size.1=8", "InvalidParameterValue"),
        ("Size.1=8&Size=8", "InvalidParameterValue"),
        ("Encrypted=yes", "InvalidParameterValue"),
        ("VolumeType=gp9", "InvalidParameterValue"),
        ("SnapshotId=a%00b", "InvalidParameterValue"),
        ("Sice=8", "UnknownParameter"),
        ("TagSpecification=a", "InvalidParameterValue"),
        ("TagSpecification.2.ResourceType=volume", "InvalidParameterValue"),
        ("TagSpecification.01.ResourceType=volume", "InvalidParameterValue"),
        ("TagSpecification.1.Tag.1.Kex=volume", "UnknownParameter"),
        ("TagSpecification." + "1." * 30_000 + "1=", "UnknownParameter"),
        (".=1", "UnknownParameter"),
    ],
)
def test_a_form_that_is_not_exact_is_refused(form: str, code: str) -> None:
    with pytest.raises(ApiError) as caught:
        parse(parse_form(form), MODEL.operations["CreateVolume"].input)
    assert caught.value.code == code
    assert len(str(caught.value)) < 500


@given(st.text())
def test_no_form_is_more_than_refused(text: str) -> None:
    try:
        parse(parse_form(text), MODEL.operations["CreateVolume"].input)
    except ApiError:
        return


@given(st.text(min_size=1), st.sampled_from(["ec2", "sts"]))
def test_an_error_is_read_whatever_its_text(text: str, service: str) -> None:
    action = {"ec2": "DeleteVolume", "sts": "GetCallerIdentity"}[service]
    with pytest.raises(ClientError) as caught:
        read(service, action, refusal(ApiError("InvalidParameterValue", text), service, "id"))
    found = caught.value.response["Error"]
    assert (found["Code"], len(found["Message"])) == ("InvalidParameterValue", len(text))
