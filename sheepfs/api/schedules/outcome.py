"""What an attempt at a run has achieved, collected while it runs."""

from __future__ import annotations

import logging
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from itertools import islice

from sheepfs.api.schedules.records import RunRecord
from sheepfs.core.errors import ConflictError, SheepError
from sheepfs.tasks import first_error, notes_of

log = logging.getLogger(__name__)

MOST_REASONS = 20
MAX_REASON = 500
"""Both keep a run's record small, however many disks fail."""


def reason(error: BaseException) -> str:
    """Return an error and its notes in one line."""
    first = first_error(error)
    text = str(first) if isinstance(first, SheepError | OSError) else repr(first)
    return "; ".join([text, *notes_of(error)])[:MAX_REASON]


@dataclass(slots=True)
class Outcome:
    """The fields are those of `RunRecord`."""

    disks: int = 0
    errors: dict[str, str] = field(default_factory=dict)
    warnings: dict[str, str] = field(default_factory=dict)
    notes: list[str] = field(default_factory=list)
    has_conflict: bool = False
    as_of: float = 0.0
    verified_to: str | None = None
    damage: str | None = None
    """For both, None means that this attempt has not looked."""

    @contextmanager
    def step(self, what: str) -> Iterator[None]:
        """Record an error of the block instead of raising it, so that the other steps go on."""
        try:
            yield
        except Exception as error:
            first = first_error(error)
            if not isinstance(first, SheepError | OSError):
                log.exception("%s", what)
            self.has_conflict |= isinstance(first, ConflictError)
            self.errors.setdefault(what, reason(error))

    def ending(self, run: RunRecord, now: float) -> RunRecord:
        """Return the record of a run whose attempt has ended like this."""
        return replace(
            run,
            is_open=False,
            ended=now,
            succeeded=run.succeeded if self.errors else now,
            failures=run.failures + 1 if self.errors else 0,
            disks=self.disks,
            errors=dict(islice(self.errors.items(), MOST_REASONS)),
            warnings=dict(islice(self.warnings.items(), MOST_REASONS)),
            note="; ".join(dict.fromkeys(self.notes)),
            has_conflict=self.has_conflict,
            as_of=self.as_of or run.as_of,
            verified_to=run.verified_to if self.verified_to is None else self.verified_to,
            verified_by=run.verified_by if self.verified_to is None else run.tag,
            damage=run.damage if self.damage is None else self.damage,
        )
