"""Changes that a holder has acknowledged but that are not yet in the stored map or in etcd.

If a mount's process dies, the programs that wrote live on: for them nothing is lost. So this is in
the mount's journal until it is stored, and the next process of the mount begins with it. Data
itself is on all members when it is acknowledged (I7).

Always holds:
- Map entries are journaled before a write to their objects is acknowledged, and dropped only once
  the map that has them is durable. Replaying them is idempotent.
- The entries belong to one map, and are dropped on a switch to another (a rollback).
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

from sheepfs.core.geometry import MAP_ENTRIES_PER_BLOCK
from sheepfs.runtime.journal import HELD, Journal


class Unstored:
    """The part of a mount's journal that is about one held VDI."""

    def __init__(self, journal: Journal, vdi: int) -> None:
        self._journal = journal
        self._vdi = str(vdi)
        self._id = vdi
        self._mark = journal.flush_mark(vdi)

    def end(self) -> None:
        """Stop journaling: the VDI is released."""
        self._journal = Journal()
        self._mark = self._journal.flush_mark(self._id)

    def _change(self, change: dict[str, Any]) -> None:
        self._journal.change({HELD: {self._vdi: change}})

    def _content(self) -> dict[str, Any]:
        content: dict[str, Any] = self._journal.document.get(HELD, {}).get(self._vdi, {})
        return content

    def begin(self, map_layer: int) -> None:
        """Start journaling for a map; drop the entries and cached writes of any other."""
        if self._content().get("map") != map_layer:
            self._journal.writes.forget(int(self._vdi))
            self._change({"map": map_layer, "size": None, "pages": None})

    def moved(self, map_layer: int) -> None:
        """The same map is stored under another layer id."""
        self._change({"map": map_layer})

    # -- the map --------------------------------------------------------------------------------

    def named(self, entries: Mapping[int, int]) -> None:
        """Journal new map entries: index -> layer, 0 for a hole."""
        pages: dict[str, dict[str, int]] = {}
        for index, layer in entries.items():
            pages.setdefault(str(index // MAP_ENTRIES_PER_BLOCK), {})[str(index)] = layer
        self._change({"pages": pages})

    def stored(self, page: int) -> None:
        """A page of the map is durable as it is."""
        if str(page) in self._content().get("pages", {}):
            self._change({"pages": {str(page): None}})

    def names(self) -> Iterator[tuple[int, int]]:
        """Return (index, layer) of all that was noted."""
        for entries in list(self._content().get("pages", {}).values()):
            for index, layer in list(entries.items()):
                yield int(index), layer

    # -- the size -------------------------------------------------------------------------------

    @property
    def size(self) -> int | None:
        """Size of the VDI in bytes, if it is not in etcd."""
        return self._content().get("size")

    @size.setter
    def size(self, size: int | None) -> None:
        if size != self.size:
            self._change({"size": size})

    # -- reads ----------------------------------------------------------------------------------

    # -- losses ---------------------------------------------------------------------------------

    @property
    def epoch(self) -> int:
        """The last epoch up to which no loss is left to repair; 0: no write is unflushed."""
        return 0 if self._mark[0] == self._id else int(self._content().get("epoch", 0))

    def intact(self, epoch: int) -> None:
        """No loss up to this epoch is left to repair."""
        self._change({"epoch": epoch})

    def mark(self, is_unflushed: bool) -> None:
        """Note whether any write is unflushed."""
        self._mark[0] = 0 if is_unflushed else self._id

    @property
    def has_lost(self) -> bool:
        """Whether acknowledged writes were lost, which every flush must report."""
        return bool(self._content().get("lost_writes"))

    def lose(self) -> None:
        """Acknowledged writes were lost."""
        if not self.has_lost:
            self._change({"lost_writes": True})
