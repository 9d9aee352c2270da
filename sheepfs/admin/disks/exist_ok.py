"""`exist_ok`: the same request succeeds again, and a differing one is a conflict."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from typing import TypeVar

from sheepfs.admin.base.records import SnapshotInfo, VdiInfo
from sheepfs.cluster.birth import ORIGIN
from sheepfs.cluster.holder_requests import RefusedByHolderError
from sheepfs.core.errors import ConflictError, VdiExistsError, VdiNotFoundError

_T = TypeVar("_T")


async def make_or_find(
    make: Callable[[], Awaitable[_T]], find: Callable[[], Awaitable[_T]], exist_ok: bool
) -> _T:
    """Make something; with `exist_ok`, return it if it is there or a rival makes it first.

    Args:
        find: raises VdiNotFoundError, or ConflictError if it is not as requested.
    """
    if not exist_ok:
        return await make()
    with suppress(VdiNotFoundError):
        return await find()
    try:
        return await make()
    except (VdiExistsError, RefusedByHolderError):
        with suppress(VdiNotFoundError):
            return await find()
        raise


def check_same(
    found: VdiInfo | SnapshotInfo,
    attributes: Mapping[str, str] | None,
    origin: int | None,
    **fields: int | str | None,
) -> None:
    """Raise ConflictError unless what exists is as requested; None: anything will do.

    Attributes that were added since do not count.

    Args:
        origin: the id of a clone's source; 0: it is no clone.
    """
    differences = []
    if origin is not None and found.record.attributes.get(ORIGIN, "0") != str(origin):
        differences.append("it is not a clone of that source" if origin else "it is a clone")
    for name, wanted in fields.items():
        if wanted not in (None, there := getattr(found, name)):
            form = "o" if name == "mode" else ""
            differences.append(f"{name} is {there:{form}}, not {wanted:{form}}")
    differences += [
        f"attribute {key!r} is not {text!r}"
        for key, text in (attributes or {}).items()
        if found.attributes.get(key) != text
    ]
    if differences:
        raise ConflictError(f"{found.name!r} exists, but {'; '.join(differences)}")
