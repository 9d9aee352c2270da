"""Blocks that lie in packs, as far as the store knows them: it never waits for another node (C7).

An operation that needs such blocks raises `PacksNeededError` before it changes anything. Its caller
fetches them, lends them to the store, and runs the operation again.

Always holds: a block that was not fetched is neither damaged nor zeros (C6).
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import NamedTuple, TypeAlias

from sheepfs.core.errors import CorruptError, RetryableError
from sheepfs.core.wire import Buffer
from storaged.store.format import UNKNOWN_SUM

Needs: TypeAlias = Mapping[int, Sequence[int]]
"""Pack -> blocks of it, in order; none: the checksums of all its blocks."""


class PacksNeededError(RetryableError):
    """Nothing has changed: `needs` must be fetched first.

    It includes what is lent now, since that loan may be over when the operation runs again.
    """

    def __init__(self, needs: Needs) -> None:
        super().__init__("its blocks must be fetched from a cold pool")
        self.needs = needs


class PackLostError(CorruptError):
    """Too few shards of a pack are good. This copy is no worse than others that name the pack."""


class Fetched(NamedTuple):
    """What was fetched of one pack.

    Attributes:
        blocks: None for each that is lost.
        sums: each block's checksum, 0 if it is lost; empty if they were not asked for.
    """

    pack: int
    blocks: Mapping[int, Buffer | None]
    sums: Sequence[int] = ()


class PackedBlocks:
    """What is lent to the store now. The loop lends; any thread may look up."""

    def __init__(self) -> None:
        self._lent: dict[int, tuple[Fetched, ...]] = {}

    @contextmanager
    def lent(self, parts: Sequence[Fetched]) -> Iterator[None]:
        """Let all operations use these parts for as long as the block runs."""
        for part in parts:
            self._lent[part.pack] = (*self._lent.get(part.pack, ()), part)
        try:
            yield
        finally:
            for part in parts:
                if others := tuple(each for each in self._lent[part.pack] if each is not part):
                    self._lent[part.pack] = others
                else:
                    del self._lent[part.pack]

    def copies(self, blocks: Sequence[int]) -> list[Fetched]:
        """Return what is lent of these blocks of any pack, to lend it again later."""
        found = {
            (pack, block): bytes(data)
            for pack, parts in self._lent.items()
            for part in parts
            for block in blocks
            if (data := part.blocks.get(block))
        }
        return [Fetched(pack, {block: data}) for (pack, block), data in found.items()]

    def blocks(self, packed: Mapping[int, int]) -> dict[int, Buffer | None]:
        """Return the data of each block -> pack; None if it is lost. Raises PacksNeededError."""
        found: dict[int, Buffer | None] = {}
        for block, pack in packed.items():
            for part in self._lent.get(pack, ()):
                if block in part.blocks:
                    found[block] = part.blocks[block]
                    break
            else:
                raise PacksNeededError(_by_pack(packed))
        return found

    def sums(self, packed: Mapping[int, int]) -> dict[int, int]:
        """Return the checksum of each block -> pack, by the pack. Raises PacksNeededError."""
        tables = {
            pack: next((part.sums for part in self._lent.get(pack, ()) if part.sums), ())
            for pack in set(packed.values())
        }
        if not all(tables.values()):
            raise PacksNeededError(dict.fromkeys(tables, ()))
        return {block: tables[pack][block] or UNKNOWN_SUM for block, pack in packed.items()}


def _by_pack(packed: Mapping[int, int]) -> Needs:
    needs: dict[int, list[int]] = {}
    for block in sorted(packed):
        needs.setdefault(packed[block], []).append(block)
    return needs
