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
from sheepfs.net.backoff import LONGEST_S, Backoff
from sheepfs.net.greeting import connect
from sheepfs.net.link import Link
from sheepfs.net.probes import ECHO_BYTES
from sheepfs.net.router import Router
from sheepfs.net.transport import TCP, Network
from sheepfs.runtime.tasks import plain_errors

_GIVE_UP_S = 30.0
"""The caller's deadline comes first; this only keeps a forgotten call from lasting for ever."""
_DIAL_S = 1.0
"""Even an overloaded host accepts a connection at once."""
_SILENT_S = 8.0
"""A connection that is silent for so long is replaced: TCP's backoff would hide a repaired link."""
_UNUSED_S = 20.0


async def ping(
    address: str, incarnation: int, cluster: str, network: Network = TCP, *, echo: bool = False
) -> bool:
    """Return whether the daemon at `address` (host:port) is the run `incarnation`.

    False: the connection is refused, or somebody else listens there.
    `echo`: it must also answer a request of `ECHO_BYTES`.

    Raises UnreachableError: inconclusive (no route, a connection reset twice, no answer in 30 s).
    The network or an overloaded daemon may be why.
    """
    link = await _connect(address, incarnation, cluster, network, _GIVE_UP_S)
    if link is None:
        return False
    with closing(link), plain_errors():
        if echo:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(link.run)
                await _echo(link)
                nursery.cancel_scope.cancel()
    return True


class _Line:
    """A connection for pings to one run.

    Attributes:
        greeted: set when the greeting has ended, in whatever way.
        link: None if the run is not there, or `error` says why that is unknown.
        scope: ends the connection.
    """

    def __init__(self) -> None:
        self.greeted = trio.Event()
        self.link: Link | None = None
        self.error = ""
        self.scope = trio.CancelScope()


class Pinger:
    """Pings like `ping`, but full packets must get through both ways, and connections are reused.

    The router has links only to runs that the map names, so after a blackout it has none. A TLS
    greeting for each ping would then overload the daemons, which would make the pings time out and
    begin again. So a greeting outlives the ping that began it, and later pings use its connection.
    """

    def __init__(self, router: Router, network: Network, nursery: trio.Nursery) -> None:
        self._router, self._network, self._nursery = router, network, nursery
        self._lines: dict[tuple[str, int], _Line] = {}

    async def ping(self, address: str, incarnation: int) -> bool:
        """Return whether the daemon at an address is this run. Raises UnreachableError."""
        for node in self._router.nodes_at(address):
            is_it = (node.address, node.incarnation) == (address, incarnation)
            if is_it and (link := self._router.link(node.id)):
                with suppress(SheepError):
                    await _echo(link)
                    return True
                break  # The link was lost. Only a new connection can tell whether the run is over.
        with suppress(UnreachableError):
            if (line := self._lines.get((address, incarnation))) and line.link:
                return await self._ask(line)
        return await self._ask(self._line(address, incarnation))

    def _line(self, address: str, incarnation: int) -> _Line:
        line = self._lines.get((address, incarnation))
        if line is None or (line.link and line.link.lost):
            line = self._lines[address, incarnation] = _Line()
            self._nursery.start_soon(self._keep, line, address, incarnation)
        return line

    async def _ask(self, line: _Line) -> bool:
        await line.greeted.wait()
        if line.error:
            raise UnreachableError(line.error)
        if line.link is None:
            return False
        line.scope.deadline = min(line.scope.deadline, trio.current_time() + _SILENT_S)
        await _echo(line.link)
        line.scope.deadline = trio.current_time() + _UNUSED_S
        return True

    async def _keep(self, line: _Line, address: str, incarnation: int) -> None:
        cluster = self._router.map.cluster
        try:
            line.link = await _connect(
                address, incarnation, cluster, self._network, _DIAL_S, Backoff(LONGEST_S)
            )
            line.greeted.set()
            if line.link:
                line.scope.deadline = trio.current_time() + _UNUSED_S
                with line.scope:
                    await line.link.run()
        except SheepError as error:
            line.error = str(error)
        finally:
            line.greeted.set()
            if self._lines.get((address, incarnation)) is line:
                del self._lines[address, incarnation]


async def _connect(
    address: str,
    incarnation: int,
    cluster: str,
    network: Network,
    timeout_s: float,
    backoff: Backoff | None = None,
) -> Link | None:
    """Return a link to a run, or None if it is not there. Raises UnreachableError: inconclusive."""
    for attempt in range(2):
        try:
            connection, greeting = await connect(
                address,
                cluster,
                f"ping-{secrets.token_hex(8)}",
                timeout_s=timeout_s,
                network=network,
                backoff=backoff,
            )
        except (ProtocolError, WrongClusterError):
            return None
        except UnreachableError as error:
            if _is_caused_by(error, ConnectionRefusedError):
                return None
            # A daemon that is being killed resets what waits in its backlog, then refuses; one
            # that has too many connections resets too.
            if attempt or not _is_caused_by(error, ConnectionResetError):
                raise
        except SheepError as error:
            raise UnreachableError(f"no answer to a ping: {error}") from error
        else:
            if greeting["incarnation"] == incarnation:
                return Link(connection, greeting)
            connection.close()
            return None
    raise AssertionError("unreachable: the second attempt returns or raises")


async def _echo(link: Link) -> None:
    try:
        await link.call(Op.PROBE, bytes(ECHO_BYTES), timeout_s=_GIVE_UP_S)
    except SheepError as error:
        raise UnreachableError(f"no answer to a ping: {error}") from error


def _is_caused_by(error: BaseException | None, kind: type[OSError]) -> bool:
    """Look for `kind` behind an error (trio groups one for each address that it tried)."""
    while error is not None:
        if isinstance(error, BaseExceptionGroup):
            return all(_is_caused_by(inner, kind) for inner in error.exceptions)
        if isinstance(error, kind):
            return True
        error = error.__cause__
    return False
