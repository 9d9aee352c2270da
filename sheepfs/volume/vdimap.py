"""The map of a VDI: for each object index the layer that owns its data, 0 for a hole.

Always holds:
- Pages (a 4 KiB block of a map object: 512 entries, 2 GiB of VDI) are loaded when asked for.
- What `take_dirty` returns names only objects whose creation is complete, so that once the data is
  durable the map may be made durable too, and never the other way round (I3).
"""

from __future__ import annotations

from array import array
from collections.abc import Callable, Iterable, Iterator, Mapping

from sheepfs.core.geometry import (
    BLOCK_SIZE,
    MAP_ENTRIES_PER_BLOCK,
    MAP_ENTRIES_PER_OBJECT,
    MAX_OBJECTS,
    index_of,
    is_map_object,
    layer_of,
    map_object,
)
from sheepfs.core.map_page import EMPTY_PAGE, PAGES_PER_OBJECT, format_pages, owned, parse_pages
from sheepfs.core.runs import set_bits
from sheepfs.core.stored_map import Objects, filled_blocks, read_pages
from sheepfs.runtime.tasks import gather
from sheepfs.runtime.turns import Turn

PAGES_PER_LOAD = 16
"""Pages read at once: 64 KiB, the map of 32 GiB."""
_ENTRIES_PER_LOAD = PAGES_PER_LOAD * MAP_ENTRIES_PER_BLOCK
_HOLES = parse_pages(EMPTY_PAGE)
"""Stands for every page that was loaded empty, in all maps, so it must never change. A map object
has 4 MiB of pages, and most of them lie beyond its disk's end."""


class VdiMap:
    """Map pages in memory.

    Args:
        objects: reads the map objects.

    Attributes:
        layer: the layer id under which the map objects are stored.
        existing: bit i is set when map object i exists in the cluster.
        creating: objects whose creation is not complete: no write to them is complete either, so
            they read as zeros (members may not have them yet, and may never get them).
    """

    def __init__(self, layer: int, existing: int, objects: Objects) -> None:
        self._objects = objects
        self.on_change: Callable[[Mapping[int, int]], None] = lambda entries: None
        """Called with the entries (index -> layer) that now differ from the stored map."""
        self.on_stored: Callable[[int], None] = lambda number: None
        """Called with the number of each page whose current content is stored."""
        self.restart(layer, existing)

    def restart(self, layer: int, existing: int) -> None:
        """Switch to another stored map, of which nothing is loaded yet."""
        self.layer = layer
        self.existing = existing
        self.pages: dict[int, array[int]] = {}
        self._dirty: set[int] = set()
        self._born: dict[int, dict[int, int]] = {}
        """Page number -> object index -> a version older than the object. Kept until the map that
        names the object is stored."""
        self.creating: set[int] = set()

    def get(self, index: int) -> int | None:
        """Return the owner layer of an object, 0 for a hole, None if the page is not loaded."""
        page = self.pages.get(index // MAP_ENTRIES_PER_BLOCK)
        return None if page is None else page[index % MAP_ENTRIES_PER_BLOCK]

    def names(self, oid: int) -> bool:
        """Return whether the map names this data object; its page must be loaded."""
        return not is_map_object(oid) and self.get(index_of(oid)) == layer_of(oid)

    def skip_holes(self, index: int, end: int) -> int:
        """Return the first index in [`index`, `end`) that is owned or whose page must be loaded.

        `end` if there is none. Takes whole pages, and 2 TiB where nothing was ever stored, in
        one step.
        """
        touched: set[int] | None = None
        while index < end:
            number, entry = divmod(index, MAP_ENTRIES_PER_BLOCK)
            map_index = number // PAGES_PER_OBJECT
            page = self.pages.get(number)
            if page is None:
                if self.existing >> map_index & 1:
                    return index
                if touched is None:  # Only now: a large disk has thousands of pages.
                    touched = {number // PAGES_PER_OBJECT for number in self.pages}
                if map_index not in touched:
                    index = (map_index + 1) * MAP_ENTRIES_PER_OBJECT
                    continue
            elif page is not _HOLES and any(page[entry:]):
                found = next(i for i in range(entry, MAP_ENTRIES_PER_BLOCK) if page[i])
                return min(number * MAP_ENTRIES_PER_BLOCK + found, end)
            index = (number + 1) * MAP_ENTRIES_PER_BLOCK
        return end

    async def next_object(self, index: int, end: int) -> int:
        """Return the first index in [`index`, `end`) that has an owner, or `end`.

        Raises:
            SheepError: a page cannot be loaded.
        """
        start = index
        while (index := self.skip_holes(index, end)) < end and self.get(index) is None:
            await self._load_for_search(start, index, end)
        return index

    async def next_hole(self, index: int, end: int) -> int:
        """Return the first index in [`index`, `end`) that has no owner, or `end`.

        Raises:
            SheepError: a page cannot be loaded.
        """
        start, turn = index, Turn()
        while index < end:
            number, entry = divmod(index, MAP_ENTRIES_PER_BLOCK)
            page = self.pages.get(number)
            if page is None:
                await self._load_for_search(start, index, end)
            elif all(page[entry:]):
                index = (number + 1) * MAP_ENTRIES_PER_BLOCK
                await turn.give_way()
            else:
                return min(number * MAP_ENTRIES_PER_BLOCK + page.index(0, entry), end)
        return end

    async def _load_for_search(self, start: int, index: int, end: int) -> None:
        """Load the page of `index`. Load ahead only for a search that has come far from `start`."""
        if index - start >= _ENTRIES_PER_LOAD:
            await self.load_ahead(index, end)
        if self.get(index) is None:
            await self.load(index)

    async def load_ahead(self, index: int, end: int) -> None:
        """Load the stored pages of [`index`, `end`) in two round trips, within one map object.

        Raises:
            SheepError: no replica can give the map object.
        """
        map_index = index // MAP_ENTRIES_PER_OBJECT
        if not self.existing >> map_index & 1:
            return
        end = min(end, (map_index + 1) * MAP_ENTRIES_PER_OBJECT)

        def missing() -> list[int]:
            firsts = range(index - index % MAP_ENTRIES_PER_BLOCK, end, MAP_ENTRIES_PER_BLOCK)
            return sorted({at - at % _ENTRIES_PER_LOAD for at in firsts if self.get(at) is None})

        if len(missing()) > 1:
            await self.load_empty(map_index)
        await gather(self.load, missing())

    async def load(self, index: int) -> None:
        """Load the page of an object index, and its neighbours.

        Raises:
            SheepError: no replica can give the map object.
        """
        pages = self.pages  # After a `restart`, this read must not fill the new map.
        number = index // MAP_ENTRIES_PER_BLOCK
        map_index, page = divmod(number, PAGES_PER_OBJECT)
        base = number - page % PAGES_PER_LOAD
        if self.existing >> map_index & 1:
            data = await read_pages(self._objects, self.layer, base, PAGES_PER_LOAD)
        else:
            data = EMPTY_PAGE * PAGES_PER_LOAD
        for i in range(PAGES_PER_LOAD):
            # A page that was loaded meanwhile may have changes already.
            if base + i not in pages:
                stored = data[i * BLOCK_SIZE : (i + 1) * BLOCK_SIZE]
                pages[base + i] = _HOLES if stored == EMPTY_PAGE else parse_pages(stored)

    @property
    def stored_objects(self) -> list[int]:
        """Return the indexes of the map objects that exist."""
        return list(set_bits(self.existing))

    async def load_empty(self, map_index: int) -> None:
        """Load at once all pages of a stored map object that hold nothing: most of 1,024 do.

        Raises:
            SheepError: no replica can give the map object.
        """
        pages = self.pages
        filled = await filled_blocks(self._objects, map_object(self.layer, map_index))
        base = map_index * PAGES_PER_OBJECT
        for page in range(PAGES_PER_OBJECT):
            if not filled >> page & 1 and base + page not in pages:
                pages[base + page] = _HOLES

    async def load_all(self, objects: int = MAX_OBJECTS) -> None:
        """Load all pages that are stored.

        Args:
            objects: skip the pages beyond this many objects.

        Raises:
            SheepError: no replica can give a map object.
        """
        end = -(-objects // MAP_ENTRIES_PER_BLOCK)
        for map_index in self.stored_objects:
            first = map_index * PAGES_PER_OBJECT
            numbers = range(first, min(first + PAGES_PER_OBJECT, end))
            if len(numbers) > PAGES_PER_LOAD and any(n not in self.pages for n in numbers):
                await self.load_empty(map_index)
            for number in numbers:
                if number not in self.pages:
                    await self.load(number * MAP_ENTRIES_PER_BLOCK)

    def filled_pages(self) -> list[tuple[int, array[int]]]:
        """Return (number, page) in order, without the pages that are empty since their loading."""
        return sorted(item for item in self.pages.items() if item[1] is not _HOLES)

    def named(self) -> Iterator[tuple[int, int]]:
        """Yield (index, layer) of all objects that the loaded pages name, in order."""
        for number, page in self.filled_pages():
            if any(page):
                yield from owned(page, number * MAP_ENTRIES_PER_BLOCK)

    async def entries(self, first: int, last: int) -> dict[int, int]:
        """Return index -> owning layer of [`first`, `last`), up to one that is being created.

        Raises:
            SheepError: a page cannot be loaded.
        """
        found: dict[int, int] = {}
        for index in range(first, last):
            if self.get(index) is None:
                await self.load(index)
        for index in range(first, last):
            layer = self.get(index)
            if layer is None or index in self.creating:
                break
            found[index] = layer
        return found

    def begin_create(self, index: int, layer: int, after: int = 0) -> None:
        """The object is being created: writes go to it, but the map on disk does not name it.

        Args:
            after: an earlier version than that of the creation; `born_after` returns it.
        """
        self._set(index, layer)
        self._born.setdefault(index // MAP_ENTRIES_PER_BLOCK, {})[index] = after
        self.creating.add(index)

    def end_create(self, *indexes: int, created: bool) -> None:
        """The objects exist on all members now; or their creation failed: they are holes again."""
        self.creating.difference_update(indexes)
        if created:
            self.replace_all({index: self.get(index) or 0 for index in indexes})
        else:
            for index in indexes:
                self._set(index, 0)

    def replace(self, index: int, layer: int) -> None:
        """Point `index` at another layer's object, which exists on all members."""
        self.replace_all({index: layer})

    def replace_all(self, entries: Mapping[int, int]) -> None:
        """Do as `replace` for each index -> layer."""
        for index, layer in entries.items():
            self._set(index, layer)
            self._dirty.add(index // MAP_ENTRIES_PER_BLOCK)
        self.on_change(entries)

    def born_after(self, index: int) -> int:
        """Return a version older than any version of an object that no stored map names yet.

        A copy that is no newer than this had been deleted, and a crash brought it back.
        """
        return self._born.get(index // MAP_ENTRIES_PER_BLOCK, {}).get(index, 0)

    def stored(self, numbers: Iterable[int]) -> None:
        """These pages are durable as they were taken."""
        for number in numbers:
            if number not in self._dirty:
                self._born.pop(number, None)
                self.on_stored(number)

    def discard(self, index: int) -> None:
        """Make an object a hole."""
        self.creating.discard(index)
        self.replace(index, 0)

    def _set(self, index: int, layer: int) -> None:
        number, entry = divmod(index, MAP_ENTRIES_PER_BLOCK)
        if self.pages[number] is _HOLES:
            self.pages[number] = _HOLES[:]
        self.pages[number][entry] = layer

    @property
    def is_dirty(self) -> bool:
        """Return whether the map in memory is newer than the stored one."""
        return bool(self._dirty)

    def take_dirty(self) -> dict[int, bytes]:
        """Return page number -> the bytes to store, for all pages that changed.

        Taken before the data is flushed: an object whose creation completes later is not in it.
        """
        taken, self._dirty = self._dirty, set()
        pages = {}
        for number in taken:
            page = self.pages[number][:]
            base = number * MAP_ENTRIES_PER_BLOCK
            for index in self.creating:
                if 0 <= index - base < MAP_ENTRIES_PER_BLOCK:
                    page[index - base] = 0
            pages[number] = format_pages(page)
        return pages

    async def lost(self, existing: int) -> dict[int, tuple[int, int]]:
        """Compare with the stored map; from now on only the stored map objects count as existing.

        Args:
            existing: bit i is set when map object i was made durable.

        Returns:
            index -> (owner here, owner as stored), wherever they differ; nothing is being created.

        Raises:
            SheepError: the stored map cannot be read.
        """
        stored = VdiMap(self.layer, existing, self._objects)
        changed = {}
        for number in sorted(self._dirty):
            base = number * MAP_ENTRIES_PER_BLOCK
            await stored.load(base)
            for entry, pair in enumerate(
                zip(self.pages[number], stored.pages[number], strict=True)
            ):
                if pair[0] != pair[1]:
                    changed[base + entry] = pair
        self.existing = existing
        return changed

    def give_back(self, numbers: set[int]) -> None:
        """Storing these pages failed: they are still dirty."""
        self._dirty |= numbers

    def forget_clean(self) -> None:
        """Drop what is loaded, for a reader that must see what the holder stored since."""
        self.pages = {n: p for n, p in self.pages.items() if n in self._dirty}
