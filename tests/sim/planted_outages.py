"""Bugs in each of the five rules after an outage; `test_outages.py` finds them."""

from sheepfs.core.unwritten import Unwritten
from storaged.membership.log_positions import LogPositions
from storaged.recovery import peering
from storaged.recovery.recovery import Recovery
from storaged.store.directory import Directory
from storaged.store.store import Store

IN_OUTAGES = {}


def bug(plant):
    IN_OUTAGES[plant.__name__] = plant
    return plant


async def nothing(*_):
    pass


@bug
def record_no_polled_position(put):
    """Rule 1: a directory that was restored after a crash passes for current."""
    put(LogPositions, "record_polled", nothing)


@bug
def record_no_own_position(put):
    """Rules 1 and 5: neither a clean stop nor a rejoin is recorded at once."""
    put(LogPositions, "record_own", nothing)


@bug
def serve_although_behind(put):
    """Rule 2: a node that has lost its log is a source."""
    put(Directory, "is_behind", False)


@bug
def rejoin_by_versions(put):
    """Rule 2: a node that is behind compares no checksums."""
    put(Recovery, "_unproven", lambda *_: [])


@bug
def keep_the_first_copies(put):
    """Rule 3: the first member back wins, and not the newest copies."""
    put(peering.Peering, "_copy_newest", nothing)


@bug
def skip_the_peer_wait(put):
    """Rule 3: half of the last members resume at once."""
    put(peering.Peering, "_end_of_wait", lambda *_: 0.0)


@bug
def read_before_it_is_final(put):
    """Rule 3: a late member's copies may still win after a read."""
    put(Unwritten, "is_final", True)


@bug
def resume_with_one_of_three(put):
    """Rule 4: any member resumes once the peer wait is over."""
    put(peering, "may_resume", lambda last, back, _, has_waited, **__: has_waited or last <= back)
    put(peering, "awaited", lambda *_: set())


@bug
def overwrite_newer_copies(put):
    """Rule 5: a late member keeps nothing in quarantine."""
    put(Store, "keep_newer", lambda *_: None)
