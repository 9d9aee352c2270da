"""PACK_USAGE: what this node has in packs and shards, for the figures that people see.

Always holds:
- Nothing is changed, though damage that is found gets repaired. Only `remains` decides anything.
- Files are looked at in threads, a page at a time (I16). A stripe's directory is counted again
  only after it has changed.
"""

from __future__ import annotations

import json
import os
import time
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from functools import partial
from math import inf
from pathlib import Path
from typing import Any, NamedTuple

import trio

from sheepfs.core.errors import (
    MALFORMED,
    CorruptError,
    ObjectNotFoundError,
    RetryableError,
    SheepError,
    UsageError,
)
from sheepfs.core.wire import Buffer, Header
from sheepfs.net.pack_usage import PAGE, PackSize, Remains, StripeUse
from sheepfs.runtime.turns import Turn
from storaged.cold.pack_format import pool_of_pack
from storaged.cold.shard_server import ShardServer
from storaged.cold.shards import ShardName
from storaged.net.server import Client
from storaged.replica.replica import Replica

STRIPES_AT_ONCE = 32
SAMPLE = 4
"""Headers read in each stripe, to estimate how much data its packs hold."""
LEAST_REST_S = 1.0
REST_FACTOR = 20
"""Counting for STATUS takes at most one part in so many of a thread's time."""
SETTLED_S = 0.1
"""Two changes of a directory may get the same time, if they are closer than this."""


class _Tally(NamedTuple):
    """One stripe's directory as of its modification time; None: count it again."""

    changed: float | None = None
    shards: int = 0
    size: int = 0


def _shard_names(question: dict[str, Any]) -> list[ShardName]:
    return [ShardName(*map(int, row)) for row in question["shards"][:PAGE]]


class PackUsage:
    """Answers PACK_USAGE, and keeps the size of all shards for STATUS."""

    def __init__(self, replica: Replica, server: ShardServer) -> None:
        self._replica = replica
        self._store = replica.store
        self._server = server
        self._shards = server.store
        self._root = replica.directory.disk.root
        self._tallies: dict[tuple[int, int], _Tally] = {}
        self._bytes = 0
        self._counted_at_free = -1
        self._rests_until = -inf

    def shard_bytes(self, free: int) -> int:
        """Return the size of all shards as last counted; count anew if the free space differs."""
        is_due = free != self._counted_at_free and trio.current_time() >= self._rests_until
        if is_due and self._root and self._replica.gate.map.cold:
            self._counted_at_free, self._rests_until = free, inf
            self._replica.requests.nursery.start_soon(self._count)
        return self._bytes if self._replica.gate.map.cold else 0

    async def _count(self) -> None:
        began, pools = trio.current_time(), self._replica.gate.map.cold
        stripes = [(n, pg) for n, pool in pools.items() for pg in range(len(pool.stripes))]
        self._bytes = await trio.to_thread.run_sync(
            lambda: sum(self._tally(*stripe).size for stripe in stripes), abandon_on_cancel=True
        )
        now = trio.current_time()
        self._rests_until = now + max(LEAST_REST_S, REST_FACTOR * (now - began))

    def _tally(self, pool: int, pg: int) -> _Tally:
        """Blocks. The store's `Disk` cannot tell a size without reading the file."""
        directory = Path(self._root, "packs", str(pool), f"{pg:04x}")
        shards = size = 0
        try:
            changed = directory.stat().st_mtime
            if (known := self._tallies.get((pool, pg), _Tally())).changed == changed:
                return known
            is_settled = abs(time.time() - changed) > SETTLED_S
            with os.scandir(directory) as files:
                for file in files:
                    with suppress(FileNotFoundError):
                        size += file.stat().st_size
                        shards += 1
        except OSError:
            return _Tally()
        self._tallies[pool, pg] = found = _Tally(changed if is_settled else None, shards, size)
        return found

    def handle(self, client: Client, header: Header, payload: Buffer) -> None:
        """PACK_USAGE: one page of objects, packs, stripes or pools."""
        try:
            question = json.loads(bytes(payload))
            if question["what"] == "packs" and "verify" in question:
                names, is_deep = _shard_names(question), question["verify"] == "deep"
                self._replica.requests.answer(client, header, self._verify, names, is_deep)
                return
            page = self._page_for(question)
        except MALFORMED as error:
            raise UsageError(f"not a question for PACK_USAGE: {error}") from error
        self._replica.requests.answer(client, header, self._reply, page)

    def _page_for(self, question: dict[str, Any]) -> Callable[[], Awaitable[object]]:
        in_thread = trio.to_thread.run_sync
        match question["what"]:
            case "objects":
                layers = {int(layer) for layer in question["layers"]}
                return partial(self._replica.rebaser.uses, layers, int(question["after"]), PAGE)
            case "packs":
                return partial(in_thread, self._packs, _shard_names(question))
            case "stripes":
                number, first = int(question["pool"]), max(0, int(question["first"]))
                pool = self._replica.gate.map.cold.get(number)
                groups = range(first, len(pool.stripes) if pool else 0)
                return partial(in_thread, self._stripes, number, groups[:STRIPES_AT_ONCE])
            case "pools":
                return partial(in_thread, self._pools)
            case "remains":
                return partial(self._remains, int(question["pool"]), int(question["epoch"]))
        raise ValueError("it asks for objects, packs, stripes, pools or remains")

    async def _reply(
        self, client: Client, header: Header, page: Callable[[], Awaitable[object]]
    ) -> None:
        client.reply(header, (await trio.to_thread.run_sync(json.dumps, await page())).encode())

    async def _verify(
        self, client: Client, header: Header, names: list[ShardName], is_deep: bool
    ) -> None:
        """Reply with only the good ones of some shards; the others get repaired."""
        good = []
        for name in names:
            with suppress(CorruptError, ObjectNotFoundError):
                await self._server.verify(name, is_deep)
                good.append(PackSize(name.pack, 0, 0))
        client.reply_json(header, good)

    def _packs(self, names: Sequence[ShardName]) -> list[PackSize]:
        found = []
        for name in names:
            with suppress(SheepError):
                pack = self._shards.header(name).pack
                slots = range(pack.code.shards)
                size = sum(pack.header_size(slot) + pack.payload_size(slot) for slot in slots)
                found.append(PackSize(pack.id, sum(map(bool, pack.sums)), size))
        return found

    def _stripes(self, pool: int, groups: range) -> list[StripeUse]:
        found = []
        for pg in groups:
            tally = self._tally(pool, pg) if self._root else _Tally()
            # Ids are random, so the first ones are a fair sample.
            sample = self._packs(self._shards.names(pool, pg)[:SAMPLE]) if tally.shards else []
            blocks = tally.shards * sum(pack.blocks for pack in sample) // max(1, len(sample))
            found.append(StripeUse(pg, tally.shards, tally.size, blocks))
        return found

    async def _remains(self, pool: int, epoch: int) -> list[Remains]:
        gate, turn = self._replica.gate, Turn()
        if not gate.is_known or gate.map.epoch < epoch or pool not in gate.map.cold:
            raise RetryableError(f"node {gate.node} has another map")
        splits, named = gate.map.splits, 0
        for copies, pg in self._store.groups.occupied():
            for pack in self._store.groups.packs(copies, pg):
                named += pool_of_pack(pack) == pool
                if turn.is_over:
                    await turn.give_way()
            await turn.give_way()
        if gate.map.splits != splits:
            raise RetryableError("groups were split meanwhile")
        # After the catalog: objects move from there to here. Their shards' nodes may be down.
        quarantined = await self._replica.store.quarantined_packs(lambda _: True)
        named += sum(pool_of_pack(pack) == pool for pack in quarantined)
        shards = await trio.to_thread.run_sync(lambda: sum(1 for _ in self._shards.of_pool(pool)))
        return [Remains(named, shards)]

    def _pools(self) -> list[int]:
        """Return the pools that ever had a shard here, whether the map knows them or not."""
        directory = self._replica.directory
        try:
            return [int(name) for name in directory.disk.listdir("packs") if name.isdecimal()]
        except FileNotFoundError:
            return []
        except OSError as error:
            raise directory.health.refuse(error, "packs") from error
