"""The cluster's event log."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager
from dataclasses import dataclass
from typing import Any

from sheepfs.admin.base.client import Client, with_session
from sheepfs.admin.base.session import Session
from sheepfs.core.errors import SheepError
from sheepfs.core.records import EventRecord
from sheepfs.metadata.event_log import EventRecords, events_kept
from sheepfs.runtime.feedback import note


@dataclass(frozen=True, slots=True)
class Event:
    """Something that happened.

    Attributes:
        text: what it says, with the VDI or version that it is about.
        vdi_name: empty if it is about no VDI, or about one that is gone.
    """

    record: EventRecord
    text: str
    vdi_name: str = ""

    def content(self) -> dict[str, Any]:
        """Return it as JSON."""
        return {**self.record.content(), **({"name": self.vdi_name} if self.vdi_name else {})}


@with_session
async def list_events(session: Session, since: float = 0.0) -> list[Event]:
    """Return the events from a time on, in seconds since 1970; the oldest first."""
    kept = await EventRecords(session.catalog.records).list()
    return await _described(session, [event for event in kept if event.at >= since])


@with_session
async def follow_events(
    session: Session, since: float, on_events: Callable[[Sequence[Event]], None]
) -> None:
    """Report the events from a time on, each once, until cancelled. Outlasts an etcd outage."""
    records = EventRecords(session.catalog.records)
    last = 0
    async with session.store.watch(session.keys.events) as hints:
        async for _ in hints:
            try:
                kept = await records.list()
                new = [event for event in kept if event.number > last and event.at >= since]
                found = await _described(session, new)
            except SheepError as error:
                note(f"{error}; trying again")
                continue
            last = max([last, *(event.number for event in kept)])
            on_events(found)


async def _described(session: Session, found: Sequence[EventRecord]) -> list[Event]:
    names = await event_names(session, found)
    return [Event(event, event_text(event, names), _name(event, names)) for event in found]


@with_session
async def event_names(session: Session, found: Sequence[EventRecord]) -> Mapping[int, str]:
    """Return the names of VDIs, if any event refers to one."""
    if any("vdi" in event.details for event in found):
        return await session.catalog.names.all()
    return {}


def event_text(event: EventRecord, names: Mapping[int, str]) -> str:
    """Return what an event says, and the VDI or version that it is about."""
    more = _name(event, names)
    if "version" in event.details:
        more = f"version {event.details['version']}"
    return event.text + (f" ({more})" if more else "")


def _name(event: EventRecord, names: Mapping[int, str]) -> str:
    vdi = event.details.get("vdi", "")
    return names.get(int(vdi), "") if vdi.isdecimal() else ""


def recording(session: Client | Session, source: str) -> AbstractAsyncContextManager[object]:
    """Add the events that this program logs in the block to the cluster's."""
    return events_kept(session.catalog.records, source)
