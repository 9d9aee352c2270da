"""The guard of every command that erases a drive or gives up copies.

A command describes its work as a `Plan`, and changes nothing meanwhile. The guard shows the plan,
then asks or refuses, and runs the plan's steps.

Always holds:
- The dry run, the question and the action use the same plan.
- A plan that destroys nothing and adds no risk needs no flag in a script.
- --yes answers the question. Only --accept-loss gives up what may be a last copy.
- A question can stay open for hours. So the plan is made again after the answer, and is refused if
  it then destroys more.
- A plan that erases a node's data runs only with a `Proof` among its steps, which reads the copies
  that stay. --accept-loss leaves that step out.
- Inside `recording`, health reports the command as unfinished if it fails or is killed.
"""

from __future__ import annotations

import inspect
import sys
from argparse import Namespace
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Sequence
from contextlib import AbstractContextManager, asynccontextmanager, redirect_stdout
from contextvars import ContextVar
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any

import trio

from sheepctl.output import confirm, say
from sheepfs.admin.base.session import Session
from sheepfs.admin.base.text import printable
from sheepfs.admin.nodes.survival import Survival
from sheepfs.core.errors import SheepError, TerminalError
from sheepfs.runtime.units import format_size
from sheephost.plan.proof import Proof
from sheephost.plan.steps import Step, perform
from sheephost.plan.unfinished import Work, recorded

UNCHANGED = "nothing was changed"
_IS_RECORDED = ContextVar("_IS_RECORDED", default=False)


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


Planner = Callable[[], Awaitable[Plan]]
"""Looks at the host and the cluster, and changes nothing. Raises SheepError."""


async def guarded(arguments: Namespace, planner: Planner) -> Plan:
    """Make a plan, get consent, and carry the plan out. Raises SheepError."""
    (plan,) = await approve(arguments, planner)
    await execute(arguments, plan)
    return plan


async def approve(arguments: Namespace, *planners: Planner) -> list[Plan]:
    """Return the plans for the parts of a command, after one question. Raises SheepError."""
    shown = [await planner() for planner in planners]
    if not get_consent(arguments, *shown):
        return shown
    plans = [await planner() for planner in planners]
    for old, new in zip(shown, plans, strict=True):
        recheck(old, new)
    return plans


def recheck(approved: Plan, current: Plan, otherwise: str = UNCHANGED) -> None:
    """Raise TerminalError if a plan that was made again destroys more than was approved."""
    _refuse([current])
    if not (current.stakes <= approved.stakes and set(current.erases) <= set(approved.erases)):
        raise TerminalError(
            f"{otherwise}: more is at stake now than the plan showed. Run the command again to see"
            " the new plan"
        )


def get_consent(arguments: Namespace, *plans: Plan, otherwise: str = UNCHANGED) -> bool:
    """Show plans, and ask if they need it. Returns whether a person was asked.

    Raises SheepError: a plan is refused, a flag is missing, or the answer was no.
    """
    _refuse(plans)
    dry_run = has_flag(arguments, "dry_run")
    must_ask = any(plan.stakes or (plan.asks_at_terminal and sys.stdin.isatty()) for plan in plans)
    with _for_people(arguments):
        for plan in plans:
            if dry_run or must_ask or plan.erases or plan.notes:
                for line in plan.describe():
                    print(printable(line), flush=True)
        if any(plan.last_copies for plan in plans) and not has_flag(arguments, "accept_loss"):
            advice = next(plan.remedy for plan in plans if plan.last_copies)
            if not dry_run:
                raise TerminalError(
                    f"{otherwise}: this may give up a last copy. {advice}. To lose that data for"
                    " good, add --accept-loss"
                )
            print("Without --accept-loss, the command will refuse.")
        if dry_run or has_flag(arguments, "yes") or not must_ask:
            return False
        confirm("This cannot be undone.", otherwise)
    return True


async def execute(arguments: Namespace, plan: Plan, *, is_quiet: bool = False) -> None:
    """Run the steps of an approved plan, or list them in a dry run. Raises SheepError."""
    dry_run = has_flag(arguments, "dry_run")
    steps = _with_proofs(plan, has_flag(arguments, "accept_loss"))
    if _IS_RECORDED.get():
        steps = [step._replace(do=partial(_beside_the_loop, step.do)) for step in steps]
    with _for_people(arguments):
        try:
            await perform(steps, dry_run=dry_run, is_quiet=is_quiet)
        except (SheepError, OSError):
            if plan.undo and not dry_run:
                _undo(plan.undo)
            raise


@asynccontextmanager
async def recording(
    arguments: Namespace,
    session: Session,
    command: str,
    words: Sequence[object] = (),
    subject: str = "",
) -> AsyncIterator[Work | None]:
    """Like `unfinished.recorded`, around the `execute` of approved plans. None: it is a dry run."""
    if has_flag(arguments, "dry_run"):
        yield None
        return
    async with recorded(session, command, words, subject) as work:
        token = _IS_RECORDED.set(True)
        try:
            yield work
        finally:
            _IS_RECORDED.reset(token)


async def _beside_the_loop(do: Callable[[], object]) -> None:
    """Do a step that may block in a thread. The loop must go on showing that the command runs."""
    # In a list, because trio refuses a thread's result if that is a coroutine.
    (result,) = await trio.to_thread.run_sync(lambda: [do()])
    if inspect.isawaitable(result):
        await result


def _with_proofs(plan: Plan, accepts_loss: bool) -> Sequence[Step]:
    """Return the steps that are to run. Raises AssertionError if a command has omitted a proof."""
    if accepts_loss:
        return [step for step in plan.steps if not isinstance(step.do, Proof)]
    proven = {node for step in plan.steps if isinstance(step.do, Proof) for node in step.do.nodes}
    unproven = {erasure.node for erasure in plan.erases if erasure.node} - proven
    # A plan with last copies gets here only in a dry run.
    if unproven and not plan.last_copies:
        raise AssertionError(f"the plan erases nodes {sorted(unproven)} without a proof")
    return plan.steps


def ask_first(arguments: Namespace, *warnings: str) -> None:
    """Get consent to a plan that has only warnings. Raises as `get_consent` does."""
    get_consent(arguments, Plan(warnings=[line for text in warnings for line in text.splitlines()]))


def has_flag(arguments: Namespace, name: str) -> bool:
    """Return whether a flag is set. Not every command has each of the guard's flags."""
    return bool(getattr(arguments, name, False))


def _refuse(plans: Sequence[Plan]) -> None:
    if reasons := [reason for plan in plans for reason in plan.refusals]:
        raise TerminalError("; ".join(reasons))


def _undo(undo: Callable[[], None]) -> None:
    """Report a failure instead of raising it, which would hide why the step has failed."""
    try:
        undo()
    except (SheepError, OSError) as error:
        say(f"the attempt could not be undone: {error}")


def _for_people(arguments: Namespace) -> AbstractContextManager[object]:
    """Keep text out of the JSON on standard output."""
    return redirect_stdout(sys.stderr if has_flag(arguments, "json") else sys.stdout)
