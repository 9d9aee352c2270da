"""Pages and single blocks, for code in the loop, which must not wait for the drive (S9).

Such code raises `ColdError` before it changes anything. `Cache.each` loads what was missing, and
calls it again.

Always holds:
- What a call had to wait for stays at hand until it ends, so it ends however small the cache is.
- A page is cached under its address and checksum, and never changes: nothing is invalidated.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable, Collection, Sequence
from typing import Any, TypeAlias, TypeVar

from xxhash import xxh3_64_intdigest

from sheepfs.core.errors import SheepError
from storaged.store.segments.files import TABLES, Files, extents
from storaged.store.segments.tasks import Task, Tasks
from storaged.store.segments.tree import LostNodeError

_Item = TypeVar("_Item")
_Result = TypeVar("_Result")
Reference: TypeAlias = tuple[int, int]
"""An address, and the checksum of what is there."""
Loaded: TypeAlias = dict[Reference, bytes | None]
Decode: TypeAlias = Callable[[bytes | None], Any] | None
"""Turns a page of the index into the form in which it is cached. Pages of slots have None."""
Missing: TypeAlias = dict[Reference, Decode]
_BATCHES_AFTER_MISS = 32


class ColdError(Exception):
    """The drive must be read first. The arguments are a `Reference` and its `Decode`."""


class RecentMisses:
    """Whether writes have lately had to wait for a page or an edge.

    Attributes:
        batches_to_load: how many more batches should look ahead for those; the caller counts it
            down. It is 0 while all is in memory, so that writes then pay nothing.
    """

    def __init__(self) -> None:
        self.batches_to_load = 0

    def note(self) -> None:
        """Have the next batches look ahead, because a write has needed the drive."""
        self.batches_to_load = _BATCHES_AFTER_MISS


class Cache:
    """Keeps up to `size` pages, in front of the kernel's page cache."""

    def __init__(self, files: Files, tasks: Tasks, size: int) -> None:
        self.unwritten: dict[int, Any] = {}
        """The accepted blocks and pages that are not in place yet (S8). They are `bytes`, except
        that the blocks of large writes are views (staging.py)."""
        self.pages: OrderedDict[Reference, Any] = OrderedDict()
        """Oldest first. The hottest loops look here before they call `get`."""
        self.at_hand: Loaded = {}
        """What was loaded for the running task, which sets this after each wait."""
        self._files = files
        self._tasks = tasks
        self.size = size

    def get(self, reference: Reference, decode: Decode = None) -> Any:
        """Return a verified page (None if lost), through `decode`; or a block, unverified."""
        if found := self.unwritten.get(reference[0]) or self.pages.get(reference):
            return found
        if reference in self.at_hand:
            data = self.at_hand[reference]
        else:
            data = self._files.read_cached(reference[0], 1)
            if not data or xxh3_64_intdigest(data) != reference[1]:
                raise ColdError(reference, decode)
        if data is None and decode and not self._files.is_read_only:
            # Only the index is decoded. No peer can repair it, and a start may not have read it.
            raise self._files.health.fail(LostNodeError(), "segment store")
        if data and reference[0] >= TABLES:
            return self.keep(reference, data, decode)
        return decode(data) if decode else data

    def keep(self, reference: Reference, page: bytes, decode: Decode) -> Any:
        """Add a verified page, and return it in its cached form."""
        found = self.pages[reference] = decode(page) if decode else page
        if (excess := len(self.pages) - self.size) > 0:
            self.pages.popitem(last=False)
            if excess > 1:  # `size` was lowered. Shrinking all at once would stall the loop (I16).
                self.pages.popitem(last=False)
        return found

    def get_if_cached(self, decode: Decode, reference: Reference) -> Any:
        """Like `get`, but return None if that needs the drive, or fails."""
        try:
            return self.get(reference, decode)
        except (ColdError, SheepError):
            return None

    def get_or_note(self, missing: Missing, decode: Decode, reference: Reference) -> Any:
        """Return a page that needs no system call. Otherwise add it to `missing`."""
        if not (found := self.unwritten.get(reference[0]) or self.pages.get(reference)):
            missing[reference] = decode
        return found

    def each(
        self,
        call: Callable[[_Item], _Result],
        items: Sequence[_Item],
        loaded: Loaded | None = None,
    ) -> Task[list[_Result | SheepError]]:
        """Return the result or error of a call for each item, all as of the moment of return."""
        loaded = {} if loaded is None else loaded
        while True:
            self.at_hand = loaded
            results: list[_Result | SheepError] = []
            missing = set()
            for item in items:
                try:
                    results.append(call(item))
                except ColdError as cold:
                    missing.add(cold.args[0])
                except SheepError as error:
                    results.append(error)
            if not missing:
                return results
            loaded |= yield from self._tasks.read(self._load, missing)

    def load_ahead(self, pages: Collection[Reference], loaded: Loaded) -> Task[None]:
        """Read together the pages that are not in memory, and add them to `loaded` for `each`."""
        missing = {
            page
            for page in pages
            if not (page in self.pages or page in loaded or page[0] in self.unwritten)
        }
        if missing:
            loaded |= yield from self._tasks.read(self._load, missing)

    def one(self, call: Callable[..., _Result], *arguments: object) -> Task[_Result]:
        """Return the result of one call, or raise its error."""
        (result,) = yield from self.each(lambda given: call(*given), [arguments])
        if isinstance(result, SheepError):
            raise result
        return result

    def _load(self, missing: Collection[Reference]) -> Loaded:
        self._files.prefetch_at_once(extents({address for address, _ in missing}))
        files = self._files
        return {
            each: files.load(*each) if each[0] >= TABLES else files.read(each[0], 1)
            for each in missing
        }
