"""Paged replies to LIST: a node's objects in a placement group, and its fences.

Always holds:
- No piece takes a node's event loop longer than a millisecond or two, however many objects it has,
  and however many VDIs there ever were.
- Pieces come in the order of the ids, so two nodes' lists can be compared piece by piece. An object
  that comes or goes between two pieces may be missing or not.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

from sheepfs.core.errors import MALFORMED, ProtocolError
from sheepfs.core.fence_table import FenceTable, digest
from sheepfs.core.geometry import layer_of
from sheepfs.core.wire import FLAG_PACKS, Op
from sheepfs.net.link import Link

PIECE = 250
"""Objects in a piece."""
FENCES_PIECE = 2000
"""VDIs in a piece."""
TIMEOUT_S = 5.0


class Listed(NamedTuple):
    """An object as its node lists it; equal version and lineage mean equal bytes.

    Attributes:
        damaged: a block of the copy is known to be bad.
        allocated: bytes in the object's own file.
        packs: those that this copy names.
    """

    oid: int
    version: int
    lineage: int
    damaged: bool
    allocated: int = 0
    packs: tuple[int, ...] = ()


async def list_piece(
    link: Link, pool: int, pg: int, epoch: int, *, least: int = 0, layer: int = 0
) -> tuple[list[Listed], int | None]:
    """Return the first objects that a node has of a group, with ids from `least` on.

    Args:
        layer: only objects of this one; 0: of all.

    Returns:
        The objects by id, and the least id of the next piece; None: that was all.

    Raises:
        ProtocolError: the answer is no such list.
        SheepError: as `Link.call`.
    """
    answer = await link.call_json(
        Op.LIST, pool=pool, pg=pg, epoch=epoch, version=layer, prev=least, span=PIECE,
        flags=FLAG_PACKS, timeout_s=TIMEOUT_S,
    )  # fmt: skip
    try:
        rows = [
            Listed(int(o), int(v), int(li), bool(s), int(size), tuple(map(int, packs)))
            for o, v, li, s, size, *packs in answer
        ]
    except MALFORMED as error:
        raise ProtocolError(f"node {link.node} sent a bad list: {error}") from error
    rows = sorted(row for row in rows if row.oid >= least)
    end = rows[-1].oid + 1 if len(rows) == PIECE else None
    return [row for row in rows if layer in (0, layer_of(row.oid))], end


async def list_objects(
    link: Link, pool: int, pg: int, epoch: int, *, layer: int = 0
) -> list[Listed]:
    """Return all that a node has of a group, or of one layer there. Raises as `list_piece`."""
    found: list[Listed] = []
    least: int | None = 0
    while least is not None:
        piece, least = await list_piece(link, pool, pg, epoch, least=least, layer=layer)
        found += piece
    return found


async def learn_fences(
    link: Link, epoch: int, known: FenceTable, learn: Callable[[dict[int, int]], object]
) -> None:
    """Fetch a node's fences, once it knows the map of `epoch`.

    A fence added meanwhile may be missed, but its creator has seen a map of that epoch, or gets one
    from the node.

    Args:
        known: fences that need not be sent.
        learn: called with each piece that differs.

    Raises:
        ProtocolError: the answer is no such table.
        SheepError: as `Link.call`.
    """
    least: int | None = 0
    while least is not None:
        piece = known.piece(least, FENCES_PIECE)
        answer = await link.call_json(
            Op.LIST, epoch=epoch, prev=least, span=FENCES_PIECE, version=digest(piece),
            offset=1, timeout_s=TIMEOUT_S,  # The offset says that ranges of ids are understood.
        )  # fmt: skip
        if answer is not None:
            try:
                told = {int(vdi): int(token) for vdi, token in answer.items()}
            except MALFORMED as error:
                raise ProtocolError(
                    f"node {link.node} sent a bad list of fences: {error}"
                ) from error
            piece = {vdi: token for vdi, token in told.items() if vdi >= least}
            learn(piece)
        least = max(piece) + 1 if len(piece) == FENCES_PIECE else None
