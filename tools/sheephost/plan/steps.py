"""Steps that change this host: each is announced first, and skipped if already done."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from enum import Enum, auto
from typing import NamedTuple


class Step(NamedTuple):
    """One step.

    Attributes:
        what: its description.
        do: does it; raises SheepError.
        is_done: returns whether it was done before, by an earlier attempt or by hand.
    """

    what: str
    do: Callable[[], object]
    is_done: Callable[[], bool] = lambda: False


class Stage(Enum):
    """What becomes of a step. A dry run only lists those that are not done yet."""

    SKIPPED = auto()
    LISTED = auto()
    BEGINS = auto()
    ENDED = auto()


class Progress(NamedTuple):
    """How far a plan has got. Its first step has the number 1."""

    number: int
    total: int
    what: str
    stage: Stage


def do_pending(steps: Iterable[Step]) -> None:
    """Run steps that only block, as parts of a larger step. Raises SheepError."""
    for step in list(steps):
        if not step.is_done():
            step.do()
