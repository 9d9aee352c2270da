"""A node remembers etcd's last write, so that a restore of etcd is still noticed after a restart.

Always holds:
- Only what etcd has shown is saved. An outdated or lost note can miss a restore, never invent one.
- The note is written only when etcd's records have changed, so an idle node's drive stays idle.
"""

from __future__ import annotations

import json
from collections.abc import Callable
from contextlib import suppress
from heapq import nsmallest
from typing import Protocol

import trio
from xxhash import xxh3_64_hexdigest

from sheepfs.core.clustermap import ClusterMap, NodeState
from sheepfs.core.errors import SheepError, ShortageError
from sheepfs.core.seen import EtcdMemory
from sheepfs.metadata.history import LAST_WRITE
from sheepfs.metadata.store import Store
from sheepfs.runtime.tasks import tick_after

NOTE = "etcd-memory"
FORMAT = 1
WATCHERS = 8
"""So many nodes watch each write. The others learn of it with their next poll of the settings."""
CHECK_EVERY_S = 5.0
SAVE_AFTER_S = 1.0
"""Writes that come within this time are saved together."""


class Directory(Protocol):
    """The small files of a data directory (storaged.store.directory.Directory)."""

    def note(self, name: str) -> bytes:
        """Return a note; empty if there is none. Blocks. Raises DiskError."""

    def write_note(self, name: str, data: bytes) -> None:
        """Replace a note durably. Blocks. Raises ShortageError, DiskError."""


def encode_note(memory: EtcdMemory) -> bytes:
    """Return a line of JSON, and a line with its checksum."""
    body = json.dumps({"format": FORMAT, "memory": memory}).encode()
    return b"%b\n%b\n" % (body, xxh3_64_hexdigest(body).encode())


def decode_note(note: bytes) -> EtcdMemory:
    """Return what a note says; nothing if it is missing, damaged or of another format."""
    body, _, check = note.rstrip().rpartition(b"\n")
    content = json.loads(body) if check == xxh3_64_hexdigest(body).encode() else {}
    return EtcdMemory.parse(content["memory"]) if content.get("format") == FORMAT else EtcdMemory()


def saved_memory(directory: Directory) -> EtcdMemory:
    """Return what an earlier run has saved. Blocks. Raises DiskError."""
    return decode_note(directory.note(NOTE))


class EtcdWitness:
    """Follows etcd's last write, and saves it in a node's data directory."""

    def __init__(
        self,
        store: Store,
        directory: Directory,
        node: int,
        cluster_map: Callable[[], ClusterMap],
        on_disk_error: Callable[[SheepError], None],
    ) -> None:
        self._store = store
        self._directory = directory
        self._node = node
        self._map = cluster_map
        self._on_disk_error = on_disk_error
        self._saved = EtcdMemory()
        self._saving = trio.Lock()

    async def run(self) -> None:
        """Follow and save until cancelled."""
        while True:
            if self._is_watcher():
                await self._watch()
            await trio.sleep_until(tick_after(CHECK_EVERY_S))
            await self.save()

    async def _watch(self) -> None:
        # The store learns the last write from every event of a watch, also between two saves.
        async with self._store.watch(LAST_WRITE, poll_s=CHECK_EVERY_S) as hints:
            while self._is_watcher():
                await hints.receive()
                await trio.sleep(SAVE_AFTER_S)
                await self.save()

    def _is_watcher(self) -> bool:
        """Return whether this node is among the first that are up; without a map, it is."""
        up = (n.id for n in self._map().nodes.values() if n.state is not NodeState.DOWN)
        return self._node in nsmallest(WATCHERS, {self._node, *up})

    async def save(self) -> None:
        """Save what the store has seen, if that is new."""
        async with self._saving:
            memory, cluster_map = self._store.memory(), self._map()
            # Until the nodes serve after an import, it may be repeated in another etcd.
            if memory == self._saved or not cluster_map.epoch or cluster_map.awaits_saved_maps:
                return
            try:
                with suppress(ShortageError):  # The next call tries again.
                    note = encode_note(memory)
                    await trio.to_thread.run_sync(self._directory.write_note, NOTE, note)
                    self._saved = memory
            except SheepError as error:
                self._on_disk_error(error)
