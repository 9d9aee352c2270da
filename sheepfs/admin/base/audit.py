"""Recording who deleted, resized or rolled back what, for `sheepctl events`.

Always holds: an event follows its change, and never makes it fail. In the change's own transaction,
all deletions of a cluster would compete for one counter.
"""

from __future__ import annotations

import os
import pwd
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from functools import cache
from pathlib import Path

import trio

from sheepfs.admin.base.client import with_catalog
from sheepfs.admin.base.session import owner_name
from sheepfs.core.errors import SheepError
from sheepfs.core.records import EventRecord
from sheepfs.metadata import audit_events
from sheepfs.metadata.audit_events import Change
from sheepfs.metadata.catalog import Catalog
from sheepfs.metadata.event_log import CAPACITY, WAITING, EventRecords
from sheepfs.runtime.feedback import note

PATIENCE_S = 5.0

_USER: ContextVar[str | None] = ContextVar("user", default="")
"""Empty: whoever runs this process."""


@contextmanager
def acting_for(user: str | None) -> Iterator[None]:
    """Record the changes of the block as those of a service's user; None: not at all."""
    outer = _USER.set(user)
    try:
        yield
    finally:
        _USER.reset(outer)


@contextmanager
def unrecorded() -> Iterator[None]:
    """Leave out housekeeping, which would soon displace all that people have done."""
    with acting_for(None):
        yield


@with_catalog
async def record(catalog: Catalog, *changes: Change) -> None:
    """Add changes that were made to the event log; a failure is only a note."""
    user = _USER.get()
    if user is None:
        return
    user, source, now = user or _own_user(), owner_name(_program()), catalog.records.clock()
    events = [
        EventRecord(0, now, source, each.event, "info", f"{user} {each.text}", each.details(user))
        for each in changes[-CAPACITY:]
    ]
    try:
        await _store(catalog, events)
    except (SheepError, trio.TooSlowError) as error:
        note(f"this may be missing from sheepctl events: {str(error) or 'etcd is slow'}")


@with_catalog
async def record_resize(catalog: Catalog, name: str, vdi: int, old: int, new: int) -> None:
    """Record a change of size, if it is one."""
    if new != old:
        await record(catalog, audit_events.resized(name, vdi, old, new))


async def _store(catalog: Catalog, events: Sequence[EventRecord]) -> None:
    with trio.fail_after(PATIENCE_S):
        for first in range(0, len(events), WAITING):
            await EventRecords(catalog.records).add_audit(events[first : first + WAITING])


@cache
def _own_user() -> str:
    try:
        name = pwd.getpwuid(os.getuid()).pw_name
    except KeyError:
        name = f"uid {os.getuid()}"
    caller = os.environ.get("SUDO_USER") or name
    return name if caller == name else f"{caller} as {name}"


def _program() -> str:
    path = Path(sys.argv[0] if sys.argv else "")
    name = path.parent.name if path.name == "__main__.py" else path.name
    return name if name and not name.startswith("-") else "python"
