"""The changes that a store takes, and what it tells of objects.

A *name* is an object's id, or `quarantined(oid, number)`. A row whose `prev` is not the version
that it finds is refused with StaleObjectError; an absent object has version 0.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import NamedTuple, TypeAlias

from sheepfs.core.errors import UsageError
from sheepfs.core.geometry import BLOCK_SIZE
from sheepfs.core.wire import Buffer
from storaged.store.format import BITMAP_SIZE, UNKNOWN_SUM

SHELF = 1 << 64
"""Names below this are the ids of objects. Names from here to `HIDDEN` are in quarantine."""
HIDDEN = SHELF << 61
MOST_PACKS = 255
"""How many packs one object can name."""
Slot: TypeAlias = tuple[int, int, int]
"""A block's address, checksum and source."""
LOST_SLOT = 0, UNKNOWN_SUM, 0
"""The slot of a block whose page of slots cannot be read."""
Sought: TypeAlias = Mapping[int, tuple[int, int]]
"""Block -> its origin or pack, and its checksum; 0: any."""
HEADROOM = 3 * BITMAP_SIZE
"""Free bytes before the data of an `Extract`. The bitmaps of a reply to PULL go there."""
NOTHING = -1
"""As a `parent`: the object begins as zeros, whatever it was."""


def quarantined(oid: int, number: int) -> int:
    """Return the name of a copy in quarantine; the caller chooses a `number` in [1, 2**61)."""
    if not 0 < number * SHELF < HIDDEN:
        raise UsageError(f"a copy in quarantine cannot have the number {number}")
    return number * SHELF + oid


def has_slots(columns: Sequence[Sequence[int]], slots: Mapping[int, Slot]) -> bool:
    """Return whether an object with these addresses, checksums and sources has these slots."""
    table = list(zip(*columns, strict=True))
    return list(map(table.__getitem__, slots)) == list(slots.values())


class Write(NamedTuple):
    """Write any range of bytes, or discard it.

    If the object has `version` or a later one, it is a retry: it succeeds and changes nothing.
    But without a parent, one that finds `prev` is carried out, whatever its own number.

    Attributes:
        data: the bytes, or how many to discard.
        parent: unless 0, the object first becomes a copy of this one, whose version is `prev`.
    """

    name: int
    offset: int
    data: Buffer | int
    prev: int
    version: int
    parent: int = 0


class Block(NamedTuple):
    """A block of a `Patch`. Without `data` and `holder` it is a hole, packed or damaged.

    Attributes:
        checksum: its table entry, which may have a tag; None: that of `data` or the holder's.
        source: its pack, or the layer that wrote it; 0: the holder's source, or this layer.
        holder: a relative whose block it shares, or the object itself, to keep the data.
        expected: if given, the holder's address, checksum and source; or else the row is stale.
    """

    data: Buffer | None = None
    checksum: int | None = None
    source: int = 0
    holder: int = 0
    expected: tuple[int, int, int] | None = None


class Packed(NamedTuple):
    """Blocks of one object in packs.

    Attributes:
        masks: pack -> a bit for each block in it. No mask is 0, and no two have the same bit.
        checksums: by the block's number. Only those of the blocks in `masks` count.
    """

    masks: Mapping[int, int] = {}
    checksums: Sequence[int] = ()

    @property
    def blocks(self) -> int:
        """A bit for each block in any of the packs."""
        return sum(self.masks.values())

    def among(self, blocks: int) -> Packed:
        """Return only the blocks of a mask."""
        masks = {pack: mask & blocks for pack, mask in self.masks.items() if mask & blocks}
        return Packed(masks, self.checksums)


NOT_PACKED = Packed()


class Whole(NamedTuple):
    """All blocks of a new object. Those in neither `runs` nor `held` are holes or packed.

    Attributes:
        checksums, sources: of each block. A shared block gets the source that its holder has.
        runs: the first block and the data of each run to store. They are disjoint, without holes.
        held: relative -> the blocks to share, with the slots that it must still have.
    """

    checksums: Sequence[int]
    sources: Sequence[int]
    runs: Sequence[tuple[int, Buffer]]
    held: Mapping[int, Mapping[int, Slot]]

    @property
    def data_blocks(self) -> int:
        """How many blocks `runs` has."""
        return sum([len(data) for _, data in self.runs]) // BLOCK_SIZE


class Patch(NamedTuple):
    """Replace blocks, version and lineage at once: to resync, rebase, pack or unpack.

    It creates an absent object. `changed` is its time of change; without it, that stays if the
    version does. It shares pages of slots with the relatives in `like`, where that saves room.
    `packed` has the pack and the checksum of further blocks. It means the same as a `Block` for
    each, but takes a fraction of the time. `whole` is a fast way to describe a new object. With
    it, the object must be absent, and `blocks` is ignored.
    """

    name: int
    prev: int
    prev_lineage: int
    version: int
    lineage: int
    blocks: Mapping[int, Block]
    changed: int | None = None
    like: tuple[int, ...] = ()
    packed: Packed = NOT_PACKED
    whole: Whole | None = None


class CatchUp(NamedTuple):
    """Apply the outcome of many missed writes and discards at once.

    All its blocks are the object's own, so unlike a `Patch` it need not look at the other blocks.

    Attributes:
        start: what the blocks are applied to, which has `prev` and `prev_lineage`. That is the
            object itself or, if the object is absent, its base or `NOTHING`.
        blocks: the data of each changed block, or None for a hole.
    """

    name: int
    start: int
    prev: int
    prev_lineage: int
    version: int
    lineage: int
    blocks: Mapping[int, Buffer | None]

    @property
    def data_blocks(self) -> int:
        """How many of `blocks` are no holes."""
        return sum(map(bool, self.blocks.values()))


class Repair(NamedTuple):
    """Rewrite blocks for all that share them; CorruptError unless they fit their checksums."""

    name: int
    prev: int
    blocks: Mapping[int, Buffer]


class Move(NamedTuple):
    """Give an object an unused name with the same id: into quarantine, or out of it."""

    name: int
    prev: int
    to: int


class Delete(NamedTuple):
    """Remove an object, if it is there, unless it is newer than `prev`."""

    name: int
    prev: int


Row: TypeAlias = Write | Patch | CatchUp | Repair | Move | Delete


class Stat(NamedTuple):
    """An object, by its record alone.

    Attributes:
        changed: seconds since 1970.
        blocks: those that it owns; the oldest heir gets those of a deleted base.
        packs: those that it names, or has named since its last `Patch`.
    """

    name: int
    version: int
    lineage: int
    changed: int
    blocks: int
    packs: tuple[int, ...]


class Table(NamedTuple):
    """Each block's address, checksum and source. Blocks with one address, but 0, are shared."""

    stat: Stat
    addresses: tuple[int, ...]
    checksums: tuple[int, ...]
    sources: tuple[int, ...]


class Contents(NamedTuple):
    """An object at one moment: some of its stored blocks, unverified, and their real checksums."""

    table: Table
    data: dict[int, bytes]
    found: dict[int, int]


class Extract(NamedTuple):
    """Verified blocks of an object at one moment.

    `buffer` has `HEADROOM` free bytes, and then the data of those `blocks` that are no `holes`.
    """

    stat: Stat
    blocks: Sequence[int]
    holes: Sequence[int]
    buffer: memoryview


class Survey(NamedTuple):
    """What a rejoining node needs to know of its copy of an object.

    Attributes:
        checksums: of all blocks; empty if the object is absent.
        private: a bit for each block that can be overwritten in its place.
        may_have_heirs: its family may have an object of a later layer, or a copy in quarantine.
    """

    stat: Stat
    checksums: bytes
    private: int
    may_have_heirs: bool


class PeerCopy(NamedTuple):
    """A peer's copy of an object: its checksums, which are empty if it is absent, and its packs."""

    oid: int
    checksums: bytes
    packs: tuple[int, ...] = ()


class Base(NamedTuple):
    """The relative that a new object begins as a copy of. `digest`: xxh3_64 of its checksums."""

    oid: int
    version: int
    digest: int


NO_BASE = Base(0, 0, 0)


class Changes(NamedTuple):
    """What makes a `PeerCopy` equal to an object at one version.

    Attributes:
        written, discarded: a bit for each block that gets data, or becomes a hole.
        data: of the first `written` blocks, verified.
    """

    version: int
    lineage: int
    base: Base
    written: int
    discarded: int
    data: memoryview

    @property
    def is_whole(self) -> bool:
        """Whether `data` has all written blocks."""
        return len(self.data) == self.written.bit_count() * BLOCK_SIZE


class Holdings(NamedTuple):
    """An object's time of change, and masks with a bit for each block (segments/record.py)."""

    changed: int
    private: int
    owned: int
    inherited: int


class Found(NamedTuple):
    """Holder -> block -> its slot there; and relatives whose pages may fit."""

    held: dict[int, dict[int, Slot]]
    like: tuple[int, ...]


class Usage(NamedTuple):
    """Bytes of the file system, for new data, and in data and pages at the last checkpoint."""

    total: int
    free: int
    data: int
    tables: int
    objects: int
