"""What an attempt at a run has achieved, collected while it runs."""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Callable, Hashable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field, replace

from sheepfs.admin.backup.schedules.records import RunRecord
from sheepfs.admin.backup.schedules.turns import Turns
from sheepfs.admin.base.finding import digest
from sheepfs.core.errors import ConflictError, ErrorCode, SheepError
from sheepfs.runtime.tasks import first_error, notes_of

log = logging.getLogger(__name__)

MOST_REASONS = 20
MAX_REASON = 500
"""Both keep a run's record small, however many disks fail."""
MOST_STRAYED = 500


def reason(error: BaseException) -> str:
    """Return an error and its notes in one line."""
    first = first_error(error)
    text = str(first) if isinstance(first, SheepError | OSError) else repr(first)
    return "; ".join([text, *notes_of(error)])[:MAX_REASON]


def _first(reasons: dict[str, str]) -> dict[str, str]:
    """Return those that are recorded: always the same, and those that concern all disks first."""
    order = sorted(reasons, key=lambda what: (not what.startswith(("target ", "cluster")), what))
    return {what: reasons[what] for what in order[:MOST_REASONS]}


@dataclass(frozen=True, slots=True)
class Gaps:
    """What a run does not back up, without any limits. See `RunRecord` for the fields."""

    vms: dict[str, str] = field(default_factory=dict)
    strayed: dict[str, str] = field(default_factory=dict)
    silent_hosts: dict[str, str] = field(default_factory=dict)
    unexplained: dict[str, str] = field(default_factory=dict)

    def recorded_in(self, run: RunRecord) -> RunRecord:
        """Return a run's record with these gaps in place of its former ones."""
        hosts = _first(self.silent_hosts)
        return replace(
            run,
            gaps=_first(self.vms),
            gap_count=len(self.vms),
            gap_digest=digest(str(sorted(self.vms.items()))) if self.vms else "",
            strayed=dict(sorted(self.strayed.items())[:MOST_STRAYED]),
            silent_hosts={host: why[:MAX_REASON] for host, why in hosts.items()},
            silent_count=len(self.silent_hosts),
            unexplained={host: text for host, text in self.unexplained.items() if host in hosts},
        )


@dataclass(slots=True)
class Outcome:
    """Fields of `RunRecord`, and the work under way. Overlapping runs share one."""

    disks: int = 0
    errors: dict[str, str] = field(default_factory=dict)
    warnings: dict[str, str] = field(default_factory=dict)
    notes: list[str] = field(default_factory=list)
    has_conflict: bool = False
    as_of: float = 0.0
    verified_to: str | None = None
    damage: str | None = None
    older: tuple[str, float] | None = None
    tend_by: float | None = None
    too_large: str | None = None
    """For these five, None means that this attempt has not looked."""
    passed_over: dict[str, str] = field(default_factory=dict)
    """On a standby, by disk: why its newest point was not applied."""
    clock: str = ""
    """How the clocks disagree, if that has kept something from expiring."""
    transfers: Turns = field(default_factory=Turns)
    busy: Counter[Hashable] = field(default_factory=Counter)
    """Reserved: the names of steps, the ids of disks and snapshots being sent, and other work."""
    has_skipped: bool = False
    """The latest run has left out work that an earlier one was still doing."""
    codes: dict[str, str] = field(default_factory=dict)
    """The `ErrorCode` of each step that has raised a `SheepError`."""
    gaps: Gaps | None = None
    """None if this attempt has not looked."""

    @property
    def over_quota(self) -> set[str]:
        """The steps that a folder's quota has refused."""
        return {what for what, code in self.codes.items() if code == ErrorCode.QUOTA_EXCEEDED}

    def may_start(self, work: Hashable) -> bool:
        """Return whether no run has reserved this; otherwise it is made up for later."""
        self.has_skipped |= work in self.busy
        return work not in self.busy

    @contextmanager
    def reserve(self, *work: Hashable) -> Iterator[Callable[..., None]]:
        """Reserve work for the block; yield a function that releases some of it earlier."""
        mine = set(work)

        def release(*done: Hashable) -> None:
            for each in mine.intersection(done):
                mine.remove(each)
                self.busy[each] -= 1
                if not self.busy[each]:
                    del self.busy[each]

        self.busy.update(mine)
        try:
            yield release
        finally:
            release(*work)

    @contextmanager
    def step(self, what: str) -> Iterator[None]:
        """Record an error of the block instead of raising it, so that the other steps go on."""
        try:
            with self.reserve(what):
                yield
        except Exception as error:
            first = first_error(error)
            if not isinstance(first, SheepError | OSError):
                log.exception("%s", what)
            self.has_conflict |= isinstance(first, ConflictError)
            if isinstance(first, SheepError):
                self.codes[what] = first.code.value
            self.errors.setdefault(what, reason(error))

    def ending(self, run: RunRecord, now: float) -> RunRecord:
        """Return the record of a run whose attempt has ended like this."""
        # What is being tried again has not succeeded yet.
        again = (run.errors.keys() & self.busy.keys()) - {"cluster"}
        errors = {what: run.errors[what] for what in again} | self.errors
        codes = {what: run.codes.get(what, "") for what in again} | self.codes
        over_quota = [what for what in errors if codes.get(what) == ErrorCode.QUOTA_EXCEEDED]
        notes = self.notes + [f"nothing has expired: {self.clock}"] * bool(self.clock)
        return replace(
            run if self.gaps is None else self.gaps.recorded_in(run),
            is_open=False,
            ended=now,
            succeeded=run.succeeded if errors else now,
            failures=run.failures + 1 if errors else 0,
            disks=self.disks,
            errors=_first(errors),
            codes={what: codes[what] for what in _first(errors) if codes.get(what)},
            warnings=_first(self.warnings),
            clock=self.clock,
            failed=len(errors),
            over_quota=min(over_quota, default=""),
            note="; ".join(dict.fromkeys(notes)),
            has_conflict=self.has_conflict,
            as_of=self.as_of or run.as_of,
            verified_to=run.verified_to if self.verified_to is None else self.verified_to,
            verified_by=run.verified_by if self.verified_to is None else run.tag,
            older_to=self.older[0] if self.older else run.older_to,
            older_at=self.older[1] if self.older else run.older_at,
            tend_by=self.tend_by or run.tend_by,
            too_large=run.too_large if self.too_large is None else self.too_large,
            damage=run.damage if self.damage is None else self.damage,
        )
