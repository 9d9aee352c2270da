"""Steps that are done are skipped."""

from argparse import Namespace

import pytest

from sheepctl.terminal import Terminal
from sheepfs.core.errors import TerminalError
from sheephost.plan.guard import execute
from sheephost.plan.plan import Plan
from sheephost.plan.steps import Step


async def test_after_a_failure_the_same_steps_go_on(capsys: pytest.CaptureFixture[str]) -> None:
    done: list[str] = []
    is_broken = True

    def second() -> None:
        if is_broken:
            raise TerminalError("no disk")
        done.append("second")

    steps = [
        Step("the first", lambda: done.append("first"), lambda: "first" in done),
        Step("the second", second),
    ]
    await execute(Terminal(Namespace(dry_run=True)), Plan(steps))
    assert done == []
    with pytest.raises(TerminalError):
        await execute(Terminal(Namespace()), Plan(steps))
    is_broken = False
    capsys.readouterr()
    await execute(Terminal(Namespace()), Plan(steps))
    assert done == ["first", "second"]
    assert "[1/2] the first: is done" in capsys.readouterr().out
