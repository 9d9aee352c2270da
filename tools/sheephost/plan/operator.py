"""Who runs a procedure: the callbacks through which it gets consent, and tells how it goes."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Protocol

from sheephost.plan.plan import Plan
from sheephost.plan.steps import Progress


class Operator(Protocol):
    """sheepctl's `Terminal` is one. Notes and progress bars go through `feedback` instead.

    Attributes:
        is_dry_run: the procedure shows its plan, lists its steps, and changes nothing.
        accepts_loss: it may give up what may be a last copy, and leave out its proofs.
    """

    is_dry_run: bool
    accepts_loss: bool

    def show(self, plans: Sequence[Plan]) -> None:
        """Take note of plans. The guard may still refuse them."""

    def consent(self, plans: Sequence[Plan], otherwise: str) -> bool:
        """Agree to the plans that were shown. Return whether a person was asked, which takes time.

        Raises SheepError, with the message `otherwise`, to refuse.
        """

    def report(self, progress: Progress) -> None:
        """Take note that a step is skipped, begins or has ended."""

    def tell(self, line: str) -> None:
        """Show a line that cannot wait for the procedure's result."""
