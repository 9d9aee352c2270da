"""Requests and replies between hosts through etcd keys, mainly to a VDI's holder.

Always holds:
- A request uses the requester's lease. It disappears when the requester dies or gives up, which
  cancels the work.
- The server renews the request while it works, and replaces it with the outcome as soon as etcd
  accepts that. It never runs a request twice.
"""

from __future__ import annotations

import dataclasses
import logging
import secrets
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from contextvars import ContextVar

import trio

from sheepfs.core.errors import (
    ErrorCode,
    HeldElsewhereError,
    ProtocolError,
    QuotaExceededError,
    RetryableError,
    SheepError,
    TerminalError,
    UnreachableError,
)
from sheepfs.core.kv import Delete, KeyValue, Put, Transaction, Unchanged
from sheepfs.core.records import Purpose, RequestRecord
from sheepfs.metadata.catalog import Catalog
from sheepfs.metadata.store import NO_ANSWER, RETRY_S, Store
from sheepfs.metadata.transactions import Draft
from sheepfs.metadata.trash_records import TRASH_KEEP_S
from sheepfs.runtime.tasks import plain_errors

log = logging.getLogger(__name__)

DONE = "done"
ERROR = "error: "
_ABOUT_ERROR = ("error code", "error holder")
"""Arguments that the server adds to a request that failed."""
ANSWER_POLL_S = 1.0
"""If a watch misses it: a holder soon takes back a disk that it has offered."""
ANSWER_TIMEOUT_S = 30.0
"""A server silent for this long has died or lost etcd. The work itself may take longer."""
RENEW_S = ANSWER_TIMEOUT_S / 3
RELEASE_S = 2.0
GIVE_WAY = "give way"
HAND_OVER = "hand over"
FLUSH = "flush"
WAY_TIMEOUT_S = 5.0
WAY_TRIES = 3
"""Another mount may pick a move up just after its holder has yielded."""
WAY_LEASE_S = 35
"""Longer than the requester waits for a reply."""
PROGRESS_S = 1.0
_SERVED: ContextVar[str] = ContextVar("_SERVED", default="")
"""The key of the request that the current task serves."""

OnProgress = Callable[[int, int], None]
"""Called with (objects done, objects in all)."""
Handler = Callable[[str, RequestRecord, OnProgress], Awaitable[bool | Mapping[str, str]]]
"""`await handler(of, request, on_progress)`: True: done; False: the subject is not here.

`of` is the subject of the request, from its key: a VDI's id. A handler that is done may return an
answer instead of True, which replaces the request's arguments."""


class NoAnswerError(UnreachableError):
    """The host that could serve the request does not answer."""


class RefusedByHolderError(SheepError):
    """The request failed on the other host; the message gives the reason.

    Args:
        code: of the error there; older versions do not send it.
    """

    def __init__(self, message: str, code: str = "", owner: str = "") -> None:
        super().__init__(message)
        self.owner = owner
        with suppress(ValueError):
            self.code = ErrorCode(code)


def _refusal(message: str, code: str, owner: str) -> SheepError:
    """Return a holder's error. That of a quota is the same wherever the disk is held."""
    if code == ErrorCode.QUOTA_EXCEEDED:
        return QuotaExceededError(message)
    return RefusedByHolderError(message, code, owner)


def ignore_progress(done: int, total: int) -> None:
    """A progress callback that does nothing."""


async def ask_holder(
    catalog: Catalog,
    vdi: int,
    what: str,
    arguments: Mapping[str, str],
    lease: int,
    on_progress: OnProgress,
    is_free: Callable[[], Awaitable[bool]],
) -> None:
    """Have a VDI's holder do something, as `ask` does."""
    requests = catalog.keys.requests_of(vdi)
    record = RequestRecord(what, dict(arguments))
    was_free = False

    async def stays_free() -> bool:
        # A holder may finish the work and let go just before it writes the outcome.
        nonlocal was_free
        before, was_free = was_free, await is_free()
        return before and was_free

    await ask(catalog.store, requests, record, lease, on_progress, stays_free)


async def ask(
    store: Store,
    requests: str,
    record: RequestRecord,
    lease: int,
    on_progress: OnProgress,
    is_free: Callable[[], Awaitable[bool]],
    watched: Sequence[str] = (),
) -> Mapping[str, str]:
    """Send a request to another host, wait for its outcome, and return its answer (`Handler`).

    Args:
        requests: key prefix of the requests for this subject.
        is_free: returns True if nobody will answer. (A holder that lost etcd for a moment answers
            when it is back.)
        watched: keys on whose changes `is_free` is asked at once.

    Raises:
        RefusedByHolderError: it could not be done.
        RetryableError: the request or its holder is gone.
        NoAnswerError: the host does not answer.
        UnreachableError: etcd does not answer.
    """
    key = requests + secrets.token_hex(8)
    async with store.watch(key, *watched, poll_s=ANSWER_POLL_S) as hints:
        put = Transaction([Unchanged(key, 0)], [Put(key, record.encode(), lease)])
        if await store.commit(put) is None:
            raise RetryableError("the request was there already")
        try:
            before, revision = -1, 0
            with trio.move_on_after(ANSWER_TIMEOUT_S) as deadline:
                while True:
                    await hints.receive()
                    found = await store.get(key)
                    if found is None:
                        raise RetryableError("the lease in etcd ended before the holder answered")
                    request = RequestRecord.decode(found.value)
                    if found.mod_revision != revision:
                        revision = found.mod_revision
                        deadline.deadline = trio.current_time() + ANSWER_TIMEOUT_S
                    if request.done != before:
                        before = request.done
                        on_progress(request.done, request.total)
                    if request.outcome == DONE:
                        return request.arguments
                    if request.outcome:
                        code, owner = (request.arguments.get(key, "") for key in _ABOUT_ERROR)
                        raise _refusal(request.outcome.removeprefix(ERROR), code, owner)
                    if await is_free():
                        raise RetryableError("it was detached before the holder answered")
            raise NoAnswerError(f"its host did not answer within {ANSWER_TIMEOUT_S:g} s")
        finally:
            with trio.move_on_after(RELEASE_S, shield=True):
                try:
                    await store.commit(Transaction([], [Delete(key)]))
                except SheepError as error:
                    log.info("request %s stays until our lease ends: %s", key, error)


async def fail_requests(
    catalog: Catalog, vdi: int, chosen: Callable[[RequestRecord], bool], why: str, draft: Draft
) -> None:
    """Let a transaction end some of the pending requests to a VDI's holder with an error."""
    found, _ = await catalog.store.list(catalog.keys.requests_of(vdi))
    for kv in found:
        with suppress(ProtocolError):
            request = RequestRecord.decode(kv.value)
            if not request.outcome and chosen(request):
                draft.unchanged(kv.key, kv.mod_revision)
                draft.put(kv.key, dataclasses.replace(request, outcome=ERROR + why), kv.lease)


async def demand_pending(draft: Draft) -> None:
    """Let a transaction raise TerminalError if this task serves a request that has ended."""
    if key := _SERVED.get():
        request = await draft.get(key, RequestRecord)
        if request is None or request.outcome:
            raise TerminalError("the request was withdrawn, or overruled by a later one")


async def make_way(catalog: Catalog, vdi: int) -> bool:
    """Ask a mount that is only resyncing a VDI to release it. False: it refused or is silent.

    Raises: UnreachableError.
    """
    return await ask_to_release(catalog, vdi, GIVE_WAY, WAY_TIMEOUT_S)


async def ahead_of_move(catalog: Catalog, vdi: int, take: Callable[[], Awaitable[object]]) -> None:
    """Call `take`, which needs a free VDI. A holder that only moves the VDI is asked to yield.

    Raises: HeldElsewhereError, and whatever else `take` raises.
    """
    for _ in range(WAY_TRIES):
        try:
            await take()
            return
        except HeldElsewhereError as error:
            if error.purpose != Purpose.WORK:
                raise
            _, record, _ = await catalog.vdis.find(vdi)
            if not (record.has_move and await make_way(catalog, vdi)):
                raise
    await take()


async def ask_to_release(catalog: Catalog, vdi: int, what: str, timeout_s: float) -> bool:
    """Send a VDI's holder a request that makes it let go; otherwise like `make_way`."""

    async def has_no_lock() -> bool:
        return await catalog.store.get(catalog.keys.lock(vdi)) is None

    lease = await catalog.store.grant(WAY_LEASE_S)
    try:
        with trio.move_on_after(timeout_s):
            requests, lock = catalog.keys.requests_of(vdi), catalog.keys.lock(vdi)
            record = RequestRecord(what, {})
            await ask(catalog.store, requests, record, lease, ignore_progress, has_no_lock, [lock])
            return True
    except RefusedByHolderError as error:
        log.info("disk %d: %s", vdi, error)
    except UnreachableError:
        raise
    except RetryableError:
        return await has_no_lock()
    finally:
        with trio.move_on_after(RELEASE_S, shield=True), suppress(SheepError):
            await catalog.store.revoke(lease)
    return False


async def delete_vdi(
    catalog: Catalog,
    name: str,
    keep_s: float = TRASH_KEEP_S,
    *,
    vdi: int = 0,
    with_snapshots: bool = False,
) -> None:
    """Delete a VDI, also one that a mount is just resyncing or moving.

    Args:
        vdi: the expected id; 0: any.

    Raises: HeldElsewhereError, VdiNotFoundError.
    """

    async def delete() -> None:
        await catalog.vdis.delete(name, keep_s=keep_s, vdi=vdi, with_snapshots=with_snapshots)

    try:
        await delete()
    except HeldElsewhereError as error:
        record, _ = await catalog.vdis.get(name)
        has_yielded = error.purpose == Purpose.RESYNC and await make_way(catalog, record.id)
        if not (has_yielded or record.has_move):
            raise
        await ahead_of_move(catalog, record.id, delete)


class RequestServer:
    """Serves the requests meant for this host, each in its own task.

    Args:
        requests: prefix of all their keys.
    """

    def __init__(self, store: Store, requests: str, handler: Handler) -> None:
        self._store = store
        self._requests = requests
        self._handler = handler
        self._busy: dict[str, trio.CancelScope] = {}
        """Requests that are being done, by key."""

    async def run(self) -> None:
        """Serve until cancelled."""
        async with (
            trio.open_nursery() as nursery,
            self._store.watch(self._requests) as hints,
        ):
            async for _ in hints:
                # A request that finishes during the listing may still look pending in it.
                known = set(self._busy)
                try:
                    found, _revision = await self._store.list(self._requests)
                except UnreachableError as error:
                    log.debug("requests cannot be read: %s", error)
                    continue
                for key in self._busy.keys() - {kv.key for kv in found}:
                    log.info("nobody waits for request %s any more", key)
                    self._busy[key].cancel()
                for kv in found:
                    if kv.key not in known:
                        self._take(nursery, kv)

    def _take(self, nursery: trio.Nursery, kv: KeyValue) -> None:
        of, _, number = kv.key.removeprefix(self._requests).partition("/")
        try:
            request = RequestRecord.decode(kv.value)
        except ProtocolError as error:
            log.warning("request %s: %s", kv.key, error)
            return
        if number and not request.outcome:
            self._busy[kv.key] = trio.CancelScope()
            nursery.start_soon(self._answer, kv.key, of, request)

    async def _answer(self, key: str, of: str, request: RequestRecord) -> None:
        _SERVED.set(key)
        latest = request

        def on_progress(done: int, total: int) -> None:
            nonlocal latest
            latest = dataclasses.replace(request, done=done, total=total)

        try:
            with self._busy[key]:
                try:
                    with plain_errors():
                        async with trio.open_nursery() as nursery:
                            nursery.start_soon(self._renew, key, request, lambda: latest)
                            held = await self._handler(of, request, on_progress)
                            nursery.cancel_scope.cancel()
                    if isinstance(held, Mapping):
                        latest = dataclasses.replace(latest, arguments=dict(held))
                    elif not held:
                        return
                    outcome = DONE
                except SheepError as error:
                    log.warning("%s of %s requested remotely: %s", request.what, of, error)
                    outcome = ERROR + str(error)
                    about = dict(zip(_ABOUT_ERROR, (error.code, error.holder or ""), strict=True))
                    latest = dataclasses.replace(latest, arguments={**latest.arguments, **about})
                await self._tell(key, dataclasses.replace(latest, outcome=outcome))
        except SheepError as error:
            log.warning("request %s: %s", key, error)
        finally:
            del self._busy[key]

    async def _renew(
        self, key: str, shown: RequestRecord, latest: Callable[[], RequestRecord]
    ) -> None:
        """Publish progress, and a periodic heartbeat."""
        since = trio.current_time()
        while True:
            await trio.sleep(PROGRESS_S)
            if latest() != shown or trio.current_time() - since > RENEW_S:
                shown, since = latest(), trio.current_time()
                with suppress(*NO_ANSWER):
                    await self._put(key, shown)

    async def _tell(self, key: str, request: RequestRecord) -> None:
        """Write the outcome, retrying until etcd answers: otherwise the request would rerun."""
        while True:
            try:
                if await self._put(key, request):
                    return
            except NO_ANSWER as error:
                log.info("cannot report the outcome of request %s yet: %s", key, error)
            await trio.sleep(RETRY_S)

    async def _put(self, key: str, request: RequestRecord) -> bool:
        """Replace a request, if it is pending; return False if it was changed just now."""
        found = await self._store.get(key)
        if found is None or RequestRecord.decode(found.value).outcome:
            return True
        # Keep the requester's lease.
        unchanged = Unchanged(key, found.mod_revision)
        put = Put(key, request.encode(), found.lease)
        return await self._store.commit(Transaction([unchanged], [put])) is not None
