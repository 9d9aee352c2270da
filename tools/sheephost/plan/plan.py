"""What a procedure will do, and what that costs. Making a plan changes nothing."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from sheepfs.admin.nodes.survival import Survival
from sheepfs.runtime.units import format_size
from sheephost.plan.steps import Step


@dataclass(frozen=True, slots=True)
class Erasure:
    """A device that is formatted, or files that are deleted.

    Attributes:
        what: the content, such as "the files of node 4".
        model, serial: of the drive; empty if unknown.
        is_harmless: nothing of value is lost, as on a blank drive, so it needs no consent.
        node: whose data it is; 0 if it is no node's, or is known to be unneeded.
        is_only_sampled: the device is encrypted without a full check for old plain data.
    """

    path: Path
    what: str
    size_bytes: int = field(default=0, compare=False)
    model: str = ""
    serial: str = ""
    is_format: bool = False
    is_harmless: bool = False
    node: int = 0
    is_only_sampled: bool = False

    @property
    def label(self) -> str:
        """What somebody needs to recognize it: `/dev/sdb (4 TiB, MODEL, serial X)`."""
        facts = format_size(self.size_bytes), self.model, self.serial and f"serial {self.serial}"
        return f"{self.path} ({', '.join(filter(None, facts))})"


@dataclass(frozen=True, slots=True)
class Plan:
    """What a command will do, and what that costs.

    Attributes:
        warnings: sentences on what else is given up. They need consent, as erasures do.
        notes: sentences that need no consent.
        last_copies: what may exist nowhere else, such as "the cluster's metadata".
        refusals: why the command must not run, whatever its flags, and what to do instead.
        survival: None if the cluster loses no part, or cannot be asked.
        asks_at_terminal: a person is asked even if a script would need no consent.
        undo: takes the changes back after a step has failed.
        remedy: how to keep the last copies, as a sentence without its full stop.
    """

    steps: Sequence[Step] = ()
    erases: Sequence[Erasure] = ()
    warnings: Sequence[str] = ()
    notes: Sequence[str] = ()
    last_copies: Sequence[str] = ()
    refusals: Sequence[str] = ()
    survival: Survival | None = None
    asks_at_terminal: bool = False
    undo: Callable[[], None] | None = None
    remedy: str = "Start the hosts and nodes that are down, or move the data first"

    @property
    def stakes(self) -> set[object]:
        """All that needs consent."""
        erased = (erasure for erasure in self.erases if not erasure.is_harmless)
        risks = self.survival.new_risks if self.survival else ()
        return {*erased, *self.warnings, *self.last_copies, *risks}

    def describe(self) -> Iterator[str]:
        """Yield the lines that the user reads before the question."""
        for erasure in self.erases:
            yield f"{'FORMAT' if erasure.is_format else 'ERASE'} {erasure.label}: {erasure.what}"
        yield from (*self.warnings, *self.notes)
        if self.survival:
            yield from self.survival.describe()
        yield from (f"This may give up the ONLY COPY of {what}." for what in self.last_copies)

    def content(self) -> dict[str, Any]:
        """Return the plan for --json."""
        risks = self.survival and [risk._asdict() for risk in sorted(self.survival.after)]
        return {
            "steps": [step.what for step in self.steps],
            "erases": [
                {"path": str(e.path), "what": e.what, "size": e.size_bytes, "serial": e.serial}
                for e in self.erases
            ],
            "warnings": list(self.warnings),
            "last_copies": list(self.last_copies),
            "risks": risks,
            "needs_consent": bool(self.stakes),
        }
