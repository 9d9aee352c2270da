"""SHARD_BLOCKS: many single blocks out of this node's data shards, without tasks.

Always holds:
- Each row is answered once: with a verified block (I11), or declined. The reader then asks for a
  slice, which explains the error and starts the repair.
- Cached blocks are answered at once. The others of a request share one thread.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Sequence
from typing import TypeAlias

from sheepfs.core.errors import Status
from sheepfs.core.geometry import BLOCK_SIZE
from sheepfs.core.wire import MAX_READS, REPLY, Buffer, Header, Op
from storaged.cold.shards import BlockName, ShardStore
from storaged.net.client import Client
from storaged.replica.diskwork import DiskWork
from storaged.replica.requests import TASK_BYTES

ROW = struct.Struct("<HQBH")
"""A `BlockName`."""
Answer: TypeAlias = Callable[[int, int, Buffer], None]
"""Gets the masks of the rows that are served and declined, and the blocks of the former."""
_ANSWER = int(Op.SHARD_BLOCKS | REPLY)
_ROW_BYTES = BLOCK_SIZE + TASK_BYTES


class ShardBlocks:
    """For this node's peers, and for itself."""

    def __init__(self, store: ShardStore, disk: DiskWork) -> None:
        self._store = store
        self._disk = disk

    def handle(self, client: Client, header: Header, payload: Buffer) -> None:
        """Answer a peer in one or two replies."""
        count, rest = divmod(len(payload), ROW.size)
        if rest or not 0 < count <= MAX_READS:
            client.reply(header, b"not a list of packed blocks", Status.BAD_REQUEST)
            return
        connection, held = client.connection, 0

        def answer(served: int, declined: int, data: Buffer) -> None:
            connection.send(_ANSWER, header.request, data, version=served, prev=declined)
            if held:
                connection.hold(-held)

        if held := self.read(list(ROW.iter_unpack(payload)), answer) * _ROW_BYTES:
            connection.hold(held)

    def read(self, rows: Sequence[BlockName], answer: Answer) -> int:
        """Answer the cached rows; return how many others are answered later."""
        served, blocks, cold = 0, [], {}
        for i, row in enumerate(rows):
            if block := self._store.cached_block(row):
                served |= 1 << i
                blocks.append(block)
            else:
                cold[1 << i] = row
        if served:
            answer(served, 0, b"".join(blocks))
        if cold:
            found: dict[int, bytes] = {}
            self._disk.start_read(
                lambda: found.update(self._store.blocks(cold)),
                lambda _: answer(sum(found), sum(cold) - sum(found), b"".join(found.values())),
            )
        return len(cold)
