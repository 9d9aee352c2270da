"""A stand-in for Linux AIO, so that simulated nodes append directly and have a commit lane."""

from __future__ import annotations

import trio

from sheepfs.runtime.poller import Handler
from sim.world import SimNode
from storaged.store.direct_writer import DirectWriter
from storaged.store.disk import write_all

BELL = 1 << 20
"""No connection gets this descriptor."""


class SimWriter(DirectWriter):
    """Writes and syncs when the drive gets to it, so all faults of drives apply."""

    def __init__(self, node: SimNode) -> None:
        self._node, self._process = node, node.process
        self._nursery: trio.Nursery | None = None
        self._bell, self._fd, self._has_rung = BELL, -1, False
        self.result = None

    def attach(self, fd: int) -> None:
        self._fd = fd

    def start(self, data: bytes, offset: int) -> bool:
        if self._nursery is None:
            return False
        self._buffer, self._length, self._offset = data, len(data), offset
        self._nursery.start_soon(self._write_later)
        return True

    def has_ended(self) -> bool:
        has_rung, self._has_rung = self._has_rung, False
        return has_rung

    def close(self) -> None:
        self._fd = -1

    async def while_readable(self, handler: Handler) -> None:
        """Take writes until cancelled."""
        self._handler = handler
        try:
            async with trio.open_nursery() as self._nursery:
                await trio.sleep_forever()
        finally:
            self._nursery = None

    async def _write_later(self) -> None:
        await self._node.world.threads.run_sync(self._await_result)
        await self._node.host.running()
        await trio.lowlevel.checkpoint_if_cancelled()
        self._has_rung = True
        if not self._node.host.offer_to_lane(BELL):
            self._handler()

    def _await_result(self) -> int:
        if self.result is None:
            try:
                write_all(self._process, self._fd, self._buffer, self._offset)
                self._process.fdatasync(self._fd)
                self.result = self._length
            except OSError as error:
                self.result = -error.errno
        return self.result
