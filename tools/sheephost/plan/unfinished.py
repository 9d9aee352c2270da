"""Recording a procedure that takes long or stops a service, so that it cannot be forgotten.

Always holds:
- The record is in etcd from before the first step until after the last. It never expires.
- A leased key shows that the command still runs. Without that key, health reports the record.
- A record ends when its command succeeds, when another command makes the work needless (`forget`),
  or when an operator dismisses it.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Collection, Iterator, Sequence
from contextlib import asynccontextmanager, contextmanager, nullcontext, suppress
from dataclasses import replace

import trio

from sheepfs.admin.base.session import Session
from sheepfs.core.errors import SheepError, TerminalError
from sheepfs.core.quoting import cause, message, quoted
from sheepfs.metadata.store import NO_ANSWER, LeaseGoneError
from sheepfs.metadata.transactions import Draft, patiently
from sheepfs.metadata.work_records import WorkRecord, read_work, running_key
from sheepfs.runtime.tasks import first_error, plain_errors
from sheephost.machine.machine import Machine

LEASE_S = 10
"""How long a killed command still counts as running."""
RENEW_S = 3.0
LAST_WORD_S = 10.0
"""How long a command tries to write a record that it can do without."""
INTERRUPTED = "it was interrupted"
MOST_CHARACTERS = 500
"""Of a failure. It becomes part of a finding."""


class Work:
    """One procedure's access to its record. Each method may raise NO_ANSWER, and can be repeated.

    Args:
        mine: the record that `take` writes.
        key: where. Procedures that share a key exclude each other, as `Turn` does. By default, the
            command and its subject have a key of their own, and any host may resume the work.

    Attributes:
        is_resumed: `take` has found this work begun by an earlier command.
    """

    def __init__(self, session: Session, mine: WorkRecord, key: str = "") -> None:
        self._store = session.store
        self._records = session.catalog.records
        self._mine = mine
        self._is_shared = bool(key)
        self._key = key or f"{session.keys.work}{mine.command}/{mine.subject or mine.host}"
        self._running_key = running_key(session.keys, self._key)
        self._lease = 0
        self.is_resumed = False

    def is_mine(self, record: WorkRecord) -> bool:
        """Return whether a record at this key is of this procedure."""
        is_same_machine = (record.host, record.machine) == (self._mine.host, self._mine.machine)
        return is_same_machine or not self._is_shared

    async def holder(self) -> WorkRecord | None:
        """Return the record that is at this key now."""
        return await self._records.get(self._key, WorkRecord)

    async def take(self, units: Sequence[str] = ()) -> bool:
        """Begin or resume the work, in order to restart these units. False: another has the key."""
        lease = await self._store.grant(LEASE_S)

        async def decide(draft: Draft) -> bool:
            found = await draft.get(self._key, WorkRecord)
            if found and not self.is_mine(found):
                return False
            if not self._lease:
                self.is_resumed = found is not None
            begun = " ".join(sorted({*(found or self._mine).units.split(), *units}))
            unknown = (found or self._mine).unknown
            draft.put(self._key, replace(self._mine, units=begun, unknown=unknown))
            draft.put(self._running_key, lease=lease)
            return True

        try:
            is_taken = await self._records.commit(decide)
        except LeaseGoneError:  # etcd was slow, and nothing was changed.
            return await self.take(units)
        if is_taken:
            self._lease = lease
        return is_taken

    async def end(self, failure: str = "") -> None:
        """Remove this procedure's record, if it has one. With a failure, the record stays."""
        self._lease = 0

        async def decide(draft: Draft) -> None:
            found = await draft.get(self._key, WorkRecord)
            if found is None or not self.is_mine(found):
                return
            draft.delete(self._running_key)
            if failure:
                draft.put(self._key, replace(found, failure=failure[:MOST_CHARACTERS]))
            else:
                draft.delete(self._key)

        await self._records.commit(decide)

    @asynccontextmanager
    async def running(self, *, is_optional: bool = False) -> AsyncIterator[None]:
        """Show that the command runs once the block has called `take`, and `end` the work after it.

        The block must do blocking work in a thread, or the command counts as abandoned meanwhile.
        A block that fails with nothing left to finish may call `end` itself before it raises.
        With `is_optional`, a record that cannot be ended is no error.
        """
        try:
            with plain_errors():
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(self._keep_lease)
                    yield
                    nursery.cancel_scope.cancel()
        except BaseException as error:
            # If this fails too, the lease's end shows that the work is abandoned.
            with trio.move_on_after(LAST_WORD_S, shield=True), suppress(SheepError):
                if self._lease:  # Otherwise the record, if there is one, is another command's.
                    await self.end(_describe(error))
            raise
        with if_possible() if is_optional else nullcontext():
            await patiently(self.end)

    async def _keep_lease(self) -> None:
        while True:
            await trio.sleep(RENEW_S)
            # A call that is sent during an election in etcd may outlast the lease.
            with trio.move_on_after(RENEW_S), suppress(*NO_ANSWER, LeaseGoneError):
                if self._lease and not await self._store.keep_alive(self._lease):
                    await self._replace_lease()

    async def _replace_lease(self) -> None:
        """Leave the record alone: the block may be changing or ending it at this moment."""
        lost, lease = self._lease, await self._store.grant(LEASE_S)

        async def decide(draft: Draft) -> None:
            found = await draft.get(self._key, WorkRecord)
            if found and self.is_mine(found):
                draft.put(self._running_key, lease=lease)

        await self._records.commit(decide)
        if self._lease == lost:
            self._lease = lease


@contextmanager
def if_possible() -> Iterator[None]:
    """Give the block up if etcd refuses it or takes long."""
    with trio.move_on_after(LAST_WORD_S), suppress(SheepError):
        yield


def _describe(error: BaseException) -> str:
    error = first_error(error)
    if isinstance(error, SheepError | OSError):
        return " ".join(message(error).split())
    return cause(error) if isinstance(error, Exception) else INTERRUPTED


def record_on(
    host: str, command: str, arguments: Sequence[object] = (), subject: str = ""
) -> WorkRecord:
    """Return the record of a command on a host.

    Args:
        command: such as `drive replace`.
        arguments: those with which the command finishes this work.
        subject: names in the whole cluster what it works on, such as `node 3`; empty for the host.
    """
    words = " ".join(map(quoted, arguments))
    return WorkRecord(host, command=command, arguments=words, subject=subject)


@asynccontextmanager
async def recorded(
    machine: Machine,
    session: Session,
    command: str,
    arguments: Sequence[object] = (),
    subject: str = "",
) -> AsyncIterator[Work]:
    """Keep a record while the block runs, and afterwards if it fails. Raises SheepError.

    See `record_on` for the arguments, and `Work.running` for what the block must observe.
    """
    work = Work(session, record_on(machine.name(), command, arguments, subject))
    async with work.running():
        if not await work.take():
            raise TerminalError(f"cannot record that `sheepctl {command}` has begun")
        yield work


@asynccontextmanager
async def recorded_on_failure(session: Session, record: WorkRecord) -> AsyncIterator[None]:
    """Write a record if the block fails. It is for a last part that must run without the record."""
    try:
        yield
    except BaseException as error:
        with trio.move_on_after(LAST_WORD_S, shield=True), suppress(SheepError):
            await (work := Work(session, record)).take()
            await work.end(_describe(error))
        raise


async def forget(
    session: Session, *, host: str = "", subjects: Collection[str] = ()
) -> list[WorkRecord]:
    """End and return the records of a host or of some subjects, unless their command still runs."""
    forgotten: list[WorkRecord] = []

    async def decide(draft: Draft) -> None:
        forgotten.clear()
        for work in await read_work(session.catalog.records):
            is_meant = work.record.host == host or work.record.subject in subjects
            if is_meant and not work.is_running:
                draft.unchanged(work.key, work.revision)
                draft.delete(work.key)
                forgotten.append(work.record)

    await session.catalog.records.commit(decide)
    return forgotten
