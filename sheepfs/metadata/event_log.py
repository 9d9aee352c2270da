"""The cluster's event log (`sheepctl events`).

Always holds:
- Events come from the programs' logs: any line whose `event` field is in `KEPT`.
- etcd keeps the last `CAPACITY` events: each new one takes the place of the oldest.
- Users' changes (`AUDITED`) have a ring and a buffer of their own, so they displace no failure.
- Logging never waits for etcd. While it is unreachable, the last `WAITING` events are buffered.
"""

from __future__ import annotations

import logging
from collections import Counter, deque
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import replace

import trio

from sheepfs.core.errors import SheepError
from sheepfs.core.records import EventRecord
from sheepfs.metadata.audit_events import AUDITED
from sheepfs.metadata.transactions import FIRST_NUMBER, Draft, Records
from sheepfs.runtime.tasks import plain_errors

log = logging.getLogger(__name__)

KEPT = AUDITED | frozenset(
    (
        *("started", "stopping", "address-changed", "mounted", "unmounting"),
        *("node", "full", "share", "accepted-loss"),
        *("disk-failed", "disk-full", "disk-has-room", "disk-hangs", "disk-gets-on", "sick"),
        *("disk-read-errors", "stands-still", "pausing"),
        *("recovery-begun", "recovery-ended"),
        *("fenced", "lost-writes", "stalled", "goes-on"),
    )
)
CAPACITY = 1000
WAITING = 100
"""Below etcd's limit on changes in one transaction."""
ALIKE = 10
"""Maximum number of events of one kind that are kept from a batch."""
GATHER_S = 1.0
RETRY_S = 5.0
LAST_WORDS_S = 1.0


class EventRecords:
    """The events of one cluster."""

    def __init__(self, records: Records) -> None:
        self._records = records

    async def add(self, events: Sequence[EventRecord]) -> None:
        """Number and append up to `WAITING` events, in order.

        Raises:
            SheepError: they were not stored, or the outcome is unknown (`Store.commit`).
        """
        keys = self._records.keys

        async def decide(draft: Draft) -> None:
            first = await draft.next_number(keys.counter("event"), len(events))
            # The numbers that went to the other ring must skip no slot of this one.
            skipped = await draft.last_number(keys.counter("audit")) + 1 - FIRST_NUMBER
            # Older programs do skip, and would overwrite new events in the same slots.
            start = CAPACITY if skipped else 0
            for number, event in enumerate(events, first):
                slot = start + (number - skipped) % CAPACITY
                draft.put(keys.event(slot), replace(event, number=number))

        await self._records.commit(decide)

    async def add_audit(self, events: Sequence[EventRecord]) -> None:
        """Do as `add` for users' changes. Both rings share one sequence of numbers."""
        keys = self._records.keys

        async def decide(draft: Draft) -> None:
            first = await draft.next_number(keys.counter("event"), len(events))
            slot = await draft.next_number(keys.counter("audit"), len(events))
            for n, event in enumerate(events):
                draft.put(keys.audit_event((slot + n) % CAPACITY), replace(event, number=first + n))

        await self._records.commit(decide)

    async def list(self) -> list[EventRecord]:
        """Return all that are kept, oldest first."""
        found = await self._records.read_all(
            self._records.keys.events, lambda kv: EventRecord.decode(kv.value)
        )
        events = sorted(found, key=lambda event: event.number)
        outdated = set([each.number for each in events if each.event not in AUDITED][:-CAPACITY])
        return [each for each in events if each.number not in outdated]


class EventLog(logging.Handler):
    """Takes the events out of this program's log, and keeps them in etcd."""

    def __init__(self, records: Records, source: str) -> None:
        super().__init__(logging.INFO)
        self._events = EventRecords(records)
        self._source = source
        self._waiting: deque[EventRecord] = deque(maxlen=WAITING)
        self._audited: deque[EventRecord] = deque(maxlen=CAPACITY)
        self._arrived = trio.Event()
        self._token = trio.lowlevel.current_trio_token()

    def emit(self, record: logging.LogRecord) -> None:
        """See logging.Handler; any thread may log."""
        values = dict(getattr(record, "fields", {}))
        event = values.pop("event", None)
        if event not in KEPT:
            return
        details = {name: str(value) for name, value in values.items()}
        level = record.levelname.lower()
        (self._audited if event in AUDITED else self._waiting).append(
            EventRecord(0, record.created, self._source, event, level, record.getMessage(), details)
        )
        with suppress(trio.RunFinishedError):
            self._token.run_sync_soon(lambda: self._arrived.set())

    async def run(self) -> None:
        """Store logged events until cancelled."""
        while True:
            await self._arrived.wait()
            await trio.sleep(GATHER_S)
            self._arrived = trio.Event()
            try:
                await self.store()
            except SheepError as error:
                log.debug("cannot store events yet: %s", error)
                await trio.sleep(RETRY_S)
                self._arrived.set()

    async def store(self) -> None:
        """Store pending events. On SheepError they stay pending, and may be stored twice."""
        await _drain(self._waiting, lambda events: self._events.add(_without_floods(events)))
        await _drain(self._audited, self._events.add_audit)


async def _drain(
    waiting: deque[EventRecord], add: Callable[[Sequence[EventRecord]], Awaitable[None]]
) -> None:
    for _ in range(0, len(waiting), WAITING):
        events = [waiting.popleft() for _ in range(min(len(waiting), WAITING))]
        try:
            await add(events)
        except SheepError:
            room = (waiting.maxlen or 0) - len(waiting)
            waiting.extendleft(reversed(events[-room:] if room else []))
            raise


def _without_floods(events: Sequence[EventRecord]) -> list[EventRecord]:
    """Keep the first `ALIKE` events of each kind; the last one says how many were dropped."""
    counts = Counter(event.event for event in events)
    seen: Counter[str] = Counter()
    kept = []
    for event in events:
        seen[event.event] += 1
        more = counts[event.event] - ALIKE
        if more > 0 and seen[event.event] == ALIKE:
            kept.append(replace(event, text=f"{event.text} (and {more} more like this)"))
        elif seen[event.event] <= ALIKE:
            kept.append(event)
    return kept


@asynccontextmanager
async def events_kept(records: Records, source: str) -> AsyncIterator[None]:
    """Store the events logged during the block, with a final flush if etcd answers.

    Args:
        source: their origin, `node 3` or the name of a mount.
    """
    handler = EventLog(records, source)
    root = logging.getLogger()
    root.addHandler(handler)
    try:
        with plain_errors():
            async with trio.open_nursery() as nursery:
                nursery.start_soon(handler.run)
                yield
                nursery.cancel_scope.cancel()
    finally:
        root.removeHandler(handler)
        with trio.CancelScope(shield=True), trio.move_on_after(LAST_WORDS_S), suppress(SheepError):
            await handler.store()
