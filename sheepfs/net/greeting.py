"""The greeting that begins each connection: which cluster, which protocol, who is who.

Always holds:
- Nothing else passes before both sides know that they belong to one cluster.
- Two programs with certificates greet each other through TLS. What follows is encrypted, except
  within one host.
Source: docs/internals/wire.md.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from functools import partial
from typing import Any

import trio

from sheepfs.core.clustermap import SECURE, endpoint
from sheepfs.core.errors import (
    MALFORMED,
    ProtocolError,
    UnreachableError,
    WrongClusterError,
    error_for,
)
from sheepfs.core.features import FEATURES
from sheepfs.core.node_status import REFUSED
from sheepfs.core.seen import HighestSeen
from sheepfs.core.wire import MAX_FRAME, REPLY, VERSION, Buffer, Header, Op
from sheepfs.net.backoff import Backoff
from sheepfs.net.connection import Connection
from sheepfs.net.transport import TCP, Network
from sheepfs.runtime.tasks import first_error

DAEMON_LEVEL = {"batches": True, "commits": True, "reads": True}
"""How a daemon's greeting spells protocol level 1. Clients of 64228979 look for each key."""


class Greeting(dict[str, Any]):
    """The JSON object of a HELLO frame."""

    @classmethod
    def parse(cls, payload: Buffer) -> Greeting:
        """Parse a HELLO's payload (ProtocolError if it is no JSON object)."""
        try:
            content = json.loads(bytes(payload))
        except MALFORMED as error:
            raise ProtocolError(f"HELLO is not JSON: {error}") from error
        if not isinstance(content, dict):
            raise ProtocolError("HELLO is not a JSON object")
        return cls(content)

    @property
    def is_of_older_daemon(self) -> bool:
        """Whether the daemon's protocol level is too low to ask it for more than its status."""
        return not all(map(self.get, DAEMON_LEVEL))


async def connect(
    address: str,
    cluster: str,
    client: str,
    *,
    timeout_s: float = 2.0,
    maps: bool | str = False,
    network: Network = TCP,
    backoff: Backoff | None = None,
) -> tuple[Connection, Greeting]:
    """Connect to a daemon and greet it.

    Args:
        address: as in the cluster map. It says whether the daemon has a certificate, so that an
            attacker on the path cannot force cleartext.
        cluster: unique id of the cluster; another cluster's daemon refuses.
        client: unique id of this client; a daemon ends an older connection of the same client.
        maps: ask the daemon to send every new cluster map unasked and whole; or `FROM_LEADER`.
        backoff: a separate timeout for the greeting. The kernel accepts the connection, so only
            the greeting is slow if the daemon is overloaded.

    Raises:
        UnreachableError: nobody there, or no answer in time.
        WrongClusterError: the daemon is of another cluster.
        ProtocolError: whoever is there speaks something else.
    """
    transport = None
    try:
        with trio.fail_after(timeout_s) as scope:
            transport = await network.connect(endpoint(address))
            if backoff:
                scope.deadline = trio.current_time() + backoff.timeout_s
            connection = Connection(transport)
            greet = partial(_greet, connection, cluster=cluster, client=client, maps=maps)
            if network.identity is None or not address.startswith(SECURE):
                greeting = await greet()
            else:
                # Imported late: programs without an identity start faster.
                from sheepfs.net.key_exchange import greet_secretly

                greeting = await greet_secretly(connection, network.identity, greet)
    except (OSError, ValueError, trio.TooSlowError) as error:
        if transport:
            transport.close()
        is_late = isinstance(error, trio.TooSlowError)
        if backoff and transport and is_late:
            backoff.expired()
        elif backoff and not transport:
            backoff.reset()
        reason = "no answer in time" if is_late else _why_failed(error)
        raise UnreachableError(f"storage daemon at {address}: {reason}") from error
    except BaseException:
        if transport:
            transport.close()
        raise
    connection.session = int(greeting["session"])
    connection.frame_limit = max(MAX_FRAME, connection.frame_limit)
    return connection, greeting


def _why_failed(error: Exception) -> str:
    """Tell a refusal from a broken network, for which trio's error has the same text."""
    is_refused = isinstance(first_error(error.__cause__ or error), ConnectionRefusedError)
    return REFUSED if is_refused else str(error)


async def _greet(connection: Connection, **about: Any) -> Greeting:
    hello = {"protocol": VERSION, "features": FEATURES, **about}
    payload = json.dumps(hello).encode()
    connection.send(Op.HELLO, 0, payload)
    await connection.flush()
    answers: list[tuple[Header, bytes]] = []
    await connection.receive_one(lambda h, p: answers.append((h, bytes(p))))
    if not answers:
        raise UnreachableError("the daemon closed the connection instead of greeting")
    header, body = answers[0]
    if header.op != Op.HELLO | REPLY:
        raise ProtocolError(f"greeted with operation {header.op}")
    if header.status:
        raise error_for(header.status, body.decode(errors="replace"))
    greeting = Greeting.parse(body)
    missing = {"session", "node", "incarnation"} - greeting.keys()
    if missing or not all(isinstance(greeting[k], int) for k in ("session", "node", "incarnation")):
        raise ProtocolError("the daemon's greeting lacks session, node or incarnation")
    try:
        greeting["seen"] = HighestSeen.parse(
            greeting.get("seen", HighestSeen())
        )  # Older daemons omit it.
    except ValueError as error:
        raise ProtocolError(f"the daemon's greeting: {error}") from error
    return greeting


def check_greeting(greeting: Mapping[str, Any], cluster: str) -> None:
    """Refuse a client of another protocol or cluster (the daemon's side of the greeting)."""
    if greeting.get("protocol") != VERSION:
        raise WrongClusterError(
            f"protocol {greeting.get('protocol')!r}: this daemon speaks {VERSION}; "
            "upgrade the older side"
        )
    if greeting.get("cluster") != cluster:
        raise WrongClusterError("this daemon belongs to another cluster")
