"""Reading single packed blocks in batches: one frame for each node, and no task for a block.

Always holds:
- A block is given only if it has the checksum that its object names (I11).
- Every other one is handed back within `HEDGE_S`, to be fetched by the `PackReader`. So nothing
  here decides that a block is lost (C6), and no thread waits for a node (C7).
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import starmap

import trio
from xxhash import xxh3_64_intdigest

from sheepfs.core.errors import UnreachableError
from sheepfs.core.geometry import BLOCK_SIZE
from sheepfs.core.splitting import stripe_of
from sheepfs.core.stripes import POOL_SHIFT
from sheepfs.core.wire import Buffer, Header, Op
from sheepfs.net.link import Link, next_request
from storaged.cold.pack_format import CHUNK_BLOCKS
from storaged.cold.pack_reader import HEDGE_S, PackReader
from storaged.cold.shard_blocks import ROW, ShardBlocks
from storaged.cold.shards import BlockName
from storaged.replica.pack_access import BlocksDone, PackedRow
from storaged.replica.replica import Replica


class BlockReader:
    """`own`: this node's shards."""

    def __init__(self, replica: Replica, own: ShardBlocks, reader: PackReader) -> None:
        self.waiting: dict[_Frame, float] = {}
        """Frames with unanswered rows, and when they are late; the oldest first."""
        self._gate = replica.gate
        self._peers = replica.local.peers
        self._requests = replica.requests
        self._own = own
        self._reader = reader
        self._is_watching = False

    def start(self, rows: Sequence[PackedRow], done: BlocksDone) -> None:
        """See `PackAccess.start_blocks`."""
        cluster_map, me = self._gate.map, self._gate.node
        pools = cluster_map.cold
        frames: dict[int | None, _Frame] = {}
        for number, group, pack, block, checksum in rows:
            pg = stripe_of(cluster_map, group, pack) if cluster_map.splits else group
            node, slot = None, 0
            if (pool := pools.get(pack >> POOL_SHIFT)) and pg < len(pool.stripes):
                slots, slot = pool.stripes[pg].slots, block // CHUNK_BLOCKS % pool.code.data
                if pool.code.data == 1 and slots[1].holder == me:
                    slot = 1  # The first parity of a single data shard is its copy.
                node = slots[slot].holder
            if (frame := frames.get(node)) is None:
                frame = frames[node] = _Frame(self, done)
            frame.left[1 << len(frame.names)] = number, checksum, pack
            frame.names.append((pg, pack, slot, block))
        late = trio.current_time() + HEDGE_S
        for node, frame in frames.items():
            self.waiting[frame] = late
            if node == me:
                self._own.read(frame.names, frame.take)
            else:
                self._send(node, frame)
        if self.waiting and not self._is_watching:
            self._is_watching = True
            self._requests.nursery.start_soon(self._watch)

    def _send(self, node: int | None, frame: _Frame) -> None:
        try:
            link = None if node is None else self._peers.link(node)
        except UnreachableError:
            link = None
        if link is None:
            frame.give_up()
        else:
            frame.link, frame.request = link, next_request()
            payload = b"".join(starmap(ROW.pack, frame.names))
            link.request(Op.SHARD_BLOCKS, frame.request, frame.hear, payload)

    async def _watch(self) -> None:
        while self.waiting:
            frame, late = next(iter(self.waiting.items()))
            await trio.sleep_until(late)
            self._reader.hurry([pack for _, _, pack in frame.left.values()])
            frame.give_up()
        self._is_watching = False


class _Frame:
    """What one node is asked for. `left`: each open row's bit -> its number, checksum and pack."""

    __slots__ = ("_done", "_reader", "left", "link", "names", "request")

    def __init__(self, reader: BlockReader, done: BlocksDone) -> None:
        self.names: list[BlockName] = []
        self.left: dict[int, tuple[int, int, int]] = {}
        self.link: Link | None = None
        self.request = 0
        self._reader = reader
        self._done = done

    def hear(self, link: Link, header: Header | None, payload: memoryview | None) -> None:
        """Take a peer's reply."""
        if header is None or header.status:
            self.give_up()
            return
        self.take(header.version, header.prev, payload or b"")
        if self.left:
            link.pending[self.request] = self.hear

    def take(self, served: int, declined: int, data: Buffer) -> None:
        """Pass on the answer to some rows."""
        found, rest, at, left = {}, [], 0, self.left
        for bit in list(left):
            if bit & served:
                number, checksum, _ = left.pop(bit)
                block = data[at : (at := at + BLOCK_SIZE)]
                if len(block) == BLOCK_SIZE and xxh3_64_intdigest(block) == checksum:
                    found[number] = block
                else:
                    rest.append(number)
            elif bit & declined:
                rest.append(left.pop(bit)[0])
        if not left:
            self._reader.waiting.pop(self, None)
        if found or rest:
            self._done(found, rest)

    def give_up(self) -> None:
        """Hand back all open rows, and ignore what comes for them."""
        if self.link:
            self.link.pending.pop(self.request, None)
        self.take(0, -1, b"")
