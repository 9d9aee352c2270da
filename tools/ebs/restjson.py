"""The protocol of the EBS direct APIs: paths, headers and JSON, or a block's bytes.

Always holds:
- Ambiguous input is refused, as in `query`.
Source: the shapes of `ebs.model`; https://smithy.io/2.0/aws/protocols/aws-restjson1-protocol.html
"""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Mapping
from functools import cache
from typing import Any
from urllib.parse import unquote

from ebs.api_errors import ApiError, Reply, invalid, missing
from ebs.model import Model, Operation, Shape
from ebs.query import parse_form
from ebs.signature import Request
from ebs.xml_text import is_xml
from sheepfs.core.errors import MALFORMED

_JSON = {"content-type": "application/json"}
_BLOCK = {"content-type": "application/octet-stream"}
_LIMITS = {"integer": 1 << 31, "long": 1 << 63}


@cache
def _pattern(path: str) -> re.Pattern[str]:
    return re.compile(re.sub(r"\{(\w+)\}", r"(?P<\1>[^/]+)", path))


def find(model: Model, request: Request) -> tuple[str, Mapping[str, str]]:
    """Return a request's action and its path parameters.

    Raises:
        ApiError: there is none at that path.
    """
    for name, operation in model.operations.items():
        match = _pattern(operation.path).fullmatch(request.path)
        if match and operation.method == request.method:
            return name, {key: unquote(text) for key, text in match.groupdict().items()}
    raise ApiError("InvalidAction", f"There is no {request.method} of {request.path[:200]}")


def parse(operation: Operation, labels: Mapping[str, str], request: Request) -> dict[str, Any]:
    """Return the parameters of an action.

    Args:
        labels: the path parameters.

    Raises:
        ApiError: a parameter is unknown, missing or invalid.
    """
    query, shape = parse_form(request.query), operation.input
    places: dict[str, Callable[[str], str | None]] = {
        "uri": labels.get,
        "querystring": query.get,
        "header": lambda name: request.header(name.lower()),
    }
    result: dict[str, Any] = {}
    is_json = True
    for name, member in shape.members.items():
        if member.place == "payload":
            result[name], is_json = request.body, False
        elif member.place and (text := places[member.place](member.answered)) is not None:
            result[name] = _read_text(text, member.shape, name)
    known = {member.answered for member in shape.members.values() if member.place == "querystring"}
    if unknown := query.keys() - known:
        raise invalid(f"The parameter {min(unknown)[:200]} is not recognized")
    if is_json:
        result |= _read_body(request.body, shape)
    for name in sorted(shape.required):
        if name not in result:
            raise missing(name)
    return result


def _read_text(text: str, shape: Shape, name: str) -> Any:
    if shape.kind not in _LIMITS:
        return _checked(text, shape, name)
    if not re.fullmatch(r"-?[0-9]{1,19}", text, re.ASCII):
        raise invalid(f"Value ({text[:200]}) for parameter {name} is no {shape.kind}")
    return _checked(int(text), shape, name)


def _read_body(body: bytes, shape: Shape) -> dict[str, Any]:
    """Parse a JSON body; a missing body counts as an empty object."""
    try:
        found = json.loads(body or b"{}", object_pairs_hook=_without_repeats)
    except MALFORMED as error:
        raise invalid(f"The body is not JSON: {str(error)[:200]}") from error
    inside = {name: each for name, each in shape.members.items() if not each.place}
    result: dict[str, Any] = _checked(found, shape._replace(members=inside, required=()), "body")
    return result


def _without_repeats(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    result = dict(pairs)
    if len(result) != len(pairs):
        raise ValueError("a name comes more than once")
    return result


def _checked(value: Any, shape: Shape, name: str) -> Any:
    """Validate a JSON value against a shape, and return it. Raises ApiError."""
    if shape.kind == "structure" and isinstance(value, dict):
        for key in value:
            if key not in shape.members:
                raise invalid(f"{name} has a field {key[:200]!r}, which is not recognized")
        return {
            key: _checked(each, shape.members[key].shape, key)
            for key, each in value.items()
            if each is not None
        }
    if shape.item is not None and isinstance(value, list):
        return [_checked(each, shape.item, name) for each in value]
    if shape.kind == "boolean" and isinstance(value, bool):
        return value
    if limit := _LIMITS.get(shape.kind):
        if isinstance(value, int) and not isinstance(value, bool) and -limit <= value < limit:
            return _within(value, value, shape, name)
    elif shape.kind == "string" and isinstance(value, str) and is_xml(value):
        if shape.enum and value not in shape.enum:
            raise invalid(f"Value ({value[:200]}) for parameter {name} is not allowed")
        return _within(value, len(value), shape, name)
    raise invalid(f"The value of parameter {name} is no {shape.kind}")


def _within(value: Any, size: int, shape: Shape, name: str) -> Any:
    """Return a value if its size is within the shape's bounds. Raises ApiError."""
    least, most = shape.least or 0, shape.most
    if size < least or (most is not None and size > most):
        what = "value" if value == size else "length"
        limits = f"{least} or more" if most is None else f"{least} to {most}"
        raise invalid(f"The {what} of parameter {name} is {size}: use {limits}")
    return value


def serialize(value: Mapping[str, Any], operation: Operation) -> Reply:
    """Return the answer of an action.

    Args:
        value: keyed by botocore's names; what is None is left out. Times are in seconds
            since 1970.
    """
    headers, body, content = dict(_JSON), None, {}
    for name, each in value.items():
        member = operation.output.members[name]
        if member.place == "payload":
            headers |= _BLOCK
            body = each
        elif each is not None and member.place == "header":
            headers[member.answered] = str(each)
        elif each is not None:
            content[name] = each
    return Reply(operation.status, json.dumps(content).encode() if body is None else body, headers)
