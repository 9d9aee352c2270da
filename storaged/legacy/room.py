"""How much room a conversion needs, and how its records keep within that.

Data only moves, but metadata can grow. A file has 12 KiB of it. A record has an entry in the index
and up to 7 pages of slots, all stored twice. A record that begins as a copy of a similar relative,
its *template*, shares most of those pages.

Always holds: `rows_for` makes no record with more pages than `family_growth` has allowed for it.
Both count with `_pages`, and both try the templates that `template_names` returns.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable
from functools import lru_cache
from itertools import compress
from typing import NamedTuple

from sheepfs.core.geometry import BLOCK_SIZE, OBJECT_SIZE, layer_of
from storaged.legacy.headers import META_SIZE
from storaged.legacy.inventory import OldFile
from storaged.legacy.mending import Copy
from storaged.legacy.old_directory import Meta
from storaged.legacy.staging import ALL_BLOCKS, HOLE, Blocks
from storaged.store.entry import sibling
from storaged.store.rows import Patch, Row, Table, Write
from storaged.store.segments.record import PAGE_SLOTS, PAGES
from storaged.store.segments.sizes import Sizes

BATCH_BYTES = 2 * OBJECT_SIZE
BATCH_FILES = 64
"""At either limit, the conversion frees the files that it has copied."""
_PAGE_BYTES = 2 * BLOCK_SIZE
_INDEX_BYTES = _PAGE_BYTES
"""For each record, although it usually fills at most a third of a page of the index."""
_LARGEST_RECORD_BYTES = _INDEX_BYTES + len(PAGES) * _PAGE_BYTES
_SLOTS_IN_RECORD = Sizes().delta
_LEAST_SLOTS_PER_SPILL = _SLOTS_IN_RECORD // len(PAGES)
"""A full record spills the page for which it has the most slots, which frees at least so many."""


class Growth(NamedTuple):
    """The most bytes that converting a family adds: for good, and at any time."""

    lasting: int
    peak: int


def fixed_bytes(sizes: Sizes) -> int:
    """Return the room for an empty store's log and pools, and for a batch that is stored twice."""
    data = max(sizes.pool * BLOCK_SIZE, BATCH_BYTES + OBJECT_SIZE)  # A batch uses the pool.
    pages = sizes.pool * _PAGE_BYTES + BATCH_FILES * _LARGEST_RECORD_BYTES
    return sizes.log * BLOCK_SIZE + data + pages


def worst_growth(family: list[OldFile]) -> Growth:
    """Return a bound for which no file has to be read."""
    records = len(family) * _LARGEST_RECORD_BYTES
    return Growth(records, 2 * records)  # Each file may be staged, too.


def family_growth(family: list[OldFile], read_meta: Callable[[OldFile], Meta]) -> Growth:
    """Return a closer bound, from the headers and tables."""
    objects = {file.oid: file for file in family if file.is_object}
    meta_of = lru_cache(maxsize=4)(read_meta)

    def slots_of(file: OldFile | None) -> dict[int, tuple[int, int]] | None:
        """Return each block's checksum and source; None if the header cannot predict them."""
        if not (file and file.is_object):
            return None
        meta, layer = meta_of(file), file.layer
        if meta.is_dirty or not (meta.has_table and meta.sources):
            return None
        filled = compress(ALL_BLOCKS, meta.table)
        return {n: (meta.table[n], meta.sources[n] or layer) for n in filled}

    lasting = peak = staged = 0
    previous = None
    for file in family:
        meta, pages, own_pages = meta_of(file), len(PAGES), len(PAGES)
        if (slots := slots_of(file)) is not None:
            pages, layer = _pages(slots), file.layer
            own_pages = _pages([n for n, (_, source) in slots.items() if source == layer])
            for name in template_names(file, meta, previous):
                if template := slots_of(objects.get(name)):
                    changes = {n for n, _ in slots.items() ^ template.items()}
                    pages = min(pages, _pages(changes, is_copy=True))
        staged += _INDEX_BYTES + own_pages * _PAGE_BYTES
        lasting += _INDEX_BYTES + pages * _PAGE_BYTES - (META_SIZE if meta.has_table else 0)
        peak, previous = max(peak, lasting), file
    return Growth(lasting, peak + staged)


def template_names(file: OldFile, meta: Meta, previous: OldFile | None) -> list[int]:
    """Return the relatives that a file is likely to resemble, of those converted before it.

    These are its youngest base, and the file before it, which may name the same packs.
    """
    names = [sibling(file.oid, max(meta.bases))] if meta.bases else []
    if previous:
        names.append(previous.oid)
    return sorted({name for name in names if name < file.oid})


def rows_for(name: int, copy: Copy, changed: int | None, templates: Iterable[Table]) -> list[Row]:
    """Return the rows that make an absent record, with as few new pages as possible."""
    rows: list[Row] = [Patch(name, 0, 0, copy.version, copy.lineage, copy.blocks, changed)]
    least = _pages(copy.blocks)
    for template in templates:
        changes = _changes(template, copy.blocks, layer_of(name))
        if (pages := _pages(changes, is_copy=True)) < least:
            least, parent = pages, template.stat
            rows = [
                Write(name, offset=0, data=0, prev=parent.version, version=1, parent=parent.name),
                Patch(name, 1, 0, copy.version, copy.lineage, changes, changed),
            ]
    return rows


def _changes(template: Table, blocks: Blocks, layer: int) -> Blocks:
    """Return the blocks that turn a copy of a template into `blocks`."""
    _, addresses, checksums, sources = template
    changes = {n: HOLE for n in compress(ALL_BLOCKS, checksums) if n not in blocks}
    for n, block in blocks.items():
        address = block.expected[0] if block.expected else 0
        slot = address, block.checksum, block.source or layer
        if block.data or slot != (addresses[n], checksums[n], sources[n]):
            changes[n] = block
    return changes


def _pages(numbers: Collection[int], *, is_copy: bool = False) -> int:
    """Return the most pages that it takes to set these blocks in a new record, or in a copy."""
    if is_copy:
        return min(len(PAGES), -(-len(numbers) // _LEAST_SLOTS_PER_SPILL))
    return len({n // PAGE_SLOTS for n in numbers}) if len(numbers) > _SLOTS_IN_RECORD else 0
