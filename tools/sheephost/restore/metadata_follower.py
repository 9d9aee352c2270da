"""Keeping this host's copies of the metadata within seconds of etcd, by appending increments.

Always holds:
- An increment continues only an export with the same `fencing`. So a recovery starts a new
  generation, and the one before it stays as it was.
- Nothing is copied from an etcd that lacks what a copy or a node has seen.
- A restart or a gap in etcd's history adds an increment and no generation, so it displaces none.
- A place gets a new export as soon as the current cluster key does not restore from its last one.
- Each place has its own task and at most one thread, so a hung drive stops no other.
"""

from __future__ import annotations

import logging
import math
import threading
import time
from collections.abc import Callable
from contextlib import AbstractAsyncContextManager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import TypeVar

import trio

from sheepfs.admin.backup.targets.store import in_thread
from sheepfs.admin.base.client import Client
from sheepfs.admin.repair import export_directory, export_tip, metadata_backups
from sheepfs.admin.repair.export_tip import Tip
from sheepfs.admin.repair.metadata_backups import NotCopiedError, NotStoredError
from sheepfs.core.errors import (
    ProtocolError,
    SheepError,
    TerminalError,
    UnreachableError,
    UsageError,
)
from sheepfs.core.export_increments import Increment, difference
from sheepfs.core.export_record import EXPORTS, FOLLOWER, ExportsRecord
from sheepfs.core.metadata_export import Export
from sheepfs.core.quoting import cause
from sheepfs.core.records import FencingRecord
from sheepfs.core.seen import EtcdMemory
from sheepfs.metadata.history import WentBackError
from sheepfs.metadata.recent_changes import RecentChanges
from sheepfs.metadata.restored import refuse_lost_write
from sheepfs.metadata.secret_records import NoKeyError
from sheepfs.monitoring.logs import Complaint
from sheepfs.runtime import durable
from sheepfs.runtime.tasks import gather, plain_errors
from sheephost.machine.machine import Machine
from sheephost.restore import metadata_copies, restore_proof
from sheephost.restore.host_sources import report_newer_copies
from sheephost.restore.restore_proof import Needs

log = logging.getLogger(__name__)
_T = TypeVar("_T")

ROUND_S = 5.0
PATIENCE_S = 30.0
"""For a drive's answer, and for etcd's before a new connection is made."""
LATE_S = 60.0
"""Health learns of drives that have failed for so long."""
BEGIN_EVERY_S = 30.0
"""Each new follower lists all keys, so gaps in etcd's history start one only this often."""
LIST_EVERY_S = 300.0
"""A place that keeps failing causes a listing of all keys only this often."""


@dataclass
class _Place:
    """A drive, or the directory of exports on this host's system."""

    path: Path
    cluster: str
    is_drive: bool
    tip: Tip | None = None
    failure: str = ""
    failing_since: float = math.inf
    next_listing: float = -math.inf
    is_updating: bool = False
    tried: tuple[str, Needs] | None = None
    """The name of the export on which the cluster key was last tried, and what it had to offer."""
    next_try: float = math.inf
    """When to repeat that, if it has failed."""
    _in_use: threading.Lock = field(default_factory=threading.Lock)

    async def call(self, work: Callable[..., _T], *arguments: object) -> _T:
        """Run `work(directory, *arguments)` in a thread. Raises OSError, SheepError."""
        with trio.move_on_after(PATIENCE_S):
            return await in_thread(self._call, work, *arguments)
        raise TerminalError("the drive does not answer")

    def _call(self, work: Callable[..., _T], *arguments: object) -> _T:
        if not self._in_use.acquire(blocking=False):
            raise TerminalError("the drive does not answer")
        try:
            if self.is_drive:
                with metadata_copies.on_drive(self.path, self.cluster) as directory:
                    return work(directory, *arguments)
            if not self.path.exists():
                durable.make_directories(self.path, 0o700)
            return work(self.path, *arguments)
        finally:
            self._in_use.release()

    def note_failure(self, error: OSError | SheepError) -> None:
        """Remember why the place is not up to date, and log each new reason."""
        why = getattr(error, "strerror", None) or str(error)
        # The hourly export is in the way for a moment, which is no news.
        if why != self.failure and not isinstance(error, BlockingIOError):
            log.warning("changes of the metadata do not reach %s: %s", self.path, why)
        self.failure = why
        self.failing_since = min(self.failing_since, trio.current_time())

    def note_success(self) -> None:
        """Forget all failures."""
        self.failure, self.failing_since, self.next_listing = "", math.inf, -math.inf


async def follow(
    machine: Machine, connect: Callable[[], AbstractAsyncContextManager[Client]], etcd: str
) -> None:
    """Copy changes until cancelled, through all of etcd's outages and recoveries."""
    places: dict[tuple[Path, str], _Place] = {}
    complaint = Complaint()
    while True:
        # Also at first: the command that has started this service is still setting the host up.
        await trio.sleep(ROUND_S)
        try:
            # Each time a new client, because the last one would refuse a lower base of `fencing`.
            async with connect() as client:
                await Follower(machine, client, etcd, places).run()
            complaint.end()
        except SheepError as error:
            if complaint.due():
                log.warning("changes of the metadata are not copied: %s", error)


class Follower:
    """Copies the changes of one unbroken stretch of etcd's history.

    Args:
        etcd: its endpoints, which full exports name.
        places: kept from one follower to the next, since a thread may still hang on a drive.
    """

    def __init__(
        self, machine: Machine, client: Client, etcd: str, places: dict[tuple[Path, str], _Place]
    ) -> None:
        self._machine = machine
        self._client = client
        self._session = client.session
        self._etcd = etcd
        self._known_places = places
        self._places: list[_Place] = []
        self._changes = RecentChanges(client.session.store, client.session.keys)
        self._listing = trio.Lock()
        """Held while all keys are in memory."""
        self._last_difference: Increment | None = None
        self._needs: Needs | None = None
        self._needs_revision = -1
        self._next_needs_reading = -math.inf

    async def run(self) -> None:
        """Return when a new follower has to take over. Raises SheepError."""
        if not await self._is_wanted():
            return
        await self.begin()
        log.info("copying changes of the metadata from revision %d on", self._changes.revision)
        began = answered = trio.current_time()
        with metadata_copies.following(self._machine), plain_errors():
            async with trio.open_nursery() as nursery:
                while True:
                    try:
                        if not await self.copy(nursery):
                            break
                        answered = trio.current_time()
                    except UnreachableError as error:
                        is_long = trio.current_time() > answered + PATIENCE_S
                        if is_long or isinstance(error, WentBackError):
                            raise
                    await trio.sleep(ROUND_S)
        await trio.sleep_until(began + BEGIN_EVERY_S)

    async def begin(self) -> None:
        """Check etcd against the copies, and export it if it was recovered. Raises SheepError."""
        # The copies are read first, so that the delay can only make etcd look newer.
        self._find_places()
        await gather(self._look, self._places)
        await self._changes.begin()
        await self._session.refuse_restored()
        tips = {place.path: tip for place in self._places if (tip := self._own_tip(place))}
        for path, tip in tips.items():
            await self._refuse_older_etcd(path, tip)
        if not tips:
            with suppress(NotStoredError, NotCopiedError):  # Each place is tried again by itself.
                await metadata_copies.back_up_everywhere(
                    self._machine, self._client, self._etcd, to_targets=False
                )

    async def copy(self, nursery: trio.Nursery) -> bool:
        """Start to bring each place up to date. False: a new follower has to take over."""
        self._find_places()
        if not (await self._is_wanted() and await self._changes.advance()):
            return False
        await self._read_needs()
        for place in self._places:
            if not place.is_updating:
                place.is_updating = True
                nursery.start_soon(self._update, place)
        with suppress(SheepError):  # A full etcd takes no changes.
            await metadata_backups.note_state(self._session, FOLLOWER, self._failure())
        return True

    async def _is_wanted(self) -> bool:
        return bool((await self._session.setting(EXPORTS, ExportsRecord())).since)

    async def _read_needs(self) -> None:
        """Learn of a new cluster key or authority. Either comes with a change of the settings."""
        revision = self._changes.last_needed
        if revision == self._needs_revision or trio.current_time() < self._next_needs_reading:
            return
        try:
            self._needs = await restore_proof.current_needs(self._session)
            self._needs_revision = revision
        except (NoKeyError, UsageError, ProtocolError) as error:  # The increments need no key.
            log.warning("the copies of the metadata do not get the current secrets: %s", error)
            self._needs, self._next_needs_reading = None, trio.current_time() + LATE_S

    def _find_places(self) -> None:
        cluster = self._session.config.cluster
        own = self._machine.exports_dir / cluster
        self._places = [
            self._known_places.setdefault((path, cluster), _Place(path, cluster, path != own))
            for path in (own, *metadata_copies.drives_in_use(self._machine))
        ]

    async def _look(self, place: _Place) -> bool:
        """Read how far a place's copy reaches; return whether that was possible."""
        try:
            place.tip = await place.call(export_tip.find, place.tip)
        except (OSError, SheepError) as error:
            # Another drive may be mounted there next, and that one should not have to wait.
            place.tip, place.next_listing = None, -math.inf
            place.note_failure(error)
            return False
        return True

    def _own_tip(self, place: _Place) -> Tip | None:
        """Return a place's tip, unless a recovery lies between that copy and etcd."""
        return place.tip if place.tip and place.tip.fencing == self._changes.fencing else None

    async def _refuse_older_etcd(self, path: Path, tip: Tip) -> None:
        who = f"the copy in {path}"
        if tip.revision > self._changes.revision:
            raise TerminalError(f"etcd knows less than {who}: see `sheepctl cluster status`")
        base = FencingRecord.decode(tip.fencing).base if tip.fencing else 0
        memory = EtcdMemory(base, tip.last_write)
        await refuse_lost_write(self._session.store, self._session.keys, who, memory)

    def _failure(self) -> str | None:
        """Return why no drive takes changes, if that has lasted. One good drive is enough."""
        places = [place for place in self._places if place.is_drive] or self._places
        if all(trio.current_time() > place.failing_since + LATE_S for place in places):
            return f"{places[0].path}: {places[0].failure}"
        return None

    async def _update(self, place: _Place) -> None:
        try:
            if await self._look(place):
                await self._keep_restorable(place)
                if not await self._append(place):
                    await self._start_generation(place)
                place.note_success()
        except (UnreachableError, BlockingIOError) as error:
            place.note_failure(error)
        except (OSError, SheepError) as error:
            place.note_failure(error)
            if place.next_listing <= trio.current_time():
                place.next_listing = trio.current_time() + LIST_EVERY_S
        except Exception as error:  # It would end the service, and so stop all other places.
            log.debug("the update of %s has failed", place.path, exc_info=True)
            place.note_failure(TerminalError(cause(error)))
            place.next_listing = trio.current_time() + LIST_EVERY_S
        finally:
            place.is_updating = False

    async def _keep_restorable(self, place: _Place) -> None:
        """Give a place a new export if the cluster key does not restore from its newest one."""
        needs, tip = self._needs, self._own_tip(place)
        if needs is None or tip is None:
            return
        if place.tried == (tip.name, needs) and trio.current_time() < place.next_try:
            return
        try:
            if not await self._prove(place, needs):
                await self._start_generation(place, needs)
                place.tip = await place.call(export_tip.find, None)
                await self._prove(place, needs)
            next_try = math.inf
        except (UnreachableError, BlockingIOError):
            raise  # These pass, so the next round tries again.
        except (OSError, SheepError) as error:  # A drive that is nearly full may take increments.
            log.warning("%s does not get the current secrets: %s", place.path, error)
            next_try = trio.current_time() + LIST_EVERY_S
        place.tried, place.next_try = (tip.name, needs), next_try

    async def _prove(self, place: _Place, needs: Needs) -> bool:
        """Return whether the cluster key restores from a place, and tell health."""
        async with self._listing:
            works = await place.call(needs.are_met_in)
        if place.is_drive:
            node = await place.call(lambda _: restore_proof.node_at(place.path))
            if node is not None:
                await restore_proof.record(self._session, needs.key, {node: works})
        return works

    async def _append(self, place: _Place) -> bool:
        """Add what a place's newest generation lacks. False: it cannot be continued."""
        tip, changes = self._own_tip(place), self._changes
        if tip is None:
            return False
        if tip.revision >= changes.last_needed:
            return True
        increment: Increment | None
        if tip.revision >= changes.oldest:
            increment = self._increment(tip, changes.revision, changes.since(tip.revision))
        else:
            increment = await self._difference(place, tip)
        if increment and (longer := await place.call(export_tip.append, tip, increment)):
            place.tip = longer
            return True
        return False

    def _increment(self, tip: Tip, revision: int, keys: dict[str, bytes | None]) -> Increment:
        last_write = self._session.store.memory().last_write
        return Increment(tip.created, tip.revision, revision, time.time(), keys, last_write)

    async def _difference(self, place: _Place, tip: Tip) -> Increment | None:
        """Compare a generation with all of etcd; None if it is damaged, or has what etcd lost."""
        async with self._listing:
            # A host's places usually lack the same, so one comparison serves all of them.
            last = self._last_difference
            if last and (last.export, last.after) == (tip.created, tip.revision):
                return last
            new = await self._export_for(place)
            try:
                old = await place.call(lambda there: export_directory.read(there / tip.name))
            except ProtocolError:
                return None
            if old.revision != tip.revision or metadata_backups.went_back(old, new):
                return None
            self._last_difference = self._increment(tip, new.revision, difference(old, new))
            return self._last_difference

    async def _start_generation(self, place: _Place, needs: Needs | None = None) -> None:
        await place.call(export_directory.check_room, place.tip.export_bytes if place.tip else 0)
        async with self._listing:
            export = await self._export_for(place)
            if needs and not needs.are_met_by(export):
                raise TerminalError("the cluster key does not restore from a new export either")
            # The drive may have missed a recovery.
            await report_newer_copies(self._machine, self._session)
            await place.call(_add_generation, place.tip, export)

    async def _export_for(self, place: _Place) -> Export:
        if trio.current_time() < place.next_listing:
            raise TerminalError(place.failure)
        site = metadata_copies.site_settings(self._machine, self._etcd)
        export = await metadata_backups.full_export(self._session, site)
        if export.keys.get("fencing", b"") != self._changes.fencing:
            raise UnreachableError("etcd has just been recovered")
        return export


def _add_generation(directory: Path, tip: Tip | None, export: Export) -> None:
    with export_directory.locked(directory):
        export_tip.check_unchanged(directory, tip)
        metadata_backups.add_generation(directory, export)
