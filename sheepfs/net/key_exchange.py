"""Greeting through TLS: authenticates the peer and exchanges the keys that seal later frames.

Frames within one host are not encrypted: only root could read them, and encryption would double the
cost of a large write.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from functools import cache
from pathlib import Path
from typing import Any, TypeVar

from sheepfs.core.errors import ProtocolError
from sheepfs.core.wire import MAX_FRAME
from sheepfs.identity.credentials import Identity, Peer
from sheepfs.identity.roles import Role
from sheepfs.identity.sealing import KEY_SIZE, OVERHEAD, PayloadKey, Seal, make_key
from sheepfs.net.connection import Connection
from sheepfs.net.tls import TlsTransport, Turn

Answer = TypeVar("Answer", bound=Mapping[str, Any])


async def greet_secretly(
    connection: Connection, identity: Identity, greet: Callable[..., Awaitable[Answer]]
) -> Answer:
    """Greet a daemon through TLS, and seal the connection to another host; return its answer.

    Args:
        greet: greets on the connection, sending the `keys` that it is given.

    Raises:
        OSError: no certificate of this cluster on either side, or the connection broke.
        ProtocolError: the peer is not a storage daemon.
    """
    raw = connection.transport
    tls = TlsTransport(raw, identity, is_server=False)
    peer = await tls.shake_hands()
    if peer.role is not Role.NODE:
        raise ProtocolError(f"the {peer.role.value} {peer.name} answers: no storage daemon")
    connection.go_over(tls)
    host = host_id() if raw.is_local else ""
    answer = await greet(keys={"payloads": identity.payloads.secret.hex()}, host=host)
    if host and answer.get("host") == host:
        connection.go_over(raw)
        return answer
    sending, receiving, payloads = _read_keys(answer, "requests", "replies", "payloads")
    connection.go_over(raw)
    seal(connection, Seal(sending, receiving, identity.payloads, payloads))
    return answer


@cache
def host_id() -> str:
    """Return the kernel's boot id; empty if it is unavailable.

    Addresses alone do not tell whether two programs are on one host: a tunnel has local ends.
    """
    try:
        return Path("/proc/sys/kernel/random/boot_id").read_text().strip()
    except OSError:
        return ""


def answer_keys(greeting: Mapping[str, Any]) -> tuple[Seal, dict[str, str]]:
    """Make the keys for a client that greeted through TLS.

    Returns:
        the seal for its connection, and the `keys` field of the reply.

    Raises:
        ProtocolError: the client has sent no key.
    """
    (peer_payloads,) = _read_keys(greeting, "payloads")
    requests, replies, payloads = make_key(), make_key(), PayloadKey()
    keys = {"requests": requests, "replies": replies, "payloads": payloads.secret}
    return (
        Seal(replies, requests, payloads, peer_payloads),
        {name: key.hex() for name, key in keys.items()},
    )


async def accept_secretly(
    connection: Connection,
    identity: Identity,
    begun: bytes,
    greet: Callable[[Peer], Awaitable[None]],
    turn: Turn,
) -> None:
    """Take a client's greeting through TLS (the daemon's side).

    Args:
        begun: what was read already.
        greet: takes the greeting of this client, queues the answer, and seals the connection.
        turn: see `TlsTransport.shake_hands`.

    Raises:
        OSError: no certificate of this cluster on either side, or the connection broke.
    """
    raw = connection.transport
    tls = TlsTransport(raw, identity, is_server=True, begun=begun)
    peer = await tls.shake_hands(turn)
    connection.go_over(tls)
    await greet(peer)
    await connection.flush()
    connection.go_over(raw)


def seal(connection: Connection, keys: Seal) -> None:
    """Seal all frames from now on."""
    connection.seal = keys
    connection.frame_limit = MAX_FRAME + OVERHEAD


def _read_keys(greeting: Mapping[str, Any], *names: str) -> list[bytes]:
    try:
        keys = [bytes.fromhex(greeting["keys"][name]) for name in names]
    except (LookupError, TypeError, ValueError) as error:
        raise ProtocolError("a greeting through TLS without keys") from error
    if any(len(key) != KEY_SIZE for key in keys):
        raise ProtocolError("a greeting with keys of another length")
    return keys
