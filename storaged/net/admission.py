"""Admission control: which connections to close when they are too many or use too much memory.

Clients may be unauthenticated, so limits go by source host, and each host gets an equal share: a
stranger with thousands of connections makes room for a mount, never the other way round.

Always holds:
- The store always keeps the descriptors that it needs.
- Within a host, connections that never sent a ping are closed first, oldest first. Mounts and
  daemons ping every second.
"""

from __future__ import annotations

import resource
from collections.abc import AsyncIterator, Collection, Iterable
from contextlib import asynccontextmanager
from typing import Protocol, TypeVar

import trio

MAX_CONNECTIONS = 4096
MAX_ARRIVING = 256
"""Connections that have not greeted yet."""
MAX_MEMORY_BYTES = 1 << 30
"""For the buffers of all connections together."""


class Connected(Protocol):
    """A connection."""

    host: str
    since: float
    pinged: float
    """When it last sent a ping, or minus infinity."""

    @property
    def memory_bytes(self) -> int:
        """The memory that it uses."""


_C = TypeVar("_C", bound=Connected)


def connection_limits() -> tuple[int, int]:
    """Return the limits for connections that have greeted, and for those that have not.

    The store may take half of the descriptors (storaged.store.open_files).
    """
    soft, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    if soft == resource.RLIM_INFINITY:
        return MAX_CONNECTIONS, MAX_ARRIVING
    return min(MAX_CONNECTIONS, soft // 4), min(MAX_ARRIVING, soft // 16)


def surplus(connected: Collection[_C], most: int) -> list[_C]:
    """Return the connections to close so that `most` remain, shared fairly among the hosts.

    Hosts differ by one where `most` cannot be shared out evenly.
    """
    hosts = _by_host(connected)
    left, kept = most, dict.fromkeys(hosts, 0)
    for place, host in enumerate(sorted(hosts, key=lambda host: len(hosts[host]))):
        kept[host] = min(len(hosts[host]), left // (len(hosts) - place))
        left -= kept[host]
    gone: list[_C] = []
    for host, its in hosts.items():
        its.sort(key=lambda one: (one.pinged, one.since))
        gone += its[: len(its) - kept[host]]
    return gone


def too_large(connected: Collection[_C], most_bytes: int) -> list[_C]:
    """Return the connections to close so that the rest use at most `most_bytes`.

    Each pick is the largest connection of the host that uses most.
    """
    total = sum(one.memory_bytes for one in connected)
    gone: list[_C] = []
    if total <= most_bytes:
        return gone
    hosts = _by_host(connected)
    sizes = {host: sum(one.memory_bytes for one in its) for host, its in hosts.items()}
    for its in hosts.values():
        its.sort(key=lambda one: one.memory_bytes)
    while total > most_bytes:
        host = max(sizes, key=sizes.__getitem__)
        one = hosts[host].pop()
        gone.append(one)
        total -= one.memory_bytes
        sizes[host] -= one.memory_bytes
    return gone


class Turns:
    """Lets one connection at a time do expensive work."""

    def __init__(self) -> None:
        self._waiting: dict[Connected, trio.Event] = {}
        self._is_taken = False

    @asynccontextmanager
    async def turn(self, one: Connected) -> AsyncIterator[None]:
        """Wait for a connection's turn; it lasts as long as the block."""
        if self._is_taken:
            called = self._waiting[one] = trio.Event()
            try:
                await called.wait()
            except trio.Cancelled:
                if self._waiting.pop(one, None) is None:
                    self._call_next()  # Its turn came just as it was cancelled.
                raise
        self._is_taken = True
        try:
            yield
        finally:
            self._call_next()

    def _call_next(self) -> None:
        self._is_taken = bool(self._waiting)
        if self._waiting:
            self._waiting.pop(next_of(self._waiting)).set()


def next_of(waiting: Collection[_C]) -> _C:
    """Return the next connection to serve: the newest from the host with the fewest waiting.

    The newest has the most time left. Old ones have timed out or soon will, so with first come,
    first served nobody might get in.
    """
    its = min(_by_host(waiting).values(), key=len)
    return max(its, key=lambda one: one.since)


def _by_host(connected: Iterable[_C]) -> dict[str, list[_C]]:
    hosts: dict[str, list[_C]] = {}
    for one in connected:
        hosts.setdefault(one.host, []).append(one)
    return hosts
