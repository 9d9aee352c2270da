"""The time by which the ages of a target's objects are measured.

Always holds: a target dates its objects, so its own clock must confirm that they are old.
Source: docs/internals/backup-targets.md.
"""

from __future__ import annotations

import secrets
import socket
import time
from contextlib import suppress

from sheepfs.admin.backup.targets.repository import BACKUPS, Listing, Repository
from sheepfs.admin.backup.targets.retention import CLOCK_SKEW_S
from sheepfs.admin.backup.targets.store import DeniedError, Listed
from sheepfs.admin.base import clocks
from sheepfs.admin.base.client import Client
from sheepfs.core.errors import NoSpaceError, SheepError
from sheepfs.runtime.units import format_duration

PROBES = f"{BACKUPS}clock."


class ClockError(SheepError):
    """Two clocks disagree, so no age can be trusted."""


async def confirmed_time(repository: Repository, listing: Listing | None) -> float:
    """Return the present time, as far as the target confirms it.

    A target that takes no probe confirms only the date of its newest object.

    Args:
        listing: a recent object in it spares the probe.

    Raises:
        ClockError: the target's clock differs from this host's.
    """
    before = time.time()
    newest = max((each.modified for each in listing.objects), default=before) if listing else 0
    if abs(before - newest) <= CLOCK_SKEW_S:
        return before
    if (probed := await _probe(repository)) is None:
        return min(before, newest)
    if not before - CLOCK_SKEW_S <= probed <= time.time() + CLOCK_SKEW_S:
        side = "ahead of" if before > probed else "behind"
        difference = format_duration(round(abs(before - probed)))
        raise ClockError(
            f"the clock of {socket.gethostname()} is {difference} {side} that of {repository.name}"
        )
    return before


async def disagreement(client: Client, repository: Repository, listing: Listing | None) -> str:
    """Return how the clocks of this host, the target and the cluster differ; empty if they agree.

    The cluster counts too, because a local directory has the same clock as this host.
    """
    try:
        await confirmed_time(repository, listing)
    except ClockError as error:
        return str(error)
    return await clocks.disagreement(client)


async def _probe(repository: Repository) -> float | None:
    """Return the date that the target gives to a new object."""
    name = PROBES + secrets.token_hex(8)
    try:
        await repository.put(name, b"\n")
    except (DeniedError, NoSpaceError):
        return None
    dates = {each.name: each.modified for each in await repository.objects(BACKUPS)}
    with suppress(DeniedError):
        await repository.delete([name])
    return dates.get(name)


def stale_probes(listing: Listing) -> list[Listed]:
    """Return the probes that their writers could not delete."""
    return [each for each in listing.others if each.name.startswith(PROBES)]
