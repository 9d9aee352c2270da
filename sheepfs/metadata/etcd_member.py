"""One member of etcd: its channel, and the only place that loads etcd3.

Always holds:
- The first request on a new connection is a read. Before the connection is used, the member
  has shown the revision and the last write that were known: that detects an etcd rollback.
- The reply to a read, a transaction or a lease renewal counts only once the member's timeline has
  been checked in the raft term of that reply (I19).
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any

from sheepfs.core.seen import LastWrite
from sheepfs.identity.files import AUTHORITY, CERTIFICATE, KEY
from sheepfs.metadata.etcd_messages import replace_generated_modules
from sheepfs.metadata.history import LAST_WRITE, History, RevisionGuard, WentBackError, fencing_of
from sheepfs.metadata.outcomes import AnswerLostError
from sheepfs.metadata.store import Endpoint

if TYPE_CHECKING:
    from http.client import HTTPConnection

replace_generated_modules()

import etcd3  # noqa: E402
import grpc  # noqa: E402
from etcd3 import etcdrpc  # noqa: E402

# Otherwise each thread that waits for etcd wakes ten times a second to check for signals: half the
# work of an idle daemon. Signals go to the main thread anyway, which runs trio.
with suppress(ImportError):  # This is private to grpc: its next version may do without it.
    from grpc import _common

    _common.MAXIMUM_WAIT_TIMEOUT = 3600

__all__ = ["Member", "etcdrpc", "grpc"]

MAX_REPLY = 64 << 20
"""Bytes; etcd's values are at most 1.5 MiB, and a page of records is about 1 MiB."""
_PROOF_LASTS_S = 0.2
"""No etcd is stopped, restored and started again within this time."""
_GRPC_OPTIONS = [
    ("grpc.enable_http_proxy", 0),  # http_proxy of the environment is not meant for etcd
    ("grpc.max_receive_message_length", MAX_REPLY),
    # A watch over a silently dead connection ends after 13 s; etcd refuses pings faster than 5 s.
    ("grpc.keepalive_time_ms", 10_000),
    ("grpc.keepalive_timeout_ms", 3_000),
    ("grpc.use_local_subchannel_pool", 1),
    # Or a ping and a timer would follow every reply, to measure the bandwidth.
    ("grpc.http2.bdp_probe", 0),
    ("grpc.enable_channelz", 0),
]


class Member:
    """One etcd member; its channel is made at the first use. Used from worker threads."""

    def __init__(self, endpoint: Endpoint, identity: Path | None, history: History) -> None:
        self.name = f"{endpoint.host}:{endpoint.port}"
        self.host = endpoint.host.strip("[]").lower()
        self.guard = RevisionGuard(f"etcd at {self.name}", history)
        self.compared: Any = None
        """The client through which it was found to be in the same cluster as the others."""
        self.is_used = False
        self.heard = 0.0
        """When it last answered a read or a change, by the monotonic clock."""
        self.is_separate = False
        """It seemed rolled back, and is known not to belong to the etcd in use."""
        self.fencing = b"\0"
        """The key that is read first over a new connection."""
        self._may_read_writes = True
        self._endpoint = endpoint
        self._identity = identity
        self._client: Any = None
        self._connected: Any = None
        """The client, once it has reached etcd."""
        self._doubted = self._proven = 0.0
        self.checked_term: tuple[int, ...] = ()
        """The ids and raft term with which its timeline was confirmed; empty if a check is due."""
        self._lock = threading.Lock()

    def client(self) -> Any:
        """Return an etcd3 client, which may not have reached etcd yet."""
        with self._lock:
            if self._client is None:
                self._client = etcd3.client(
                    host=self._endpoint.host,
                    port=self._endpoint.port,
                    grpc_options=_GRPC_OPTIONS,
                    **self._credentials(),
                )
            return self._client

    def http(self, timeout_s: float) -> HTTPConnection:
        """Return an HTTP connection to the member's client port; it never goes through a proxy."""
        # Imported late: programs start faster.
        from http.client import HTTPConnection, HTTPSConnection

        if not self._endpoint.is_secure or self._identity is None:
            return HTTPConnection(self.host, self._endpoint.port, timeout=timeout_s)
        from sheepfs.identity.credentials import Identity

        context = Identity(self._identity).client()
        return HTTPSConnection(self.host, self._endpoint.port, timeout=timeout_s, context=context)

    def _credentials(self) -> dict[str, str]:
        if not self._endpoint.is_secure or self._identity is None:
            return {}
        files = {"ca_cert": AUTHORITY, "cert_cert": CERTIFICATE, "cert_key": KEY}
        return {name: str(self._identity / file) for name, file in files.items()}

    def connect(self, timeout_s: float) -> Any:
        """Return an etcd3 client whose member answered a read.

        Raises grpc.RpcError, ValueError, and WentBackError if etcd forgot what it had answered.

        The read shows that the member is there and has a quorum before a transaction, which is
        sent only once, goes to it.
        """
        client = self.client()
        if client is self._connected and self.heard >= self._doubted:
            return client
        until = time.monotonic() + timeout_s
        self.look(client, timeout_s)
        if client is not self._connected and self.guard.known.last_write.number:
            try:
                self._find_last_write(client, until)
            except grpc.RpcError:
                self.forget(client)
                raise
        self._connected = client
        return client

    def _find_last_write(self, client: Any, until: float) -> None:
        """Check that the last write seen still exists. Raises grpc.RpcError, WentBackError."""
        known, began = self.guard.known, time.monotonic()
        # The write's own revision is proof even if others have written much since a restore. If it
        # was compacted, the latest state has to do.
        for revision in (known.last_write.revision, 0):
            if found := self.last_write(client, until - time.monotonic(), revision):
                self.guard.note_write(found, found.revision, known)
                self._proven = began
                return

    def check_last_write(self, client: Any, until: float) -> None:
        """Find the last write seen again, before a newer write takes its place.

        gRPC reconnects an idle channel without a word, so any request may be a connection's first.

        Raises grpc.RpcError, WentBackError.
        """
        if self.guard.known.last_write.number and time.monotonic() > self._proven + _PROOF_LASTS_S:
            self._find_last_write(client, until)

    def last_write(self, client: Any, timeout_s: float, revision: int = 0) -> LastWrite | None:
        """See `Store.last_write`. Raises grpc.RpcError."""
        request = etcdrpc.RangeRequest(key=LAST_WRITE.encode(), revision=revision)
        until = time.monotonic() + timeout_s
        try:
            reply = client.kvstub.Range(request, max(timeout_s, 0))
        except grpc.RpcError as error:
            if error.code() == grpc.StatusCode.PERMISSION_DENIED:
                self._may_read_writes = False  # A monitor, which cannot write either.
            elif error.code() != grpc.StatusCode.OUT_OF_RANGE:
                raise
            return None
        self._may_read_writes = True
        self.check_term(client, reply, until)
        found = reply.kvs
        return LastWrite(found[0].version, found[0].mod_revision) if found else LastWrite()

    def follow_writes(self, revision: int, timeout_s: float) -> None:
        """Learn the last write, if a reply's revision shows that there may be a new one.

        Raises WentBackError. If the member does not answer, the next reply leads to another try.
        """
        known, until = self.guard.known, time.monotonic() + timeout_s
        if revision > known.checked and self._may_read_writes:
            with suppress(grpc.RpcError):
                if found := self.last_write(self._connected, timeout_s):
                    if found != known.last_write:
                        self.check_last_write(self._connected, until)
                    self.guard.note_write(found, revision, known)

    def read(self, client: Any, request: Any, timeout_s: float) -> Any:
        """Like `linear`, for a range or a transaction of ranges; also follows the last write."""
        until, stub = time.monotonic() + timeout_s, client.kvstub
        is_range = isinstance(request, etcdrpc.RangeRequest)
        reply = self.linear(stub.Range if is_range else stub.Txn, request, timeout_s)
        # Only a part of the time that is left: the caller's answer is there already.
        self.follow_writes(reply.header.revision, (until - time.monotonic()) / 4)
        return reply

    def write(self, client: Any, request: Any, timeout_s: float) -> Any:
        """Like `linear`, for a transaction from `encode_transaction`; it becomes the last write."""
        known, until = self.guard.known, time.monotonic() + timeout_s
        reply = client.kvstub.Txn(request, timeout_s)
        self.heard = time.monotonic()
        try:
            self.check_term(client, reply, until)
        except grpc.RpcError as error:
            # The caller must not take this error for the transaction's, which may have happened.
            lost = f"etcd at {self.name} took a change, and then did not show its timeline"
            raise AnswerLostError(lost) from error
        self.guard.note(reply.header.revision, known)
        if reply.succeeded and request.success[-1].request_put.prev_kv:
            number = reply.responses[-1].response_put.prev_kv.version + 1
            revision = reply.header.revision
            self.guard.note_write(LastWrite(number, revision), revision, known)
        return reply

    def look(self, client: Any, timeout_s: float) -> None:
        """Read the latest state. Raises grpc.RpcError, WentBackError."""
        known = self.guard.known
        reply = self.reach(client, timeout_s)
        fencing = fencing_of(reply.kvs)
        try:
            self.guard.check_timeline(fencing, reply.header.revision)
        except WentBackError:
            self.forget(client)  # Or this answer would let the next call pass without a look.
            raise
        self.guard.look(fencing.base, reply.header.revision, known)
        self.checked_term = _term_of(reply)

    def check_term(self, client: Any, reply: Any, until: float) -> None:
        """Check the timeline again if a reply comes from another raft term.

        gRPC may have reconnected by itself, to a member that was recovered meanwhile. Both sides
        then count their revisions and writes on from the same point, so those prove nothing. But
        a recovered member starts alone and elects itself, which begins a new term.

        Raises grpc.RpcError, WentBackError.
        """
        if _term_of(reply) != self.checked_term:
            self.checked_term = ()
            self.look(client, max(until - time.monotonic(), 0))

    def reach(self, client: Any, timeout_s: float) -> Any:
        """Read the `fencing` record linearizably. Raises grpc.RpcError."""
        try:
            reply = client.kvstub.Range(etcdrpc.RangeRequest(key=self.fencing), timeout_s)
        except grpc.RpcError:
            self.forget(client)
            raise
        self.heard = time.monotonic()
        return reply

    def linear(self, send: Callable[[Any, float], Any], request: Any, timeout_s: float) -> Any:
        """Send a linearizable request. Raises grpc.RpcError, WentBackError."""
        known, until = self.guard.known, time.monotonic() + timeout_s
        reply = send(request, timeout_s)
        self.heard = time.monotonic()
        self.check_term(self._connected, reply, until)
        self.guard.note(reply.header.revision, known)
        return reply

    def doubt(self) -> None:
        """Have the next `connect` read first, unless the member answers something until then."""
        self._doubted = time.monotonic()

    def forget(self, client: Any = None) -> None:
        """Connect afresh next time (if `client` is still in use here); its calls go on.

        A failed channel would wait out its backoff before it checks whether etcd is back.
        """
        with self._lock:
            if client is None or self._client is client:
                self._client = None

    def close(self) -> None:
        with self._lock:
            if self._client is not None:
                self._client.close()
                self._client = None


def _term_of(reply: Any) -> tuple[int, ...]:
    """Return a reply's raft term, and the ids that change if etcd is restored or rejoins."""
    return reply.header.cluster_id, reply.header.member_id, reply.header.raft_term
