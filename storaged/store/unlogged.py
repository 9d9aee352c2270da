"""The blocks that were written since each layer's last flush, kept for the intent log.

Always holds:
- An object is logged only if these blocks are all that it lacks to be durable. A new object needs a
  sync of its own file; after any other change (a discard, a patch, too much data) all of the
  layer's files need one.
- That need ends only with a sync that began after the last such change.
- A kept block has the object's current content, so logging it late, or twice, does no harm.
"""

from __future__ import annotations

import threading
from collections.abc import Iterable
from dataclasses import dataclass, field

from sheepfs.core.geometry import BLOCK_SIZE, layer_of
from sheepfs.core.wire import Buffer
from storaged.store.entry import StoredObject
from storaged.store.intent_log import Delta, IntentLog

LAYER_BLOCKS = 512
"""A flush of more syncs the object files, so that streams are written only once."""
ALL_BLOCKS = 16_384


@dataclass(slots=True, eq=False)
class LayerChanges:
    """What one layer has changed.

    Attributes:
        needs_sync: `objects` is not all.
        is_kept: writes are kept; pointless until the sync that is needed has begun.
        size: blocks in `objects`.
        new: objects whose files were never synced -> whether their writes are kept.
    """

    needs_sync: bool = False
    is_kept: bool = True
    objects: dict[StoredObject, Delta] = field(default_factory=dict)
    size: int = 0
    new: dict[StoredObject, bool] = field(default_factory=dict)


Covered = list[tuple[LayerChanges, list[StoredObject]]]
"""What a sync covers: layers, and those of their new objects that existed when it began."""


class Unlogged:
    """The changes of all layers. Thread-safe."""

    def __init__(self, log: IntentLog) -> None:
        self._log = log
        self._lock = threading.Lock()
        self._layers: dict[int, LayerChanges] = {}
        self._size = 0

    def keeps(self, entry: StoredObject) -> bool:
        """Return whether `wrote` would keep blocks of this object. Loop only."""
        # Without the lock: other threads only give up, and `wrote` looks again.
        changes = self._layers.get(layer_of(entry.oid))
        return changes is None or (changes.is_kept and changes.new.get(entry, True))

    def wrote(self, entry: StoredObject, first: int, data: Buffer, prev: int) -> None:
        """Keep whole blocks that were just written to an unclean object of version `prev`."""
        layer = layer_of(entry.oid)
        with self._lock:
            changes = self._layers.get(layer)
            if changes is None:
                changes = self._layers[layer] = LayerChanges()
            elif not (changes.is_kept and changes.new.get(entry, True)):
                return
            count = len(data) // BLOCK_SIZE
            if changes.size + count > LAYER_BLOCKS:
                self._give_up(layer)
                return
            delta = changes.objects.get(entry)
            if delta is None:
                delta = changes.objects[entry] = Delta(prev, {})
            blocks = delta.blocks
            before = len(blocks)
            if count == 1:
                blocks[first] = bytes(data)
            else:
                for i in range(count):
                    blocks[first + i] = bytes(data[i * BLOCK_SIZE : (i + 1) * BLOCK_SIZE])
            changes.size += len(blocks) - before
            self._size += len(blocks) - before
            if self._size > ALL_BLOCKS:
                self._give_up(max(self._layers, key=lambda other: self._layers[other].size))

    def made(self, entry: StoredObject) -> None:
        """Record that an unclean object has just been given its first file."""
        with self._lock:
            self._layers.setdefault(layer_of(entry.oid), LayerChanges()).new[entry] = False

    def needs_sync(self, entry: StoredObject) -> None:
        """Record a change of an unclean object that the log cannot describe."""
        with self._lock:
            self._give_up(layer_of(entry.oid))

    def _give_up(self, layer: int) -> None:
        changes = self._layers.get(layer)
        if changes is None or changes.is_kept:
            self._size -= changes.size if changes else 0
            # Another instance: syncs that have begun do not cover this.
            self._layers[layer] = LayerChanges(needs_sync=True, is_kept=False)

    def to_log(self, layer: int) -> bool:
        """Queue all of a layer's changes in the log; False if it needs a sync instead. Loop only.

        They are durable with the log's next `commit`.
        """
        with self._lock:
            changes = self._layers.get(layer)
            if changes is None:
                return True
            if changes.new or not self._queue(changes, list(changes.objects.items())):
                return False
            self._size -= changes.size
            del self._layers[layer]
            return True

    def all_but_new_to_log(self, layer: int) -> list[StoredObject] | None:
        """Like `to_log`, but return the layer's new objects, which are left to be synced.

        None: nothing was queued, and all of its objects need a sync.
        """
        with self._lock:
            changes = self._layers.get(layer)
            if changes is None:
                return []
            records = [item for item in changes.objects.items() if item[0] not in changes.new]
            if not self._queue(changes, records):
                return None
            for entry, _ in records:
                self._drop(changes, entry)
            return list(changes.new)

    def _queue(self, changes: LayerChanges, records: list[tuple[StoredObject, Delta]]) -> bool:
        if changes.needs_sync or any(entry.state for entry, _ in records):
            return False
        return self._log.add(records)

    def _drop(self, changes: LayerChanges, entry: StoredObject) -> None:
        if delta := changes.objects.pop(entry, None):
            changes.size -= len(delta.blocks)
            self._size -= len(delta.blocks)

    def syncing(self, layers: Iterable[int]) -> Covered:
        """Record that a sync of all that these layers need begins; `synced` takes the result."""
        with self._lock:
            found = [self._layers[layer] for layer in layers if layer in self._layers]
            for changes in found:
                changes.is_kept = True
                changes.new = dict.fromkeys(changes.new, True)
            return [(changes, list(changes.new)) for changes in found]

    def synced(self, covered: Covered) -> None:
        """Record that such a sync has succeeded."""
        with self._lock:
            for changes, new in covered:
                changes.needs_sync = False
                for entry in new:
                    changes.new.pop(entry, None)

    def forget(self, entry: StoredObject, is_last: bool) -> None:
        """Drop what is kept of an object that is clean or deleted.

        `is_last`: its layer has no other unclean object.
        """
        layer = layer_of(entry.oid)
        with self._lock:
            changes = self._layers.get(layer)
            if changes is not None:
                self._drop(changes, entry)
                changes.new.pop(entry, None)
                if is_last:
                    del self._layers[layer]
