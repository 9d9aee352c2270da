"""Merging a burst of reads of single keys into few calls to etcd.

A call costs this process far more than a further key does. A mount that restarts reads over a dozen
keys for each disk, while all VMs of its host wait.

Always holds:
- A call is sent only after all its readers have asked, so each read is still linearizable.
- Only an answer is shared. If a merged call fails or is cancelled, each reader asks by itself.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field

import trio

from sheepfs.core.errors import SheepError
from sheepfs.core.kv import KeyValue
from sheepfs.metadata.store import Reading

MOST_SINGLE = 8
"""Up to this many concurrent reads are sent at once, each in a call of its own."""
MOST_KEYS = 100
GATHER_S = 0.005
"""How long a merged call waits for further keys."""


@dataclass(eq=False)
class _Batch:
    keys: list[str] = field(default_factory=list)
    ended: trio.Event = field(default_factory=trio.Event)
    found: dict[str, KeyValue] | None = None
    """None unless the call has succeeded."""


class MergedGets:
    """Reads keys with `get_one`, or with `get_many` while many reads are under way."""

    def __init__(
        self,
        get_one: Callable[[str], Awaitable[KeyValue | None]],
        get_many: Callable[[Sequence[str]], Awaitable[Reading]],
    ) -> None:
        self._get_one = get_one
        self._get_many = get_many
        self._under_way = 0
        self._gathering: _Batch | None = None

    async def get(self, key: str) -> KeyValue | None:
        """Read one key. Raises as `get_one`."""
        self._under_way += 1
        try:
            if self._under_way > MOST_SINGLE and (found := await self._merge(key)) is not None:
                return found.get(key)
            return await self._get_one(key)
        finally:
            self._under_way -= 1

    async def _merge(self, key: str) -> dict[str, KeyValue] | None:
        """Read a key as part of a batch, which its first reader sends."""
        batch = self._gathering
        if batch is not None and len(batch.keys) < MOST_KEYS:
            batch.keys.append(key)
            await batch.ended.wait()
            return batch.found
        batch = _Batch([key])
        try:
            await self._gather(batch)
            with suppress(SheepError):
                reading = await self._get_many(sorted(set(batch.keys)))
                batch.found = {each.key: each for each in reading.found}
        finally:
            batch.ended.set()
        return batch.found

    async def _gather(self, batch: _Batch) -> None:
        self._gathering = batch
        try:
            await trio.sleep(GATHER_S)
        finally:
            if self._gathering is batch:
                self._gathering = None
