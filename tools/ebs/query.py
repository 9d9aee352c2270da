"""The query protocol of EC2 and STS: forms with dotted names in, XML out.

Always holds:
- Ambiguous input is refused: duplicate fields, gaps in lists, unknown names.
- A response is well-formed XML, whatever names and tags contain.
Source: the shapes of `ebs.model`; https://smithy.io/2.0/aws/protocols/aws-ec2-query-protocol.html
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from datetime import UTC, datetime
from typing import Any, TypeAlias
from urllib.parse import parse_qsl

from ebs.api_errors import ApiError, invalid, missing
from ebs.model import Shape
from ebs.xml_text import is_xml, xml_text

DEEPEST = 8
"""Parts that a field's name may have; no shape goes deeper."""
_LIMITS = {"integer": 1 << 31, "long": 1 << 63}

Tree: TypeAlias = "dict[str, Tree | str]"


def parse_form(text: str) -> dict[str, str]:
    """Return the fields of a form. Raises ApiError if it is malformed or repeats a field."""
    if not text.isascii():
        raise ApiError("MalformedQueryString", "The request is not a form: it is not all ASCII")
    try:
        pairs = parse_qsl(text, keep_blank_values=True, strict_parsing=bool(text), errors="strict")
    except ValueError as error:
        raise ApiError("MalformedQueryString", f"The request is not a form: {error}") from error
    fields = dict(pairs)
    if len(fields) != len(pairs):
        raise ApiError("MalformedQueryString", "A parameter comes more than once")
    return fields


def parse(fields: Mapping[str, str], shape: Shape) -> dict[str, Any]:
    """Return the parameters of an action keyed by botocore's names.

    Raises:
        ApiError: a parameter is unknown, missing or invalid.
    """
    tree: Tree = {}
    for name, value in fields.items():
        *path, last = name.split(".", DEEPEST)
        node: Tree | str = tree
        for part in path:
            node = node.setdefault(part, {}) if isinstance(node, dict) else node
        if not isinstance(node, dict) or last in node:
            raise _malformed(name)
        node[last] = value
    result: dict[str, Any] = _read(tree, shape, "")
    return result


def _read(node: Tree | str, shape: Shape, name: str) -> Any:
    if shape.kind == "structure" and isinstance(node, dict):
        return _read_structure(node, shape, name)
    if shape.kind == "list" and isinstance(node, dict) and shape.item is not None:
        if node.keys() != {str(number + 1) for number in range(len(node))}:
            raise _malformed(name)
        return [
            _read(node[str(number + 1)], shape.item, f"{name}.{number + 1}")
            for number in range(len(node))
        ]
    if isinstance(node, dict) or shape.kind in ("structure", "list"):
        raise _malformed(name)
    return _read_scalar(node, shape, name)


def _read_structure(node: Tree, shape: Shape, name: str) -> dict[str, Any]:
    prefix = f"{name}." if name else ""
    result = {
        key: _read(node.pop(member.asked), member.shape, prefix + member.asked)
        for key, member in shape.members.items()
        if member.asked in node
    }
    if node:
        unknown = prefix + next(iter(node))
        raise ApiError("UnknownParameter", f"The parameter {unknown[:200]} is not recognized")
    for key in shape.required:
        if key not in result:
            raise missing(prefix + shape.members[key].asked)
    return result


def _read_scalar(text: str, shape: Shape, name: str) -> Any:
    if limit := _LIMITS.get(shape.kind):
        if not re.fullmatch(r"-?[0-9]{1,19}", text) or not -limit <= int(text) < limit:
            raise invalid(f"Value ({text[:200]}) for parameter {name} is no {shape.kind}")
        return int(text)
    if shape.kind == "boolean":
        if text.lower() not in ("true", "false"):
            raise invalid(f"Value ({text[:200]}) for parameter {name} is neither true nor false")
        return text.lower() == "true"
    if shape.kind == "timestamp":
        try:
            return datetime.fromisoformat(text).astimezone(UTC).timestamp()
        except (ValueError, OverflowError) as error:
            raise invalid(
                f"Value ({text[:200]}) for parameter {name} is not a valid time"
            ) from error
    if not is_xml(text):
        raise invalid(f"The value of parameter {name} has a control character")
    if shape.enum and text not in shape.enum:
        known = ", ".join(sorted(shape.enum))
        raise invalid(f"Value ({text[:200]}) for parameter {name} is invalid: use {known}")
    return text


def _malformed(name: str) -> ApiError:
    return invalid(f"The parameter {name[:200]} is malformed")


def serialize(
    action: str, value: Mapping[str, Any], shape: Shape, namespace: str, request_id: str
) -> bytes:
    """Return the response to an EC2 action.

    Args:
        value: keyed by botocore's names; what is None is left out. Times are in seconds
            since 1970.
    """
    content = "".join(_fields(value, shape)) if shape.members else "<return>true</return>"
    return (
        f'<?xml version="1.0" encoding="UTF-8"?>\n<{action}Response xmlns="{namespace}">'
        f"<requestId>{request_id}</requestId>{content}</{action}Response>"
    ).encode()


def serialize_sts(
    action: str, value: Mapping[str, Any], shape: Shape, namespace: str, request_id: str
) -> bytes:
    """Return the response to an STS action."""
    return (
        f'<?xml version="1.0" encoding="UTF-8"?>\n<{action}Response xmlns="{namespace}">'
        f"<{action}Result>{''.join(_fields(value, shape))}</{action}Result>"
        f"<ResponseMetadata><RequestId>{request_id}</RequestId></ResponseMetadata>"
        f"</{action}Response>"
    ).encode()


def _fields(value: Mapping[str, Any], shape: Shape) -> Iterator[str]:
    for name, content in value.items():
        if content is not None:
            member = shape.members[name]
            yield f"<{member.answered}>{_text(content, member.shape)}</{member.answered}>"


def _text(value: Any, shape: Shape) -> str:
    if shape.kind == "structure":
        return "".join(_fields(value, shape))
    if shape.item is not None:
        name, item = shape.item_name, shape.item
        return "".join(f"<{name}>{_text(each, item)}</{name}>" for each in value)
    if shape.kind == "boolean":
        return "true" if value else "false"
    if shape.kind == "timestamp":
        return moment(value)
    return xml_text(str(value))


def moment(seconds: float) -> str:
    """Return a time as clients read it, for example `2026-12-24T18:00:00.000Z`."""
    return datetime.fromtimestamp(seconds, UTC).strftime("%Y-%m-%dT%H:%M:%S.%f")[:-3] + "Z"
