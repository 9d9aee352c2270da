"""Lists told in pieces, by this version and by former ones."""

from __future__ import annotations

from typing import Any

import pytest

from sheepfs.core.errors import ProtocolError
from sheepfs.core.fence_table import FenceTable
from sheepfs.net.object_lists import learn_fences, list_objects

pytestmark = pytest.mark.usefixtures("short_pieces")

_OIDS = [(7 << 28) + i for i in range(7)]


class _Peer:
    """Stands for a link to a node with some objects."""

    node = 1

    def __init__(self, oids: list[int], is_former: bool) -> None:
        self.rows = [[oid, 9, 0, 0, 4096] for oid in oids]
        self.is_former = is_former
        self.calls = 0

    async def call_json(self, op: int, *, prev: int, span: int, **fields: Any) -> Any:
        self.calls += 1
        if self.is_former:
            return list(reversed(self.rows))
        return [row for row in self.rows if row[0] >= prev][:span]


@pytest.mark.parametrize("is_former", [False, True])
@pytest.mark.parametrize("count", range(6))
async def test_every_object_is_told_once(count: int, is_former: bool) -> None:
    peer = _Peer(_OIDS[:count], is_former)
    found = await list_objects(peer, 3, 0, 1)  # type: ignore[arg-type]
    assert [row.oid for row in found] == _OIDS[:count]
    assert peer.calls == (1 + (count == 2) if is_former else count // 2 + 1)


async def test_a_bad_list_is_an_error() -> None:
    peer = _Peer([], False)
    peer.rows = [[1, 2]]
    with pytest.raises(ProtocolError, match="node 1 sent a bad list"):
        await list_objects(peer, 3, 0, 1)  # type: ignore[arg-type]


class _Fencing(_Peer):
    """Stands for a link to a node that knows the fences of some VDIs."""

    async def call_json(self, op: int, *, prev: int, span: int, **fields: Any) -> Any:
        rows = await super().call_json(op, prev=prev, span=span)
        return {str(row[0]): row[1] for row in rows}


@pytest.mark.parametrize("is_former", [False, True])
@pytest.mark.parametrize("count", range(6))
async def test_the_fences_of_all_vdis_are_told_in_pieces(count: int, is_former: bool) -> None:
    peer = _Fencing(_OIDS[:count], is_former)
    pieces: list[dict[int, int]] = []
    await learn_fences(peer, 1, FenceTable(), pieces.append)  # type: ignore[arg-type]
    assert [vdi for piece in pieces for vdi in sorted(piece)] == _OIDS[:count]
    assert is_former or all(len(piece) <= 2 for piece in pieces)
