"""The daemon's port: greets clients, hands their requests to the table of operations.

Always holds:
- A connection is not trusted before its greeting names this cluster and protocol.
- The memory held for a client (waiting requests, unread replies) is bounded: past `MAX_HELD_BYTES`,
  or less under memory pressure, its socket is not read until it takes its replies. Total memory and
  the number of clients are bounded too (`storaged.net.admission`).
- A client that sends anything but this protocol is disconnected, with one log line.
"""

from __future__ import annotations

import json
import logging
import secrets
import ssl
import time
from collections.abc import AsyncIterator, Callable, Iterable, Mapping
from contextlib import asynccontextmanager, suppress
from functools import partial
from typing import TYPE_CHECKING, Any

import trio

from sheepfs.core.clustermap import ClusterMap
from sheepfs.core.errors import (
    MALFORMED,
    NoCertificateError,
    ProtocolError,
    Status,
    UsageError,
    WrongClusterError,
)
from sheepfs.core.features import LEVEL, UPGRADE, is_too_old, level_of
from sheepfs.core.records import SecurityRecord
from sheepfs.core.traffic import Traffic
from sheepfs.core.wire import (
    FROM_LEADER,
    MAX_FRAME,
    Buffer,
    Header,
    Op,
)
from sheepfs.identity.roles import MAY, REPLACED, REVOKED
from sheepfs.net.backoff import LONGEST_S
from sheepfs.net.greeting import DAEMON_LEVEL, Greeting, check_greeting
from sheepfs.net.transport import RECOGNIZED_BY, Listener, Transport, is_tls, read_first
from sheepfs.runtime.scheduler import Scheduler
from sheepfs.runtime.tasks import plain_errors, sleep_about
from storaged.net.admission import MAX_MEMORY_BYTES, Turns, connection_limits, surplus, too_large
from storaged.net.client import Client as Client
from storaged.net.client import Handler as Handler
from storaged.net.client import Sift, sift_nothing
from storaged.net.disk_queues import DiskQueues, Sharing
from storaged.net.map_serving import MapPushes
from storaged.net.presence import Presence
from storaged.net.refusals import Refusals, Refused

if TYPE_CHECKING:
    from sheepfs.identity.credentials import Identity, Peer

log = logging.getLogger(__name__)

MAX_HELD_BYTES = 32 << 20
HELLO_TIMEOUT_S = 5.0
"""For each step of a greeting."""
WEIGH_EVERY_S = 1.0
WEIGH_CROWD_EVERY_S = 0.25
"""With so many connections that together they could take too much."""
ENDS_SOON_S = 30 * 86400.0
"""Certificates are reported this long before they expire."""
OLD_S = 86400.0
"""The program behind a connection this old may have renewed its certificate since."""
COMPANY_S = 2.0
"""A client that sent a ping within this time counts as reachable."""


def _prolong_greeting(client: Client) -> None:
    """Give a greeting that makes progress time for its next step, as long as a client waits."""
    client.greeting.deadline = min(trio.current_time() + HELLO_TIMEOUT_S, client.since + LONGEST_S)


class Server:
    """Serves all connections of one daemon.

    Args:
        cluster: the cluster's unique id.
        handlers: operation -> handler; each must cause exactly one reply.
        greet: returns this node's part of the greeting (node, incarnation, epoch).
        has_room: returns whether mounts may acknowledge a write before this node has it.
        directory: where clients on this host find the objects; empty: nowhere.
        identity: who this daemon is, for clients that greet through TLS.
        security: returns the rules for admitting clients.
    """

    def __init__(
        self,
        cluster: str,
        handlers: dict[int, Handler],
        greet: Callable[[], dict[str, Any]],
        refusals: Refusals | None = None,
        has_room: Callable[[], bool] = lambda: False,
        directory: str = "",
        identity: Identity | None = None,
        security: Callable[[], SecurityRecord] = SecurityRecord,
    ) -> None:
        self.cluster = cluster
        self.handlers = handlers
        self.sift: Sift = sift_nothing
        """Sees each batch of writes first."""
        self.on_older_client: Callable[[], None] = lambda: None
        """Called when a program of a lower protocol level connects or disconnects."""
        self.sharing: Sharing | None = None
        """Decides when each disk's requests are carried out."""
        self.offer: Mapping[str, Any] = {}
        """Tells clients on this host how they may read the directory."""
        self.clients: dict[Client, None] = {}
        """In the order in which they came."""
        self.presence = Presence(self.clients)
        self.pushes = MapPushes()
        self.traffic = Traffic()
        """Reads, changes (writes, discards, deletions) and flushes of this node."""
        self.refusals = refusals or Refusals()
        self._greet = greet
        self._has_room = has_room
        self._directory = directory
        self._identity = identity
        self._security = security
        self._by_name: dict[str, Client] = {}
        self._arriving: dict[Client, None] = {}
        """Those that have not greeted yet."""
        self._turns = Turns()
        self._farewells = trio.Lock()
        """Connections end one by one: thousands at once would stall all others for seconds."""
        self._most, self._most_arriving = connection_limits()
        self._share_bytes = MAX_HELD_BYTES
        """Memory that each client may use before its socket is no longer read."""

    def has_company(self) -> bool:
        """Return whether a program on another host has talked with this daemon lately."""
        since = trio.current_time() - COMPANY_S
        return any(client.pinged > since and not client.is_local for client in self.clients)

    def older_clients(self) -> list[tuple[str, int]]:
        """Return the host and protocol level of each connected program of an older release."""
        return sorted({(c.host, c.level) for c in self.clients if 0 < c.level < LEVEL})

    def publish(self, cluster_map: ClusterMap) -> None:
        """Send a new map to every client that asked for maps."""
        self.pushes.send(self.clients, cluster_map)

    def close_all(self) -> None:
        """Close every connection, so that each client has to greet again."""
        for client in list(self.clients):
            self._forget(client)
            client.connection.close()

    async def serve(self, listener: Listener) -> None:
        """Accept connections until cancelled."""
        with plain_errors():
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._weigh)
                sharing = self.sharing or Sharing(Scheduler(nursery))
                await listener.serve(partial(self._serve_one, sharing))

    async def _weigh(self) -> None:
        """Keep the total memory of all connections within its limit.

        Above half of the limit each is throttled to an equal share, which closes no connection.
        """
        half = MAX_MEMORY_BYTES // 2
        while True:
            is_crowded = len(self.clients) * MAX_HELD_BYTES > half
            await sleep_about(WEIGH_CROWD_EVERY_S if is_crowded else WEIGH_EVERY_S)
            self._shut_out()
            is_much = sum(client.memory_bytes for client in self.clients) > half
            share = min(MAX_HELD_BYTES, half // len(self.clients)) if is_much else MAX_HELD_BYTES
            if share != self._share_bytes:
                self._share_bytes = share
                for client in self.clients:
                    client.connection.pause_above_bytes = share
            if is_much:
                large = too_large(self.clients, MAX_MEMORY_BYTES)
                self._close(large, "connections take too much memory")

    def _shut_out(self) -> None:
        """Close the connections of clients that are no longer admitted."""
        reasons = {client: self._why_not(client.certificate) for client in self.clients}
        # Most of these have a newer certificate by now, and will reconnect. Close one at a time, or
        # their handshakes would stall all other clients.
        replaced = [client for client, reason in reasons.items() if reason == REPLACED]
        for client, reason in reasons.items():
            if reason and client not in replaced[1:]:
                self._close([client], reason, Refused.CERTIFICATE)
        self._close(self._with_old_certificates()[:1], "it has a newer certificate by now")

    def _with_old_certificates(self) -> list[Client]:
        """Return long-lived connections whose certificates expire soon.

        Their programs should have renewed them; if not, they reconnect and stay another day.
        """
        soon, yesterday = time.time() + 2 * ENDS_SOON_S, trio.current_time() - OLD_S
        return [
            client
            for client in self.clients
            if client.certificate and client.certificate.until < soon and client.since < yesterday
        ]

    def _admit(self, client: Client, group: dict[Client, None], most: int) -> None:
        """Add a client to a group; if that is over its limit, close a batch of connections."""
        group[client] = None
        if len(group) > most:
            self._close(surplus(group, most - most // 8), f"{len(group)} connections are open")

    def _close(
        self, clients: Iterable[Client], reason: str, what: Refused = Refused.CONNECTION
    ) -> None:
        for client in clients:
            self.refusals.note(what, client.peer, reason)
            self._forget(client)
            client.greeting.cancel()
            client.connection.close()

    def _forget(self, client: Client) -> None:
        self._arriving.pop(client, None)
        self.clients.pop(client, None)
        if self._by_name.get(client.name) is client:
            del self._by_name[client.name]

    async def _serve_one(self, sharing: Sharing, transport: Transport) -> None:
        client = Client(transport, self.traffic, self._has_room)
        client.sift = self.sift
        client.queues = queues = DiskQueues(
            client, sharing, self._refuse, partial(self._close, [client], what=Refused.FRAME)
        )
        try:
            self._admit(client, self._arriving, self._most_arriving)
            client.greeting.deadline = client.since + HELLO_TIMEOUT_S
            with client.greeting:
                await self._greet_client(client)
            if client.connection.closed:
                return
            if client.greeting.cancelled_caught:
                raise ProtocolError("no greeting in time")
            self._arriving.pop(client, None)
            with plain_errors():
                await self._converse(client, queues)
        except ProtocolError as error:
            self.refusals.note(Refused.FRAME, client.peer, error)
        except (WrongClusterError, NoCertificateError) as error:
            is_unknown = isinstance(error, NoCertificateError)
            what = Refused.CERTIFICATE if is_unknown else Refused.CLUSTER
            self.refusals.note(what, client.peer, error)
            with suppress(OSError), trio.move_on_after(1):
                await client.connection.flush()
        except ssl.SSLError as error:
            self.refusals.note(Refused.CERTIFICATE, client.peer, error)
        except (OSError, trio.BrokenResourceError, trio.ClosedResourceError):
            pass  # The client disconnected; that breaks no promise made to it.
        finally:
            self._forget(client)
            client.connection.close()
            if client.name:
                # One that sent no request may just have stopped waiting for the greeting.
                ended = client.connection.is_over and not client.goes_on and client.last_request > 0
                self.presence.went(client, ended=ended)
                if client.level < LEVEL:
                    self.on_older_client()

    async def _converse(self, client: Client, queues: DiskQueues) -> None:
        if not client.name:
            return
        if former := self._by_name.get(client.name):
            # What the old connection still has in flight must not be applied behind the new one's
            # requests.
            former.connection.close()
        self._by_name[client.name] = client
        self._admit(client, self.clients, self._most)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._write, client)
            try:
                await client.connection.receive(queues.receive)
            finally:
                async with self._farewells:
                    await trio.lowlevel.checkpoint()
            nursery.cancel_scope.cancel()

    async def _write(self, client: Client) -> None:
        # The reader sees the same break and ends the connection.
        with suppress(OSError, trio.BrokenResourceError, trio.ClosedResourceError):
            await client.connection.run_writer()

    async def _greet_client(self, client: Client) -> None:
        connection = client.connection
        if self._identity is not None:
            begun = await read_first(connection.transport, RECOGNIZED_BY)
            if is_tls(begun):
                # Imported late: a daemon without an identity starts faster.
                from sheepfs.net.key_exchange import accept_secretly

                greet = partial(self._greet_known, client)
                turn = partial(self._turn, client)
                await accept_secretly(connection, self._identity, begun, greet, turn)
                return
            connection.put_back(begun)
        client.handlers = self.handlers
        await connection.receive_one(partial(self._hello, client))

    @asynccontextmanager
    async def _turn(self, client: Client) -> AsyncIterator[None]:
        """Take the daemon's turn in a handshake, whose time must not count against the client."""
        async with self._turns.turn(client):
            _prolong_greeting(client)
            try:
                yield
            finally:
                _prolong_greeting(client)

    async def _greet_known(self, client: Client, peer: Peer) -> None:
        """Greet a client that has shown a certificate."""
        client.certificate = peer
        _prolong_greeting(client)
        may = MAY[peer.role]
        client.handlers = {op: handle for op, handle in self.handlers.items() if op in may}
        await client.connection.receive_one(partial(self._hello, client))

    def _hello(self, client: Client, header: Header, payload: Buffer) -> None:
        if header.op != Op.HELLO:
            raise ProtocolError(f"operation {header.op} before the greeting")
        greeting = Greeting.parse(payload)
        try:
            check_greeting(greeting, self.cluster)
        except WrongClusterError as error:
            client.refuse(header, error)
            raise
        reason = self._why_not(client.certificate)
        if reason:
            # Not WRONG_CLUSTER: a rejected client must not mistake this daemon for another one.
            client.reply(header, reason.encode(), Status.BAD_REQUEST)
            raise NoCertificateError(reason)
        if is_too_old(str(greeting.get("features", ""))):
            client.reply(header, UPGRADE.encode(), Status.BAD_REQUEST)
            raise WrongClusterError("its version is too old for this cluster")
        client.name = str(greeting.get("client", ""))[:128] or secrets.token_hex(8)
        client.level = level_of(str(greeting["features"]).split())
        if client.level < LEVEL:
            self.on_older_client()
        client.follows_leader = greeting.get("maps") == FROM_LEADER
        client.wants_maps = bool(greeting.get("maps")) and not client.follows_leader
        session = secrets.randbits(62) | 1
        answer = {**self._greet(), "session": session, **DAEMON_LEVEL}
        if client.is_local and self._directory:
            answer |= {"directory": self._directory, **self.offer}
        keys = None
        if client.certificate is not None:
            from sheepfs.net.key_exchange import answer_keys, host_id, seal

            if client.is_local and host_id() and greeting.get("host") == host_id():
                answer["host"] = host_id()
            else:
                keys, answer["keys"] = answer_keys(greeting)
        client.reply_json(header, answer)
        if keys is not None:
            seal(client.connection, keys)
        client.connection.session = session
        client.connection.frame_limit = max(MAX_FRAME, client.connection.frame_limit)
        client.connection.pause_above_bytes = self._share_bytes

    def _why_not(self, certificate: Peer | None) -> str:
        """Return why a client is not admitted; empty if it is."""
        security = self._security()
        if certificate is None:
            wanted = "this cluster wants certificates: see `sheepctl cluster security --help`"
            return wanted if security.required else ""
        if security.authorities and certificate.authority not in security.authorities:
            return REPLACED
        return REVOKED if certificate.id in security.revoked else ""

    def _refuse(self, client: Client, header: Header) -> None:
        reason = f"operation {header.op} is unknown here"
        if header.op in self.handlers and client.certificate is not None:
            reason = (
                f"a certificate of the role {client.certificate.role.value} does not allow this"
            )
            self.refusals.note(Refused.CERTIFICATE, client.peer, f"operation {header.op}: {reason}")
        client.reply(header, reason.encode(), Status.BAD_REQUEST)

    def statistics(self) -> dict[str, Any]:
        """Connections and bytes held for them, and what was refused."""
        held = sum(client.connection.queued_bytes for client in self.clients)
        refused = self.refusals.status()
        return {
            "connections": len(self.clients),
            "held_bytes": held,
            "refused": refused,
            "has_identity": self._identity is not None,
            "older_clients": self.older_clients(),
            "strangers": sorted({c.host for c in self.clients if c.certificate is None}),
            "certificates": self._ending(),
            "authority_until": self._identity.trusts_until if self._identity else None,
            "rotation": self._security().rotation,
            "identities": sorted({c.certificate.id for c in self.clients if c.certificate}),
        }

    def _ending(self) -> dict[str, float]:
        """Return the certificates seen here that expire soon: owner -> expiry."""
        known = [client.certificate for client in self.clients]
        known.append(self._identity.me if self._identity else None)
        soon = time.time() + ENDS_SOON_S
        return {f"{p.role.value} {p.name}": p.until for p in known if p and p.until < soon}


def json_object(payload: Buffer) -> dict[str, Any]:
    """Parse a control request's payload (UsageError if it is not a JSON object)."""
    try:
        content = json.loads(bytes(payload))
    except MALFORMED as error:
        raise UsageError(f"payload is not JSON: {error}") from error
    if not isinstance(content, dict):
        raise UsageError("payload is not a JSON object")
    return content
