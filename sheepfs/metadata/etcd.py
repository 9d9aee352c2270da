"""The metadata store on etcd: only the modules `etcd*` know etcd3, grpc and protobuf.

Always holds:
- Every call ends within the deadline, also when etcd is missing or silent. A slow member may use
  all of it (`etcd_call.py`).
- A transaction is sent only once. A failure after sending counts as a lost reply and is never
  retried here; `outcomes.py` determines whether it committed.
- Nothing is connected, and no thread runs, before the first call: the process may fork until then.
- An etcd rollback (`history.py`) is detected before anything is written: the restart breaks a
  watch, and the first request on a new connection is a read. If no watch is running, the first
  reply of any kind reveals it.
Concurrency: calls run in trio's worker threads (which never keep the process alive); a cancelled
call is abandoned and ends by its deadline; a cancelled `commit` may still happen.
Source: etcd v3 API, rpc.proto (https://etcd.io/docs/v3.4/learning/api/).
"""

from __future__ import annotations

import logging
import math
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractAsyncContextManager
from functools import partial
from itertools import chain
from pathlib import Path
from typing import Any, Self, TypeVar

import trio

from sheepfs.core.errors import SheepError, UnreachableError, UsageError
from sheepfs.core.kv import KeyValue, Transaction
from sheepfs.core.seen import EtcdMemory, LastWrite
from sheepfs.identity.files import refuse_byte_order_mark
from sheepfs.metadata.etcd_call import Call
from sheepfs.metadata.etcd_errors import DeniedError, refusal_of
from sheepfs.metadata.etcd_identity import (
    EtcdMember,
    Identity,
    SeparateError,
    describe,
    describe_difference,
)
from sheepfs.metadata.etcd_member import Member, etcdrpc, grpc
from sheepfs.metadata.etcd_ranges import Pages, end_of, key_value, read_history
from sheepfs.metadata.etcd_space import make_room
from sheepfs.metadata.etcd_survey import MOMENT_S, are_one, differing, identify, survey
from sheepfs.metadata.etcd_transaction import (
    PART_FAILED,
    encode_key,
    encode_transaction,
    read_if_changed,
)
from sheepfs.metadata.etcd_watch import WatchStream, reason_of
from sheepfs.metadata.history import History, WentBackError
from sheepfs.metadata.merged_calls import MergedCalls
from sheepfs.metadata.outcomes import AnswerLostError, Outcomes
from sheepfs.metadata.store import (
    PATIENCE_S,
    Hints,
    LeaseGoneError,
    LeaseKeeper,
    Reading,
    Revision,
    Store,
    hint_channel,
    parse_endpoints,
)
from sheepfs.monitoring.logs import Complaint
from sheepfs.net.transport import TCP

__all__ = [
    "MOMENT_S",
    "DeniedError",
    "Etcd",
    "Hints",
    "LeaseGoneError",
    "LeaseKeeper",
    "Store",
    "parse_endpoints",
]

log = logging.getLogger(__name__)

DEADLINE_S = 5.0
ATTEMPTS = 2
"""Attempts per member: the first may only reveal a broken connection."""
PAUSE_S = 0.2
PAGE_KEYS = 1000
"""Keys of one Range request: bounds the size of a reply and the time to decode it."""
_READS = 100
"""Keys read in one transaction; etcd takes 128 operations."""
MAX_BACKOFF_S = 3.0
SHRINK_S = 120.0
"""For each step of `make_room`: a member rewrites its whole file."""

_RACES = 5
_USERS_CHANGED = "revision of auth store is old"
_CORRUPT = "corrupt cluster"
_NO_PASSWORD = b"\x1a\x02\x08\x01"
"""`options { no_password: true }`, which etcd3's messages lack. Without it, a user that is added
through a member of etcd 3.5 gets the empty password on members of 3.4."""
_NEEDS_LEADER = (("hasleader", "true"),)

_T = TypeVar("_T")
_Send = Callable[[Member, Any, float], _T]


class _QueuedError(Exception):
    """The deadline passed while another call was comparing the members."""


class Etcd:
    """A `Store` on one etcd cluster. Build it anywhere; call it in trio.

    Args:
        endpoints: "HOST:PORT[,HOST:PORT...]"; any member will do, the next is tried on failure.
            `https://` before an address: with TLS, and this program's certificate.
        deadline_s: Seconds after which a call fails with UnreachableError.
        identity: directory with the certificate; None: as for all connections of this program.

    Raises:
        UsageError: an address is invalid, or needs a certificate and there is none.
    """

    def __init__(
        self, endpoints: str, deadline_s: float = DEADLINE_S, identity: Path | None = None
    ) -> None:
        self.endpoints = endpoints
        self.deadline_s = deadline_s
        history = self._history = History()
        self._is_refused = False
        if identity is None and TCP.identity is not None:
            identity = TCP.identity.directory
        self.identity = identity
        found = parse_endpoints(endpoints)
        if any(endpoint.is_secure for endpoint in found):
            if identity is None:
                raise UsageError(f"etcd at {endpoints} wants a certificate: see --identity")
            refuse_byte_order_mark(identity)
        self._members = [Member(endpoint, identity, history) for endpoint in found]
        self._current = 0
        self._comparing = threading.Lock()
        self._is_closed = False
        # Renewing a lease never queues behind calls that wait for their deadline.
        self._calls = trio.CapacityLimiter(16)
        self._leases = trio.CapacityLimiter(8)
        self._watches = trio.CapacityLimiter(math.inf)
        self._gets = MergedCalls(self._get_one, self._get_many)
        self._outcomes = Outcomes(self, self._send, _role(identity), deadline_s)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *exc: object) -> None:
        await self.aclose()

    async def aclose(self) -> None:
        """Close all connections; later calls raise trio.ClosedResourceError."""
        self._is_closed = True
        for member in self._members:
            member.close()
        await trio.lowlevel.checkpoint()

    def trust(self, key: str) -> None:
        """Name the record that vouches for an etcd that went back (see Store)."""
        for member in self._members:
            member.fencing = encode_key(key)

    def stay_on(self, timeline: str) -> None:
        """Refuse the members of other timelines (see Store)."""
        self._history.timeline = timeline

    def memory(self) -> EtcdMemory:
        """Return what this client has seen (see Store)."""
        known = self._history.known
        return EtcdMemory(known.base, known.last_write, self._is_refused)

    async def last_write(self, revision: int = 0) -> LastWrite | None:
        """Read the last counted transaction (see Store)."""
        return await self._run(partial(Member.last_write, revision=revision))

    async def get(self, key: str) -> KeyValue | None:
        """Read one key, linearizably (see Store)."""
        # A read is repeated if its merged call fails, and must not take twice the deadline then.
        with trio.move_on_after(self.deadline_s + 1):
            return await self._gets.call(key)
        raise self._unreachable(f"no answer in {self.deadline_s:g} s")

    async def _get_one(self, key: str) -> KeyValue | None:
        def call(member: Member, client: Any, timeout_s: float) -> KeyValue | None:
            reply = member.read(client, etcdrpc.RangeRequest(key=encode_key(key)), timeout_s)
            return key_value(reply.kvs[0]) if reply.kvs else None

        return await self._run(call)

    async def _get_many(self, keys: Sequence[str]) -> Sequence[KeyValue | None]:
        reading = await self.read(sorted(set(keys)), (), 0)
        found = {each.key: each for each in reading.found}
        return [found.get(key) for key in keys]

    async def list(self, prefix: str) -> tuple[list[KeyValue], int]:
        """Read all keys below `prefix` in one snapshot (see Store).

        Each page gets the full deadline: many keys take long even if etcd is healthy.
        """
        pages = Pages(encode_key(prefix))
        found: list[KeyValue] = []
        revision = 0

        def call(member: Member, client: Any, timeout_s: float) -> tuple[list[KeyValue], int, bool]:
            request = etcdrpc.RangeRequest(
                key=pages.start, range_end=pages.end, limit=PAGE_KEYS, revision=revision
            )
            reply = member.read(client, request, timeout_s)
            return list(map(key_value, reply.kvs)), reply.header.revision, reply.more

        while True:
            page, latest, has_more = await self._run(call)
            revision = revision or latest
            found += page
            first, last = (page[0].key, page[-1].key) if page else ("", "")
            if not pages.advance(encode_key(first), encode_key(last), has_more):
                return found, revision

    async def read(
        self,
        keys: Sequence[str],
        prefixes: Sequence[str],
        after: int,
        known: KeyValue | None = None,
    ) -> Reading:
        """Read some keys, and what has changed, in one snapshot (see Store)."""
        keys = [key for key in keys if known is None or key != known.key]

        def call(member: Member, client: Any, timeout_s: float) -> Reading:
            until = time.monotonic() + timeout_s
            changed: list[KeyValue] = []
            found: list[KeyValue] = []
            revision = total = 0
            for first in range(0, max(1, len(keys)), _READS):
                request = etcdrpc.TxnRequest()
                for prefix in () if first else prefixes:
                    operation = request.success.add().request_range
                    operation.key, operation.range_end = _range(prefix)
                    operation.min_mod_revision = after + 1
                for key in keys[first : first + _READS]:
                    operation = request.success.add().request_range
                    operation.key, operation.revision = encode_key(key), revision
                if known and not first:
                    read_if_changed(request, known)
                left_s = max(until - time.monotonic(), 0)
                reply = member.read(client, request, left_s)
                if known and not first and reply.succeeded:
                    found.append(known)
                revision = revision or reply.header.revision
                answers = [map(key_value, r.response_range.kvs) for r in reply.responses]
                ranges = 0 if first else len(prefixes)
                changed += chain.from_iterable(answers[:ranges])
                found += chain.from_iterable(answers[ranges:])
                # Etcd counts what `min_mod_revision` leaves out, too.
                total += sum(r.response_range.count for r in reply.responses[:ranges])
            return Reading(found, changed, revision, total)

        return await self._run(call)

    async def replay(self, first: int, last: int) -> Sequence[Revision]:
        """Read past revisions (see Store)."""
        return await self._run(
            lambda _, client, timeout_s: read_history(client.channel, first, last, timeout_s * 0.8)
        )

    async def commit(self, txn: Transaction, patience_s: float = PATIENCE_S) -> int | None:
        """Do a transaction, once or not at all (see Store)."""
        return await self._outcomes.commit(txn, patience_s)

    async def _send(self, txn: Transaction) -> int | None:
        """Do a transaction, at most once. Raises AnswerLostError: it may have happened."""
        request = encode_transaction(txn)

        def call(member: Member, client: Any, timeout_s: float) -> int | None:
            try:
                reply = member.write(client, request, timeout_s)
            except grpc.RpcError as error:
                if PART_FAILED in reason_of(error):
                    return None
                raise
            return int(reply.header.revision) if reply.succeeded else None

        return await self._run(call, send_once=True)

    async def grant(self, ttl_s: int) -> int:
        """Make a lease; etcd may lengthen a very short one (see Store)."""

        def call(member: Member, client: Any, timeout_s: float) -> int:
            request = etcdrpc.LeaseGrantRequest(TTL=ttl_s)
            return int(member.linear(client.leasestub.LeaseGrant, request, timeout_s).ID)

        return await self._run(call, limiter=self._leases)

    async def keep_alive(self, lease: int) -> bool:
        """Renew a lease; False when it is gone for good (see Store)."""

        def call(member: Member, client: Any, timeout_s: float) -> bool:
            known, until = member.guard.known, time.monotonic() + timeout_s
            # A stream of one message is a unary call on the wire, which takes no new threads.
            renew = client.channel.unary_unary(
                "/etcdserverpb.Lease/LeaseKeepAlive",
                etcdrpc.LeaseKeepAliveRequest.SerializeToString,
                etcdrpc.LeaseKeepAliveResponse.FromString,
            )
            reply = renew(etcdrpc.LeaseKeepAliveRequest(ID=lease), timeout_s, _NEEDS_LEADER)
            if reply is None:
                raise UnreachableError("etcd ended the renewal without an answer")
            member.check_term(client, reply, until)
            if reply.header.revision < known.revision:
                # A renewal has this member's own revision, which may just be behind.
                member.look(client, timeout_s)
            else:
                member.guard.note(reply.header.revision, known)
            return bool(reply.TTL > 0)

        return await self._run(call, limiter=self._leases)

    async def revoke(self, lease: int) -> None:
        """End a lease (see Store)."""

        def call(member: Member, client: Any, timeout_s: float) -> None:
            try:
                client.leasestub.LeaseRevoke(etcdrpc.LeaseRevokeRequest(ID=lease), timeout_s)
            except grpc.RpcError as error:
                if error.code() != grpc.StatusCode.NOT_FOUND:
                    raise

        await self._run(call, limiter=self._leases)

    async def members(self) -> Sequence[EtcdMember]:
        """Return all members of this etcd, with their alarms and what they use."""
        return await self._run(partial(survey, self._members))

    async def make_room(self) -> None:
        """Drop etcd's old revisions, shrink its files, and clear its alarms for lack of space.

        Members that do not answer, or are not among the endpoints, keep their size.
        Raises UnreachableError.
        """

        def reach(member: Member, client: Any, timeout_s: float) -> Sequence[Member]:
            found = identify(self._members, timeout_s / 4)
            others = [m for m in found if member in found and are_one(found, member, m)]
            return [*{found[m].member: m for m in others}.values()] or [member]

        members = await self._run(reach)
        try:
            await trio.to_thread.run_sync(make_room, members, SHRINK_S, abandon_on_cancel=True)
        except grpc.RpcError as error:
            raise refusal_of(error) or self._unreachable(reason_of(error)) from error

    async def administer(self, what: str, **fields: Any) -> None:
        """Change etcd's users, or what they may do: one request of its service `Auth`.

        Raises UsageError: etcd refuses it, for example as the user is there already.
        """
        name = what if what.startswith("Auth") else f"Auth{what}"

        def call(member: Member, client: Any, timeout_s: float) -> None:
            request = getattr(etcdrpc, f"{name}Request")(**fields)
            if what == "UserAdd":
                request.MergeFromString(_NO_PASSWORD)
            getattr(etcdrpc.AuthStub(client.channel), what)(request, timeout_s)

        await self._run(call)

    def watch(self, *prefixes: str, poll_s: float = 5.0) -> AbstractAsyncContextManager[Hints]:
        """Return hints about changes below any of `prefixes` (see Store)."""
        return hint_channel(poll_s, lambda hint: self._watch(prefixes, hint))

    async def _watch(self, prefixes: Sequence[str], hint: Callable[[], None]) -> None:
        wanted = [
            etcdrpc.WatchRequest(
                create_request=etcdrpc.WatchCreateRequest(key=start, range_end=end)
            )
            for start, end in map(_range, prefixes)
        ]
        backoff_s = PAUSE_S
        complaint = Complaint()
        while not self._is_closed:
            number = self._current
            member = self._members[number]

            def open_stream(requests: Iterator[Any], member: Member = member) -> Any:
                channel = self._connect(member, self.deadline_s).channel
                return etcdrpc.WatchStub(channel).Watch(requests, metadata=_NEEDS_LEADER)

            follow = partial(member.follow_writes, timeout_s=MOMENT_S)
            stream = WatchStream(open_stream, wanted, hint, follow)
            try:
                await trio.to_thread.run_sync(
                    stream.run, abandon_on_cancel=True, limiter=self._watches
                )
            except (WentBackError, SeparateError, _QueuedError) as error:
                stream.failure = str(error)
            finally:
                stream.stop()
            member.forget()
            self._leave(number)
            if complaint.due():
                log.info(
                    "watch of %s on etcd at %s broke, connecting again: %s",
                    ", ".join(prefixes), member.name, stream.failure,
                )  # fmt: skip
            if stream.was_created:
                backoff_s = PAUSE_S
            await trio.sleep(backoff_s)
            backoff_s = min(backoff_s * 2, MAX_BACKOFF_S)

    def _leave(self, number: int) -> None:
        """Let the next call go to the next member, unless another call moved on already."""
        if self._current == number:
            self._current = (number + 1) % len(self._members)

    async def _run(
        self, send: _Send[_T], send_once: bool = False, limiter: trio.CapacityLimiter | None = None
    ) -> _T:
        """Run `send(member, client, timeout_s)` in a thread, trying the members in turn."""
        if self._is_closed:
            raise trio.ClosedResourceError("this Etcd was closed")
        call: Call[_T] = Call(self.deadline_s, send_once=send_once)
        try:
            # The threads end by themselves at the deadline; this one covers the queue of calls,
            # and leaves the threads a moment to say why.
            with trio.move_on_after(self.deadline_s + 0.5):
                async with limiter or self._calls, trio.open_nursery() as nursery:
                    await self._try_members(call, send, nursery)
        finally:
            call.end()
        if call.answers:
            self._is_refused = False
            return call.answers[0]
        self._is_refused |= isinstance(call.refused, WentBackError)
        if call.error is not None:
            raise call.error
        if send_once and call.was_sent:
            raise AnswerLostError(f"etcd at {self.endpoints} did not answer in time")
        raise call.refused or self._unreachable(call.reason)

    async def _try_members(self, call: Call[_T], send: _Send[_T], nursery: trio.Nursery) -> None:
        for left in range(ATTEMPTS * len(self._members), 0, -1):
            if not call.needs_try:
                return
            number = self._current
            member = self._members[number]
            if member in call.overdue and member.heard < call.began:
                member.forget()  # Perhaps only the connection is dead.
            elif call.overdue:
                # The request is repeated only where a read is answered sooner than the first try.
                # Or an etcd that is slow as a whole would get all its work several times.
                member.doubt()
            call.reason = f"{member.name}: no answer in {self.deadline_s:g} s"
            if await call.start(partial(self._try, number, call, send), nursery, left):
                if self._current == 0 and left > 1:
                    await trio.sleep(min(PAUSE_S, call.left_s))
            elif call.needs_try:
                call.overdue.add(member)
                member.doubt()
                self._leave(number)

    def _try(self, number: int, call: Call[_T], send: _Send[_T]) -> None:
        """Try one member, and leave the outcome in `call`. Blocks."""
        member = self._members[number]
        client = None
        try:
            if self._is_closed:
                raise trio.ClosedResourceError("this Etcd was closed")
            connected = self._connect(member, call.left_s)
            if call.send_once:
                _check_before_write(member, connected, call.left_s / 4)
            if call.may_send():
                client = connected
                answer = _despite_new_users(lambda: send(member, client, call.left_s))
                if member in call.overdue and not call.answers:
                    self._current = number  # It was slow, but no other was faster.
                call.answers.append(answer)
            return
        except grpc.RpcError as error:
            reason = call.reason = f"{member.name}: {reason_of(error)}"
            is_denied = error.code() == grpc.StatusCode.PERMISSION_DENIED
            if is_denied:
                member.forget()  # The next connection has this program's newest certificate.
            if (is_denied or client is not None) and (refusal := refusal_of(error)):
                # Only the try that has sent a transaction knows what became of it.
                if client is not None or call.may_send():
                    call.error = refusal
                return
            if client is not None:
                member.forget(client)
            lost = f"etcd at {self.endpoints} took a change and did not answer ({reason})"
        except (WentBackError, SeparateError) as error:
            call.refused, lost = error, str(error)
            for other in self._members:
                other.compared = None
        except _QueuedError as error:
            call.reason = str(error)
            return
        except Exception as error:
            if client is not None or call.may_send():
                # grpc raises ValueError when aclose() came in between.
                is_closed = self._is_closed and isinstance(error, ValueError)
                call.error = (
                    trio.ClosedResourceError("this Etcd was closed") if is_closed else error
                )
            return
        self._leave(number)
        if client is not None and call.send_once:
            call.error = AnswerLostError(lost)

    def _connect(self, member: Member, timeout_s: float) -> Any:
        """Connect to a member, and make sure that it belongs to the etcd cluster in use.

        Raises grpc.RpcError, ValueError, WentBackError, SeparateError, _QueuedError.
        """
        until = time.monotonic() + timeout_s
        member.guard.repeat_recent_refusal()
        if member.guard.went_back:
            if not member.guard.may_look():
                member.guard.check()
            # The first read over a new connection tells whether it is vouched for.
            member.forget()
        client = member.client()
        if client is not member.compared and len(self._members) > 1:
            member.reach(client, timeout_s)  # If it is down, fail before waiting for the others.
            if not self._comparing.acquire(timeout=max(until - time.monotonic(), 0)):
                raise _QueuedError("its members are still being compared")
            try:
                if client is not member.compared:
                    self._compare(member)
                    member.compared = client
            finally:
                self._comparing.release()
        client = member.connect(max(until - time.monotonic(), 0))
        member.is_used = True
        return client

    def _compare(self, member: Member) -> None:
        """Compare a member with all others that answer soon. Raises WentBackError, SeparateError.

        A member that does not answer is compared when it is next used.
        """
        for pause_s in (PAUSE_S, 0):
            found = self._identify()
            both = found if member in found else {}
            apart = [other for other in both if not are_one(found, member, other)]
            if not apart:
                break
            time.sleep(pause_s)  # One that was just added or removed is not known everywhere yet.
        odd = _refuse_differing(member, {m: both[m] for m in both if m not in apart})
        for other in self._members:
            if other is member or not other.guard.went_back:
                continue
            if other in apart or other in odd:
                if not other.is_separate:
                    reason = "its data differs" if other in odd else _describe(found)
                    log.error("%s is no longer used: %s", other.name, reason)
                other.is_separate, other.is_used = True, False
            elif other in both and other.is_separate:
                other.is_separate = False
                other.guard.forgive()
            elif other in both:
                member.guard.go_with(other.guard)
            elif not other.is_separate:
                other.guard.check()  # They may be the same cluster; that is not known yet.
        known = member.guard.known.revision
        if any(not known or (other.is_used and found[other].revision >= known) for other in apart):
            raise SeparateError(_describe(found))

    def _identify(self) -> dict[Member, Identity]:
        return identify(self._members)

    def _unreachable(self, reason: str) -> SheepError:
        if _CORRUPT in reason:
            return UnreachableError(
                f"etcd at {self.endpoints} refuses all requests, as its members' data differs"
                " (alarm CORRUPT): replace the member that `etcdctl alarm list` names, then"
                " `etcdctl alarm disarm`"
            )
        return UnreachableError(
            f"etcd at {self.endpoints} does not answer ({reason}). "
            "Check that etcd runs on more than half of its hosts, and that the address is right"
        )


def _role(identity: Path | None) -> str:
    """Return the role in an identity's certificate; empty if there is none."""
    if identity is None:
        return ""
    # Imported late: programs without an identity start faster.
    from sheepfs.identity.credentials import describe

    return describe(identity).role.value


def _describe(found: Mapping[Member, Identity]) -> str:
    return describe({member.name: identity for member, identity in found.items()})


def _refuse_differing(member: Member, found: Mapping[Member, Identity]) -> Sequence[Member]:
    """Return the members whose data differs. Raises SeparateError: `member` is one of them."""
    odd = differing(found)
    if member in odd:
        names = (other.name for other in odd)
        raise SeparateError(describe_difference(names, others_agree=len(odd) < len(found)))
    return odd


def _check_before_write(member: Member, client: Any, timeout_s: float) -> None:
    """Check that a member has this program's timeline, and the last write that it has seen.

    Raises WentBackError, or grpc.RpcError if the member's new term could not be checked.
    """
    try:
        member.check_last_write(client, time.monotonic() + timeout_s)
    except grpc.RpcError:
        # An etcd that hangs still gets the transaction, which then waits for its outcome.
        # But one that has answered from a new term must first show its timeline.
        if not member.checked_term:
            raise


def _despite_new_users(send: Callable[[], _T]) -> _T:
    """Send again what etcd refused, undone, only because its users were changing just then."""
    for _ in range(_RACES):
        try:
            return send()
        except grpc.RpcError as error:
            if _USERS_CHANGED not in reason_of(error):
                raise
    return send()


def _range(prefix: str) -> tuple[bytes, bytes]:
    """First key of a prefix, and the first key after all of it (`b"\\0"` means no end)."""
    start = encode_key(prefix)
    return start or b"\0", end_of(start)
