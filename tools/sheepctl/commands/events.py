"""The command `sheepctl events`: what happened to the cluster."""

from __future__ import annotations

import sys
import time
from argparse import Namespace
from collections.abc import Sequence

from sheepctl.output import print_json
from sheepfs.admin.base.client import open_client
from sheepfs.admin.base.events import Event, follow_events, list_events
from sheepfs.admin.base.text import moment, printable
from sheepfs.core.records import EventRecord
from sheepfs.runtime.units import format_duration, parse_since

WORTH_A_MARK = ("warning", "error", "critical")


async def events(arguments: Namespace) -> int:
    def show_new(new: Sequence[Event]) -> None:
        for event in new:
            if arguments.json:
                print_json(event.content(), in_one_line=True)
            else:
                print(_line(event))
        sys.stdout.flush()

    now = time.time()
    since = parse_since(arguments.since, "--since", now)
    async with open_client(arguments) as client:
        if arguments.follow:
            await follow_events(client, since, show_new)
        kept = await list_events(client)
    found = [event for event in kept if event.record.at >= since]
    if arguments.json:
        print_json([event.content() for event in found])
    elif found:
        print("\n".join(map(_line, found)))
    else:
        latest = f": the last event was {_moment(kept[-1].record)}" if kept else ""
        print(f"nothing happened in the last {format_duration(now - since)}{latest}")
    return 0


def _line(event: Event) -> str:
    """Format an event as in a log."""
    record = event.record
    mark = "!" if record.level in WORTH_A_MARK else " "
    return f"{_moment(record)} {mark} {printable(record.source)}: {printable(event.text)}"


def _moment(event: EventRecord) -> str:
    return moment(event.at, "%Y-%m-%d %H:%M:%S")
