"""Asking a daemon whether a given run of it is still there."""

from __future__ import annotations

import secrets
from contextlib import closing, suppress

import trio

from sheepfs.core.errors import (
    ProtocolError,
    SheepError,
    UnreachableError,
    WrongClusterError,
)
from sheepfs.core.wire import Op
from sheepfs.net.backoff import Backoff
from sheepfs.net.greeting import connect
from sheepfs.net.link import Link
from sheepfs.net.probes import ECHO_BYTES
from sheepfs.net.router import Router
from sheepfs.net.transport import TCP, Network
from sheepfs.tasks import plain_errors

_GIVE_UP_S = 30.0
"""The caller's deadline comes first; this only keeps a forgotten call from lasting for ever."""
_DIAL_S = 1.0
"""Even an overloaded host accepts a connection at once, however long the caller would wait."""


async def ping(
    address: str,
    incarnation: int,
    cluster: str,
    network: Network = TCP,
    *,
    echo: bool = False,
    dial_s: float = _GIVE_UP_S,
) -> bool:
    """Return whether the daemon at `address` (host:port) is the run `incarnation`.

    False: the connection is refused, or somebody else listens there.
    `echo`: it must also answer a request of `ECHO_BYTES`.
    `dial_s`: how long its host may take to accept the connection.

    Raises UnreachableError: inconclusive (no route, a connection reset twice, no answer in 30 s).
    The network or an overloaded daemon may be why.
    """
    for attempt in range(2):
        try:
            connection, greeting = await connect(
                address,
                cluster,
                f"ping-{secrets.token_hex(8)}",
                timeout_s=dial_s,
                network=network,
                backoff=Backoff(_GIVE_UP_S),
            )
        except (ProtocolError, WrongClusterError):
            return False
        except UnreachableError as error:
            if _is_caused_by(error, ConnectionRefusedError):
                return False
            # A daemon that is being killed resets what waits in its backlog, then refuses; one
            # that has too many connections resets too.
            if attempt or not _is_caused_by(error, ConnectionResetError):
                raise
        except SheepError as error:
            raise UnreachableError(f"no answer to a ping: {error}") from error
        else:
            with closing(connection):
                is_there = bool(greeting["incarnation"] == incarnation)
                if is_there and echo:
                    try:
                        await _echo_once(Link(connection, greeting))
                    except SheepError as error:
                        raise UnreachableError(f"no answer to a ping: {error}") from error
                return is_there
    raise AssertionError("unreachable: the second attempt returns or raises")


async def ping_by_link(
    address: str, incarnation: int, router: Router, network: Network = TCP
) -> bool:
    """Like `ping`, but full packets must get through both ways. Uses a link if there is one."""
    for node in router.nodes_at(address):
        is_it = (node.address, node.incarnation) == (address, incarnation)
        if is_it and (link := router.link(node.id)):
            with suppress(SheepError):
                await _echo(link)
                return True
            break  # The link was lost. Only a new connection can tell whether the run is over.
    return await ping(address, incarnation, router.map.cluster, network, echo=True, dial_s=_DIAL_S)


async def _echo(link: Link) -> None:
    await link.call(Op.PROBE, bytes(ECHO_BYTES), timeout_s=_GIVE_UP_S)


async def _echo_once(link: Link) -> None:
    with plain_errors():
        async with trio.open_nursery() as nursery:
            nursery.start_soon(link.run)
            await _echo(link)
            nursery.cancel_scope.cancel()


def _is_caused_by(error: BaseException | None, kind: type[OSError]) -> bool:
    """Look for `kind` behind an error (trio groups one for each address that it tried)."""
    while error is not None:
        if isinstance(error, BaseExceptionGroup):
            return all(_is_caused_by(inner, kind) for inner in error.exceptions)
        if isinstance(error, kind):
            return True
        error = error.__cause__
    return False
