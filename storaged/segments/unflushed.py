"""Which versions a crash has kept although no flush asked for them.

Each node logs such rows at its own pace, so one that has more of them proves no loss at another.

Always holds: what a checkpoint has counts as flushed. So this errs only towards "flushed".
"""

from __future__ import annotations

from sheepfs.core.geometry import layer_of
from storaged.segments.cache import Cache, ColdError
from storaged.segments.effects import ALL_LAYERS, Effects
from storaged.segments.files import Files
from storaged.segments.index import Index
from storaged.segments.keys import RECORD, SHELF, name_in, record_key
from storaged.segments.record import Record


class Unflushed:
    """Follows a replay into an index."""

    def __init__(self, index: Index) -> None:
        self._index = index
        self._earlier: dict[int, dict[int, bytes | None]] = {}
        """Layer -> changed object -> its record at the last flush; None: the checkpoint's."""

    def follow(self, effects: Effects) -> None:
        """Take note of an append, before it is applied."""
        for key in effects.puts:
            if key[0] == RECORD and (oid := name_in(key)) < SHELF:
                earlier = self._earlier.setdefault(layer_of(oid), {})
                earlier.setdefault(oid, self._index.changes.get(key))
        for layer in list(self._earlier) if ALL_LAYERS in effects.flushed else effects.flushed:
            self._earlier.pop(layer, None)

    def versions(self, cache: Cache, files: Files) -> dict[tuple[int, int], int]:
        """Return (object, version) -> its version at the last flush, or 0. Blocks."""
        checkpoint, found = Index(cache, self._index.root), {}
        for earlier in self._earlier.values():
            for oid, value in earlier.items():
                key, cache.at_hand = record_key(oid), {}
                while value is None:
                    try:
                        value = checkpoint.get(key)
                    except ColdError as cold:
                        cache.at_hand[cold.args[0]] = files.load(*cold.args[0])
                found[oid, _version(self._index.changes[key])] = _version(value)
        return found


def _version(record: bytes) -> int:
    return Record(0, record).version if record else 0
