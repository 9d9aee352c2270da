"""Which clients are connected, silent or ended: used to decide whether a VDI's holder is alive.

Always holds:
- A client counts as ended only if it closed its last connection without saying that it keeps
  running, as happens when its process is killed. A client that is cut off counts as silent.
- The record of disconnected clients is bounded.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Collection
from typing import Any, NamedTuple, Protocol

import trio

SILENT_S = 5.0
"""A client that sent no ping for longer may be gone, though its connection is not."""
REMEMBERED = 4096
"""How many disconnected clients are remembered."""


class Connected(Protocol):
    """A client's connection."""

    name: str
    pinged: float
    """When it last sent a ping, as mounts and daemons do each second; or minus infinity."""


class _Gone(NamedTuple):
    ended: bool
    since: float


class Presence:
    """What one run of a daemon knows of its clients, by the names that they gave."""

    def __init__(self, clients: Collection[Connected]) -> None:
        self._clients = clients
        self._since = trio.current_time()
        self._gone: OrderedDict[str, _Gone] = OrderedDict()

    def went(self, client: Connected, *, ended: bool) -> None:
        """Note that a client's connection is gone; `ended`: so is its process."""
        # It may have another connection, which then takes precedence. Searching for that here would
        # take seconds when thousands of connections end at once.
        self._gone[client.name] = _Gone(ended, trio.current_time())
        self._gone.move_to_end(client.name)
        if len(self._gone) > REMEMBERED:
            self._gone.popitem(last=False)

    def describe(self, name: str) -> dict[str, Any]:
        """Return the fields that docs/internals/wire.md lists for the STATUS of a client."""
        connected = [client.pinged for client in self._clients if client.name == name]
        gone = None if connected else self._gone.get(name)
        silent_s = trio.current_time() - max(self._since, *connected, gone.since if gone else 0.0)
        return {
            "heard": bool(connected) and max(connected) > trio.current_time() - SILENT_S,
            "known": bool(connected) or gone is not None,
            "ended": gone is not None and gone.ended,
            "silent_s": silent_s,
        }
