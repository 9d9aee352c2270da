"""Answering probes: traffic like that of a disk in use, which touches no object."""

from __future__ import annotations

from collections.abc import Callable

import trio

from sheepfs.core.errors import DiskError
from sheepfs.core.wire import FLAG_DISK, FLAG_PACED, Buffer, Header
from sheepfs.net.probe_budget import Turns
from storaged.net.server import Client
from storaged.replica.local import Local
from storaged.replica.requests import Requests
from storaged.store.disk_probe import probe_disk

MAX_ECHO_BYTES = 128 << 10
PATIENCE_S = 5.0
"""Requests that wait for another one's disk work give up then: it may hang."""


class Probing:
    """Handles PROBE. `work` returns how much this node has done for others; it only grows."""

    def __init__(self, local: Local, requests: Requests, work: Callable[[], int]) -> None:
        self._local = local
        self._requests = requests
        self._work = work
        self._turns = Turns()
        self._running: trio.Event | None = None
        """Set when the disk work under way has ended. Probes that arrive meanwhile share it."""

    def handle(self, client: Client, header: Header, payload: Buffer) -> None:
        """PROBE: reply with as many bytes as came."""
        size = min(len(payload), MAX_ECHO_BYTES)
        if header.flags & FLAG_DISK:
            self._requests.answer(client, header, self._with_disk, size)
        else:
            pause_s = self._turns.pause_s(trio.current_time()) if header.flags & FLAG_PACED else 0
            client.reply(header, bytes(size), version=self._work(), span=int(1000 * pause_s))

    async def _with_disk(self, client: Client, header: Header, size: int) -> None:
        if self._running is None:
            await self._use_disk()
        else:
            with trio.move_on_after(PATIENCE_S):
                await self._running.wait()
        activity = self._local.directory.disk.activity()
        busy_ms = activity.busy_ms if activity else 0
        client.reply(header, bytes(size), version=self._work(), prev=busy_ms)

    async def _use_disk(self) -> None:
        directory = self._local.directory
        self._running = running = trio.Event()
        try:
            await self._local.disk.write(probe_disk, directory.disk, directory.health)
        except DiskError as error:
            self._local.disk.failed(error)
        finally:
            self._running = None
            running.set()
