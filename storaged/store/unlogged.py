"""The blocks that were written since each layer's last flush, kept for the intent log.

Always holds:
- A layer is logged only if these blocks are all that it lacks to be durable. Any other change (a
  new object, a discard, a patch, too much data) makes it need a sync of its files.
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
from storaged.store.intent_log import IntentLog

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
    """

    needs_sync: bool = False
    is_kept: bool = True
    objects: dict[StoredObject, dict[int, bytes]] = field(default_factory=dict)
    size: int = 0


class Unlogged:
    """The changes of all layers. Thread-safe."""

    def __init__(self, log: IntentLog) -> None:
        self._log = log
        self._lock = threading.Lock()
        self._layers: dict[int, LayerChanges] = {}
        self._size = 0

    def wrote(self, entry: StoredObject, first: int, data: Buffer) -> None:
        """Keep whole blocks that were just written to an unclean object."""
        layer = layer_of(entry.oid)
        with self._lock:
            changes = self._layers.get(layer)
            if changes is None:
                changes = self._layers[layer] = LayerChanges()
            elif not changes.is_kept:
                return
            count = len(data) // BLOCK_SIZE
            if changes.size + count > LAYER_BLOCKS:
                self._give_up(layer)
                return
            blocks = changes.objects.setdefault(entry, {})
            before = len(blocks)
            for i in range(count):
                blocks[first + i] = bytes(data[i * BLOCK_SIZE : (i + 1) * BLOCK_SIZE])
            changes.size += len(blocks) - before
            self._size += len(blocks) - before
            if self._size > ALL_BLOCKS:
                self._give_up(max(self._layers, key=lambda other: self._layers[other].size))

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
            if changes.needs_sync or any(entry.state for entry in changes.objects):
                return False
            if not self._log.add(list(changes.objects.items())):
                return False
            self._size -= changes.size
            del self._layers[layer]
            return True

    def syncing(self, layers: Iterable[int]) -> list[LayerChanges]:
        """Record that a sync of all of these layers' objects begins; `synced` takes the result."""
        with self._lock:
            found = [self._layers[layer] for layer in layers if layer in self._layers]
            for changes in found:
                changes.is_kept = True
            return found

    def synced(self, covered: Iterable[LayerChanges]) -> None:
        """Record that such a sync has succeeded."""
        for changes in covered:
            changes.needs_sync = False

    def forget(self, entry: StoredObject, is_last: bool) -> None:
        """Drop what is kept of an object that is clean or deleted.

        `is_last`: its layer has no other unclean object.
        """
        layer = layer_of(entry.oid)
        with self._lock:
            changes = self._layers.get(layer)
            if changes is not None:
                count = len(changes.objects.pop(entry, ()))
                changes.size -= count
                self._size -= count
                if is_last:
                    del self._layers[layer]
