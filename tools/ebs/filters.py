"""Filtering and pagination for Describe actions.

Always holds:
- A filter reads its value from the response itself, so the two always agree.
- Pages are ordered by id, so a resource that exists throughout is never repeated or skipped.
"""

from __future__ import annotations

import re
from base64 import urlsafe_b64decode, urlsafe_b64encode
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any

from ebs.api_errors import ApiError, invalid
from ebs.query import moment

Resource = Mapping[str, Any]
LEAST_RESULTS, MOST_RESULTS = 5, 1000


def _pattern(text: str) -> re.Pattern[str]:
    r"""Compile a filter value: `*` and `?` are wildcards, `\` escapes.

    Atomic groups prevent backtracking, so many `*` do not take exponential time.
    """
    pieces = [""]
    for part in re.findall(r"\\.|.", text, re.DOTALL):
        if part == "*":
            pieces.append("")
        else:
            pieces[-1] += "." if part == "?" else re.escape(part[-1])
    first, *others = pieces
    between = "".join(f"(?>.*?{piece})" for piece in others[:-1])
    end = f".*{others[-1]}" if others else ""
    return re.compile(first + between + end, re.DOTALL)


def _values(value: Any, path: Sequence[str]) -> Iterator[str]:
    """Yield the values at a path as text, descending into every list item. Floats are times."""
    if isinstance(value, list):
        for each in value:
            yield from _values(each, path)
    elif path and isinstance(value, Mapping):
        yield from _values(value.get(path[0]), path[1:])
    elif isinstance(value, bool):
        yield "true" if value else "false"
    elif value is not None:
        yield moment(value) if isinstance(value, float) else str(value)


def _reader(name: str, paths: Mapping[str, str]) -> Callable[[Resource], Iterator[str]]:
    """Return a getter for the values that a filter compares. Raises ApiError: unknown filter."""
    kind, colon, key = name.partition(":")
    if kind + colon not in paths:
        raise invalid(f"The filter '{name[:200]}' is invalid")
    path = paths[kind + colon].split(".")
    if colon:
        return lambda resource: (
            tag["Value"] for tag in resource.get(path[0]) or () if tag["Key"] == key
        )
    return lambda resource: _values(resource, path)


def select(
    resources: Iterable[Resource], filters: Iterable[Mapping[str, Any]], paths: Mapping[str, str]
) -> list[Resource]:
    """Return the resources that match every filter, each by any one of its values.

    Args:
        paths: name of a filter -> where in a resource its value is, for example `Tags.Key`.
            `tag:` stands for one filter for each tag.

    Raises:
        ApiError: there is no such filter, or it has no values.
    """
    found = list(resources)
    for each in filters:
        read = _reader(each.get("Name", ""), paths)
        patterns = [_pattern(value) for value in each.get("Values", ())]
        if not patterns:
            raise invalid(f"The filter '{each['Name'][:200]}' has no values")
        found = [
            resource
            for resource in found
            if any(pattern.fullmatch(text) for text in read(resource) for pattern in patterns)
        ]
    return found


def page(
    resources: Iterable[Resource], keys: Sequence[str], most: int | None, token: str | None
) -> tuple[list[Resource], str | None]:
    """Return a page of resources by their id, and the token of the next one.

    Args:
        keys: the fields that together are a resource's id.
        most: page size; None: unlimited.

    Raises:
        ApiError: a bad number or token.
    """

    def ident(resource: Resource) -> str:
        return "\0".join(resource[key] for key in keys)

    if most is not None and not LEAST_RESULTS <= most <= MOST_RESULTS:
        raise invalid(f"MaxResults is {most}: use {LEAST_RESULTS} to {MOST_RESULTS}")
    found = sorted(resources, key=ident)
    if token is not None:
        try:
            last = urlsafe_b64decode(token.encode("ascii")).decode()
        except ValueError:
            raise ApiError("InvalidPaginationToken", "NextToken was not given out here") from None
        found = [resource for resource in found if ident(resource) > last]
    if most is None or len(found) <= most:
        return found, None
    return found[:most], urlsafe_b64encode(ident(found[most - 1]).encode()).decode()
