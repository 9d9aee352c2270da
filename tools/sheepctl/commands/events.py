"""The command `sheepctl events`: what happened to the cluster."""

from __future__ import annotations

import sys
import time
from argparse import Namespace
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from sheepctl.output import print_json
from sheepfs.api.session import Session, open_session
from sheepfs.api.text import printable
from sheepfs.api.units import format_duration, parse_duration
from sheepfs.core.errors import SheepError
from sheepfs.core.records import EventRecord
from sheepfs.metadata.event_log import EventRecords

WORTH_A_MARK = ("warning", "error", "critical")


async def events(arguments: Namespace) -> int:
    span_s = parse_duration(arguments.since, "--since")
    since = time.time() - span_s
    async with open_session(arguments) as session:
        if arguments.follow:
            await _follow(session, since, arguments.json)
        kept = await EventRecords(session.catalog.records).list()
        found = [event for event in kept if event.at >= since]
        names = await event_names(session, found)
    if arguments.json:
        print_json([_encode(event, names) for event in found])
    elif found:
        _print(found, names)
    else:
        latest = f": the last event was {_moment(kept[-1])}" if kept else ""
        print(f"nothing happened in the last {format_duration(span_s)}{latest}")
    return 0


async def _follow(session: Session, since: float, as_json: bool) -> None:
    """Show events as they come, until interrupted."""
    records = EventRecords(session.catalog.records)
    last = 0
    async with session.store.watch(session.keys.events) as hints:
        async for _ in hints:
            try:
                kept = await records.list()
                found = [event for event in kept if event.number > last and event.at >= since]
                names = await event_names(session, found)
            except SheepError as error:
                print(f"sheepctl: {error}; trying again", file=sys.stderr, flush=True)
                continue
            last = max([last, *(event.number for event in kept)])
            if as_json:
                for event in found:
                    print_json(_encode(event, names), in_one_line=True)
            else:
                _print(found, names)
            sys.stdout.flush()


async def event_names(session: Session, found: Sequence[EventRecord]) -> Mapping[int, str]:
    """Return the names of VDIs, if any event refers to one."""
    if any("vdi" in event.details for event in found):
        return await session.catalog.names.all()
    return {}


def _name(event: EventRecord, names: Mapping[int, str]) -> str:
    vdi = event.details.get("vdi", "")
    return names.get(int(vdi), "") if vdi.isdecimal() else ""


def _encode(event: EventRecord, names: Mapping[int, str]) -> dict[str, Any]:
    name = _name(event, names)
    return {**event.content(), **({"name": name} if name else {})}


def _print(found: Iterable[EventRecord], names: Mapping[int, str]) -> None:
    """Print a line for each event, as in a log."""
    for event in found:
        mark = "!" if event.level in WORTH_A_MARK else " "
        text = event_text(event, names)
        print(f"{_moment(event)} {mark} {printable(event.source)}: {printable(text)}")


def event_text(event: EventRecord, names: Mapping[int, str]) -> str:
    """Return what an event says, and the VDI or version that it is about."""
    more = _name(event, names)
    if "version" in event.details:
        more = f"version {event.details['version']}"
    return event.text + (f" ({more})" if more else "")


def _moment(event: EventRecord) -> str:
    return time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(event.at))
