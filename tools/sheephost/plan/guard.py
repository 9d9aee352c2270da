"""The guard of every procedure that erases a drive or gives up copies.

A procedure describes its work as a `Plan`, and changes nothing meanwhile. The guard shows the plan,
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
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from contextvars import ContextVar
from functools import partial

import trio

from sheepfs.admin.base.session import Session, Where
from sheepfs.core.errors import SheepError, TerminalError
from sheepfs.metadata.work_records import WorkRecord
from sheepfs.runtime.feedback import note
from sheephost.machine.machine import Machine
from sheephost.plan.operator import Operator
from sheephost.plan.plan import Plan
from sheephost.plan.proof import Proof
from sheephost.plan.steps import Progress, Stage, Step
from sheephost.plan.unfinished import Work, if_possible, recorded

UNCHANGED = "nothing was changed"
_IS_RECORDED = ContextVar("_IS_RECORDED", default=False)


Planner = Callable[[], Awaitable[Plan]]
"""Looks at the host and the cluster, and changes nothing. Raises SheepError."""


async def guarded(operator: Operator, planner: Planner) -> Plan:
    """Make a plan, get consent, and carry the plan out. Raises SheepError."""
    (plan,) = await approve(operator, planner)
    await execute(operator, plan)
    return plan


async def run_plan(operator: Operator, plan: Plan) -> None:
    """Like `guarded`, for a plan that destroys nothing, and so need not be made again."""
    get_consent(operator, plan)
    await execute(operator, plan)


async def approve(operator: Operator, *planners: Planner) -> list[Plan]:
    """Return the plans for the parts of a command, after one question. Raises SheepError."""
    shown = [await planner() for planner in planners]
    if not get_consent(operator, *shown):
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


def get_consent(operator: Operator, *plans: Plan, otherwise: str = UNCHANGED) -> bool:
    """Show plans, and ask if they need it. Returns whether a person was asked.

    Raises SheepError: a plan is refused, a flag is missing, or the answer was no.
    """
    _refuse(plans)
    operator.show(plans)
    if operator.is_dry_run:
        return False
    remedies = [plan.remedy for plan in plans if plan.last_copies]
    if remedies and not operator.accepts_loss:
        raise TerminalError(
            f"{otherwise}: this may give up a last copy. {remedies[0]}. To lose that data for good,"
            " add --accept-loss"
        )
    return operator.consent(plans, otherwise)


async def execute(operator: Operator, plan: Plan) -> None:
    """Run the pending steps of an approved plan, or list them in a dry run.

    Raises SheepError: a step has failed, and the next run resumes there.
    """
    steps = _with_proofs(plan, operator.accepts_loss)
    try:
        for number, step in enumerate(steps, 1):
            progress = partial(Progress, number, len(steps), step.what)
            if step.is_done():
                operator.report(progress(Stage.SKIPPED))
            elif operator.is_dry_run:
                operator.report(progress(Stage.LISTED))
            else:
                operator.report(progress(Stage.BEGINS))
                await _do(step)
                operator.report(progress(Stage.ENDED))
    except (SheepError, OSError):
        if plan.undo and not operator.is_dry_run:
            _undo(plan.undo)
        raise


@asynccontextmanager
async def recording(
    machine: Machine,
    operator: Operator,
    session: Session,
    command: str,
    words: Sequence[object] = (),
    subject: str = "",
) -> AsyncIterator[Work | None]:
    """Like `unfinished.recorded`, around the `execute` of approved plans. None: it is a dry run."""
    if operator.is_dry_run:
        yield None
        return
    async with recorded(machine, session, command, words, subject) as work:
        token = _IS_RECORDED.set(True)
        try:
            yield work
        finally:
            _IS_RECORDED.reset(token)


@asynccontextmanager
async def recording_if_possible(
    machine: Machine, operator: Operator, where: Where, record: WorkRecord
) -> AsyncIterator[None]:
    """Like `recording`, for a command that must also work while etcd takes no record."""
    async with AsyncExitStack() as stack:
        work = None
        if not operator.is_dry_run:
            with if_possible():
                work = Work(await stack.enter_async_context(machine.open_session(where)), record)
        if work:
            await stack.enter_async_context(work.running(is_optional=True))
            stack.callback(_IS_RECORDED.reset, _IS_RECORDED.set(True))
            with if_possible():
                await work.take()
        yield


async def _do(step: Step) -> None:
    if _IS_RECORDED.get():
        # The step may block, and the loop must go on showing that the command runs. The result is
        # in a list, because trio refuses a thread's result if that is a coroutine.
        (result,) = await trio.to_thread.run_sync(lambda: [step.do()])
    else:
        result = step.do()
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


def _refuse(plans: Sequence[Plan]) -> None:
    if reasons := [reason for plan in plans for reason in plan.refusals]:
        raise TerminalError("; ".join(reasons))


def _undo(undo: Callable[[], None]) -> None:
    """Report a failure instead of raising it, which would hide why the step has failed."""
    try:
        undo()
    except (SheepError, OSError) as error:
        note(f"the attempt could not be undone: {error}")
