"""Pins: small objects that tell a prune at any site which points are being read.

Always holds:
- A pin is advice. A restore works without one, and a forged one only delays retention.
- A reader that is interrupted leaves its pins, so that it can resume. They expire by their age.
Source: docs/internals/backup-targets.md.
"""

from __future__ import annotations

import re
import secrets
import time
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager, suppress

import trio

from sheepfs.admin.backup.targets.points import Point
from sheepfs.admin.backup.targets.repository import BACKUPS, ID, Listing, Repository
from sheepfs.admin.backup.targets.store import DamagedError, Listed
from sheepfs.core.errors import SheepError
from sheepfs.runtime.feedback import note
from sheepfs.runtime.tasks import plain_errors

PINS = f"{BACKUPS}reading."
"""Not a folder: one that a reader has made may be closed to the user who backs up and prunes."""
RENEW_S = 3600.0
_RELEASE_S = 10.0
_NAME = re.compile(rf"{re.escape(PINS)}({ID})\.[0-9a-f]{{16}}\.[0-9a-f]{{8}}")


@asynccontextmanager
async def pinned(
    repository: Repository, backups: Sequence[str], reader: str = "", after_s: float = 0.0
) -> AsyncIterator[None]:
    """Keep retention from forgetting points during the block.

    Args:
        reader: the same for all attempts at one job; the last removes the pins of all.
        after_s: a block that ends sooner writes nothing to the target.
    """
    ours = repository.key.fingerprint(reader or secrets.token_hex())
    has_pins = False

    async def put() -> None:
        nonlocal has_pins
        try:
            for backup in backups:
                repository.pins.add(name := f"{PINS}{backup}.{ours}.{secrets.token_hex(4)}")
                await repository.put(name, b"\n")
                has_pins = True
        except SheepError as error:
            note(f"a prune will not know that point {backups[0]} is being read: {error}")

    async def renew() -> None:
        await trio.sleep(after_s or RENEW_S)
        while True:
            await put()
            await trio.sleep(RENEW_S)

    async def release() -> None:
        with trio.move_on_after(_RELEASE_S), suppress(SheepError):
            # Only a named reader can have pins from earlier attempts.
            listed = (await repository.recent_listing()).others if has_pins and reader else []
            known = repository.pins.union(each.name for each in listed)
            names = {name for name in known if name.startswith(PINS) and f".{ours}." in name}
            repository.pins -= names
            await repository.delete(sorted(names))

    if not after_s:
        await put()
    try:
        with plain_errors():
            async with trio.open_nursery() as nursery:
                nursery.start_soon(renew)
                yield
                nursery.cancel_scope.cancel()
    except DamagedError:
        await release()
        raise
    await release()


async def _all(repository: Repository) -> list[Listed]:
    return [each for each in await repository.objects(BACKUPS) if each.name.startswith(PINS)]


async def unpinned(repository: Repository, points: Sequence[Point], life_s: float) -> list[Point]:
    """Return the points without a pin that is younger than `life_s`; the others get a note."""
    found = await _all(repository) if points else []
    young = (_NAME.match(each.name) for each in found if each.modified > time.time() - life_s)
    read = {name[1] for name in young if name}
    for point in points:
        if point.id in read:
            note(f"point {point.id} ({point}) is kept for a restore")
    return [point for point in points if point.id not in read]


def expired(listing: Listing, life_s: float) -> list[Listed]:
    """Return the pins that are older than `life_s`."""
    before = time.time() - life_s
    return [each for each in listing.objects if _NAME.match(each.name) and each.modified <= before]
