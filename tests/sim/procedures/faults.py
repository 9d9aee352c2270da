"""The points at which a command can be hit, and what hits it there."""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from enum import Enum
from typing import NamedTuple

import trio

from sheepfs.core.errors import TerminalError, UnreachableError
from sheephost.plan.steps import Progress, Stage
from sim.machine import HOST
from sim.procedures.blocking import block_on, is_main_task
from sim.procedures.programs import ExitError

_ONLY_READS = re.compile(
    r"wipefs|blkid|findfs|partx|journalctl|systemd-escape|etcd --version|cryptsetup luksDump"
    r"|cryptsetup open .*--test-passphrase|systemctl (is-active|list-units|show|cat)"
    r"|etcdctl .*(get|member list|endpoint status)"
)
"""To kill a command after one of these is the same as to kill it before."""
_OUTSIDE = "outside the steps"


class Fault(Enum):
    KILL = "kill"
    CTRL_C = "ctrl-c"
    FAILURE = "failure"


class Point(NamedTuple):
    """A fault at a place in a command, named so that another run has the same name for it."""

    fault: Fault
    step: str
    where: str

    def __str__(self) -> str:
        return f"{self.fault.value} {self.where} ({self.step})"


class CtrlC(KeyboardInterrupt):
    """Unlike a real one, it must not end the test."""


class Injector:
    """Watches one run of a command, and hits it at the first point that is wanted.

    Args:
        watch: is called around each step, and after each program that changes the host.

    Attributes:
        points: all that the run has passed, in their order.
        hit: where it was hit.
    """

    def __init__(
        self,
        is_wanted: Callable[[Point], bool] = lambda _: False,
        watch: Callable[[], None] = lambda: None,
    ) -> None:
        self._is_wanted, self._watch = is_wanted, watch
        self._step, self._has_begun = _OUTSIDE, False
        self.points: dict[Point, None] = {}
        self.hit: Point | None = None

    def report(self, progress: Progress) -> None:
        """See `Operator`."""
        if progress.stage is Stage.BEGINS:
            self._step, self._has_begun = progress.what, True
            if self._strikes(Fault.FAILURE, "at once"):
                raise TerminalError("this step fails")
            self._end_blocking("before the step")
        elif progress.stage is Stage.ENDED:
            self._end_blocking("after the step")
            self._step = _OUTSIDE

    def before_program(self, line: Sequence[str]) -> None:
        """Raises ExitError, in place of all that the program does."""
        if not HOST.get().alive:
            block_on(HOST.get().halt)
        # A look that fails while the plan is made only refuses the command, and there are many.
        may_fail = self._has_begun or not _ONLY_READS.match(" ".join(line))
        if may_fail and self._strikes(Fault.FAILURE, f"of {_brief(line)}"):
            raise ExitError("this program fails")

    def after_program(self, line: Sequence[str]) -> None:
        if not _ONLY_READS.match(" ".join(line)):
            self._end_blocking(f"after {_brief(line)}")

    async def before_commit(self, keys: Sequence[str]) -> None:
        if self._strikes(Fault.FAILURE, f"of {_change_of(keys)}"):
            raise UnreachableError("etcd does not answer this time")

    async def after_commit(self, keys: Sequence[str]) -> None:
        command, where = HOST.get(), f"after {_change_of(keys)}"
        if self._strikes(Fault.KILL, where):
            command.kill()
            await command.halt()
        if self._strikes(Fault.CTRL_C, where):
            command.scope.cancel()
            await trio.lowlevel.checkpoint()

    def _end_blocking(self, where: str) -> None:
        command = HOST.get()
        self._watch()
        if self._strikes(Fault.KILL, where):
            command.kill()
            block_on(command.halt)
        if self._strikes(Fault.CTRL_C, where):
            if is_main_task():
                raise CtrlC
            command.scope.cancel()  # A thread goes on to its end.

    def _strikes(self, fault: Fault, where: str) -> bool:
        point = Point(fault, plain(self._step), plain(where))
        self.points[point] = None
        if self.hit or not self._is_wanted(point):
            return False
        self.hit = point
        HOST.get().machine.site.history.say("FAULT", str(point))
        return True


def _brief(line: Sequence[str]) -> str:
    skipped = ("--endpoints", "--command-timeout", "--cacert", "--cert", "--key", "--pbkdf")
    return f"`{' '.join(word for word in line if not word.startswith(skipped))}`"


def _change_of(keys: Sequence[str]) -> str:
    names = sorted({plain(key.partition("/sim/")[2]) for key in keys} - {""})
    return f"etcd's change of {', '.join(names[:3])}"


def plain(text: str) -> str:
    """Remove from a text what differs between two runs that do the same."""
    text = re.sub(r"[^\s=`]*/sim-site-\w+/host\d", "", text)
    text = re.sub(r"sheepfs-mount@\S*", "sheepfs-mount@", text)
    text = re.sub(r"sheepctl-\w{8}\b", "sheepctl-*", text)
    text = re.sub(r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}|[0-9a-f]{12,}", "*", text)
    return re.sub(r"(node[ -]|nodes?/|places/|former-|member \w+ )[0-9a-f]+\b", r"\1*", text)
