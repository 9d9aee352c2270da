"""A link that takes requests while its connection is still being made.

So a node that has not been dialled yet looks like a slow one, never like one that is down.

Always holds: requests go out in their order, before any later one; or they are answered with None.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import cast

from sheepfs.core.clustermap import Node
from sheepfs.core.seen import HighestSeen
from sheepfs.core.wire import Buffer, Unsealed
from sheepfs.net.connection import Connection
from sheepfs.net.greeting import Greeting
from sheepfs.net.large_frames import Outgoing
from sheepfs.net.link import Link


class _Backlog:
    """Stands in for the connection: frames cannot be sealed before the greeting."""

    session = received_bytes = 0

    def __init__(self) -> None:
        self.frames: list[Callable[[Connection], None]] = []

    def send(self, op: int, request: int, payload: Buffer = b"", **fields: int) -> None:
        self.frames.append(lambda real: real.send(op, request, payload, **fields))

    def send_prepared(self, unsealed: Unsealed, payload: Buffer = b"") -> None:
        self.frames.append(lambda real: real.send_prepared(unsealed, payload))

    def send_large(self, frame: Outgoing) -> None:
        self.frames.append(lambda real: real.send_large(frame))

    def transmit(self) -> bool:
        return False

    def close(self) -> None:
        self.frames.clear()


class EarlyLink(Link):
    """A link that queues its frames until `establish`."""

    def __init__(self, node: Node) -> None:
        self._backlog = _Backlog()
        expected = Greeting(node=node.id, incarnation=node.incarnation, seen=HighestSeen())
        super().__init__(cast(Connection, self._backlog), expected)

    def establish(self, connection: Connection, greeting: Greeting) -> None:
        """Go on over a connection to the expected incarnation."""
        self._use(connection, greeting)
        for send in self._backlog.frames:
            send(connection)
        self._backlog.close()
