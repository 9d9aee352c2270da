"""The copies that nodes keep in quarantine, and bringing them back."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from contextlib import suppress
from typing import NamedTuple

from sheepfs.core.errors import MALFORMED, ProtocolError, UnreachableError, UsageError
from sheepfs.core.wire import Op
from sheepfs.net.link import Link
from sheepfs.net.router import Router

CALL_TIMEOUT_S = 30.0
RELEASED_AT_ONCE = 50_000


class QuarantinedCopy(NamedTuple):
    """A file in quarantine. `is_diverged`: a release up to 64228979 has reported it."""

    node: int
    name: str
    oid: int
    version: int
    is_diverged: bool
    is_overruled: bool = False
    """It is newer than what its group went on with, probably by writes that were never flushed."""
    is_of_late_member: bool = False
    """Like `is_overruled`, but not for the copies that a release up to 64228979 has kept."""


async def list_quarantine(link: Link) -> list[QuarantinedCopy]:
    """Return a node's quarantine; nothing if its version cannot tell. Raises SheepError."""
    found: list[QuarantinedCopy] = []
    while rows := await link.call_json(
        Op.QUARANTINE,
        {"after": found[-1].name if found else "", "overruled": True, "late": True},
        timeout_s=CALL_TIMEOUT_S,
    ):
        try:
            found += [QuarantinedCopy(link.node, *row) for row in rows]
        except MALFORMED as error:
            raise ProtocolError(f"node {link.node} sent a bad list: {error}") from error
    return found


async def restore(
    router: Router, copies: Collection[QuarantinedCopy], versions: Mapping[int, int]
) -> None:
    """Give an object's members the newest of its copies. Raises SheepError.

    `versions`: member -> the version that it has; 0: none.
    """
    best = max(copies, key=lambda copy: copy.version)
    request = {"restore": sorted(copy[:2] for copy in copies if copy.version == best.version)}
    where = router.map.address(best.oid)
    for node, version in versions.items():
        if (link := router.link(node)) is None:
            raise UnreachableError(f"node {node} cannot be reached")
        await link.call_json(
            Op.QUARANTINE, request, prev=version, version=best.version,
            timeout_s=CALL_TIMEOUT_S, **where,
        )  # fmt: skip


async def release(router: Router, given_up: Collection[QuarantinedCopy]) -> None:
    """Have nodes stop reporting the copies that are restored or given up. Raises SheepError."""
    for link in router.all_links():
        items = [(copy.oid, copy.version) for copy in given_up if copy.node == link.node]
        for start in range(0, len(items) + 1, RELEASED_AT_ONCE):
            request = {"release": items[start : start + RELEASED_AT_ONCE]}
            with suppress(UsageError):  # An older version has nothing to release.
                await link.call_json(Op.QUARANTINE, request, timeout_s=CALL_TIMEOUT_S)
