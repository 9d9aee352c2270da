"""What the parts of an open store share. Only the loop changes it."""

from __future__ import annotations

from collections.abc import Callable
from itertools import count
from typing import TypeAlias

from sheepfs.core.errors import ObjectNotFoundError
from sheepfs.core.geometry import format_oid
from storaged.store.packed import PackedBlocks
from storaged.store.segments.cache import Cache, RecentMisses
from storaged.store.segments.files import TABLES, Files
from storaged.store.segments.index import Index
from storaged.store.segments.keys import record_key
from storaged.store.segments.manifest import Manifest
from storaged.store.segments.record import Record
from storaged.store.segments.sizes import Sizes
from storaged.store.segments.space import Space
from storaged.store.segments.staging import Staging
from storaged.store.segments.tasks import Tasks
from storaged.store.segments.unallocated import Unallocated

OnAccept: TypeAlias = Callable[[dict[bytes, bytes], dict[int, int] | None], None]
"""Gets the `puts` and the `versions` of a draft."""


class State:
    """A checkpoint, and the rows that were accepted since. Opening it blocks."""

    def __init__(
        self,
        files: Files,
        tasks: Tasks,
        sizes: Sizes,
        manifest: Manifest,
        nonce: int,
        clock: Callable[[], float],
    ) -> None:
        self.files = files
        self.tasks = tasks
        self.sizes = sizes
        self.clock = clock
        self.cache = Cache(files, tasks, sizes.cache)
        self.write_misses = RecentMisses()
        self.index = Index(self.cache, manifest.root)
        self.data = Space(files, sizes, 0, manifest.segments)
        self.tables = Space(files, sizes, TABLES, manifest.tables)
        self.unallocated = Unallocated(files, self.data, sizes.reserve)
        self.packed = PackedBlocks()
        self.staging = Staging()
        self.on_accept: OnAccept = lambda puts, versions: None
        self.on_scattered: Callable[[int], None] = lambda name: None
        self.objects = manifest.objects
        self.taken: list[int] = []
        self.freed: list[int] = []
        self.unsynced: set[int] = set()
        """Segments with blocks that were put in place."""
        self.serials = count(nonce >> 1)
        """For keys of retired blocks. They begin at random, to miss those of earlier runs."""
        self.may_have_retired = True
        self.surveyed: int | None = None
        """The family that the sweeper looks at."""
        self.newcomers: set[int] = set()
        """The records in it that may have come to name more addresses since it began."""
        self.fit_cache()

    def fit_cache(self) -> None:
        """Let the cache hold all pages that are in use, as far as the node's memory allows."""
        in_use = sum([bitmap.used for bitmap in self.tables.bitmaps])
        # Replaced nodes of the index stay cached until they are the oldest, so they need room too.
        self.cache.size = max(self.sizes.cache, min(in_use + in_use // 2, self.sizes.most_cache))

    def record(self, name: int) -> Record:
        """Return an object's record. Raises ObjectNotFoundError, and as `Index` does."""
        if value := self.index.get(record_key(name)):
            return Record(name, value)
        raise ObjectNotFoundError(f"object {format_oid(name)} is not here")
