"""The copies that nodes keep in quarantine, and bringing them back."""

from __future__ import annotations

import json
from collections.abc import Collection, Mapping
from contextlib import suppress
from typing import NamedTuple

from sheepfs.core.errors import MALFORMED, CorruptError, ProtocolError, UnreachableError
from sheepfs.core.geometry import BLOCK_SIZE, MAP_ENTRIES_PER_BLOCK, data_object, index_of
from sheepfs.core.map_page import PAGES_PER_OBJECT, owned, parse_pages
from sheepfs.core.runs import set_bits
from sheepfs.core.stored_map import BITMAP_SIZE
from sheepfs.core.wire import Op
from sheepfs.net.link import Link
from sheepfs.net.router import Router
from sheepfs.runtime.tasks import gather

CALL_TIMEOUT_S = 30.0
RELEASED_AT_ONCE = 50_000
_ALL_COLUMNS = {"overruled": True, "late": True, "given_up": True}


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
    loss: int = 0
    """The epoch in which an operator gave it up with its node; 0: none. It may also be older."""

    @property
    def is_given_up(self) -> bool:
        """Whether it belongs to an accepted loss that was not dismissed."""
        return bool(self.loss) and self.is_overruled

    def dismissed(self) -> QuarantinedCopy:
        """Return it as a copy that replaces no object, because its node is about to delete it."""
        return self._replace(is_overruled=False, is_of_late_member=False)


async def list_quarantine(link: Link) -> list[QuarantinedCopy]:
    """Return a node's quarantine. Raises SheepError."""
    found: list[QuarantinedCopy] = []
    while rows := await link.call_json(
        Op.QUARANTINE,
        {"after": found[-1].name if found else "", **_ALL_COLUMNS},
        timeout_s=CALL_TIMEOUT_S,
    ):
        try:
            found += [QuarantinedCopy(link.node, *row) for row in rows]
        except MALFORMED as error:
            raise ProtocolError(f"node {link.node} sent a bad list: {error}") from error
    return found


async def read_map(
    router: Router, copies: Collection[QuarantinedCopy]
) -> tuple[QuarantinedCopy, set[int]]:
    """Return a newest copy of a map object that is undamaged, and the data objects that it names.

    Raises CorruptError if there is no such copy, and other SheepErrors if a node does not answer.
    """
    for copy in _newest(copies):
        with suppress(CorruptError):
            _, body = await _link(router, copy.node).call(
                Op.QUARANTINE, json.dumps({"read": copy.name}).encode(),
                timeout_s=CALL_TIMEOUT_S, **router.map.address(copy.oid),
            )  # fmt: skip
            return copy, _named_by(copy.oid, body)
    raise CorruptError("its copies in quarantine are damaged")


def _named_by(oid: int, body: bytes) -> set[int]:
    """Return the data objects that a map object names. `body` is like the reply to a PULL."""
    differs, zero, damaged = (
        int.from_bytes(body[n * BITMAP_SIZE : (n + 1) * BITMAP_SIZE], "little") for n in range(3)
    )
    if damaged:
        raise CorruptError("the copy is damaged")
    pages, data = list(set_bits(differs & ~zero)), body[3 * BITMAP_SIZE :]
    if len(data) != len(pages) * BLOCK_SIZE:
        raise ProtocolError("a map whose data does not fit its bitmaps")
    named: set[int] = set()
    for n, page in enumerate(pages):
        owners = parse_pages(data[n * BLOCK_SIZE : (n + 1) * BLOCK_SIZE])
        first = (index_of(oid) * PAGES_PER_OBJECT + page) * MAP_ENTRIES_PER_BLOCK
        named.update(data_object(layer, index) for index, layer in owned(owners, first))
    return named


async def restore(
    router: Router, copies: Collection[QuarantinedCopy], versions: Mapping[int, int]
) -> None:
    """Give an object's members the newest of its copies. Raises SheepError.

    `versions`: member -> the version that it has; 0: none.
    """
    best = _newest(copies)

    async def restore_at(link: Link) -> None:
        await link.call_json(
            Op.QUARANTINE, {"restore": [copy[:2] for copy in best]},
            prev=versions[link.node], version=best[0].version,
            timeout_s=CALL_TIMEOUT_S, **router.map.address(best[0].oid),
        )  # fmt: skip

    # Ask all members at once: they finish without this process, and then still agree.
    await gather(restore_at, [_link(router, node) for node in versions])


async def release(router: Router, given_up: Collection[QuarantinedCopy]) -> None:
    """Have nodes stop reporting the copies that are restored or given up. Raises SheepError."""
    # The newest copies go last, or a command that is interrupted and repeated would restore others.
    newest = dict(sorted((copy.oid, copy.version) for copy in given_up))
    if older := [copy for copy in given_up if copy.version < newest[copy.oid]]:
        await _release(router, older)
    await _release(router, given_up)


async def _release(router: Router, given_up: Collection[QuarantinedCopy]) -> None:
    for link in router.all_links():
        items = [(copy.oid, copy.version) for copy in given_up if copy.node == link.node]
        for start in range(0, len(items) + 1, RELEASED_AT_ONCE):
            request = {"release": items[start : start + RELEASED_AT_ONCE]}
            await link.call_json(Op.QUARANTINE, request, timeout_s=CALL_TIMEOUT_S)


def _newest(copies: Collection[QuarantinedCopy]) -> list[QuarantinedCopy]:
    version = max(copy.version for copy in copies)
    return sorted(copy for copy in copies if copy.version == version)


def _link(router: Router, node: int) -> Link:
    if (link := router.link(node)) is None:
        raise UnreachableError(f"node {node} cannot be reached")
    return link
