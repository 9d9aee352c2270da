"""What sheepctl passes to the procedures of sheephost: this host, and the person who types."""

from __future__ import annotations

import sys
from argparse import Namespace
from collections.abc import Sequence
from contextlib import redirect_stdout

from sheepctl.output import confirm
from sheepfs.admin.base.session import Address
from sheepfs.admin.base.text import printable
from sheephost.machine.machine import Machine
from sheephost.plan.plan import Plan
from sheephost.plan.steps import Progress, Stage

_STAGES = {Stage.SKIPPED: "is done", Stage.LISTED: "to do", Stage.BEGINS: "..."}


def machine_of(arguments: Namespace) -> Machine:
    """Return the machine that was given to `main`, or else this host."""
    if getattr(arguments, "machine", None) is None:
        arguments.machine = Machine()
    machine: Machine = arguments.machine
    return machine


def where_of(arguments: Namespace) -> Address:
    """Return the cluster that the command line or the host's settings name."""
    return Address(arguments.etcd, arguments.cluster)


def has_flag(arguments: Namespace, name: str) -> bool:
    """Return whether a flag is set. Not every command has each of the guard's flags."""
    return bool(getattr(arguments, name, False))


class Terminal:
    """The `Operator` of a command line. With --json, it keeps its text off standard output.

    Args:
        is_quiet: list no steps.
    """

    def __init__(self, arguments: Namespace, *, is_quiet: bool = False) -> None:
        self.is_dry_run = has_flag(arguments, "dry_run")
        self.accepts_loss = has_flag(arguments, "accept_loss")
        self._says_yes = has_flag(arguments, "yes")
        self._output = sys.stderr if has_flag(arguments, "json") else sys.stdout
        self._is_quiet = is_quiet

    def show(self, plans: Sequence[Plan]) -> None:
        """Print what the user must know before the question."""
        for plan in plans:
            if self.is_dry_run or _need_question(plans) or plan.erases or plan.notes:
                for line in plan.describe():
                    self.tell(line)
        if self.is_dry_run and any(plan.last_copies for plan in plans) and not self.accepts_loss:
            self.tell("Without --accept-loss, the command will refuse.")

    def consent(self, plans: Sequence[Plan], otherwise: str) -> bool:
        """Ask, unless the plans need no consent or --yes has given it."""
        if self._says_yes or not _need_question(plans):
            return False
        with redirect_stdout(self._output):
            confirm("This cannot be undone.", otherwise)
        return True

    def report(self, progress: Progress) -> None:
        """Print one line for each step."""
        number, total, what, stage = progress
        if stage in _STAGES and not self._is_quiet:
            print(f"[{number}/{total}] {what}: {_STAGES[stage]}", file=self._output, flush=True)

    def tell(self, line: str) -> None:
        """Print a line at once."""
        print(printable(line), file=self._output, flush=True)


def _need_question(plans: Sequence[Plan]) -> bool:
    return any(plan.stakes or (plan.asks_at_terminal and sys.stdin.isatty()) for plan in plans)
