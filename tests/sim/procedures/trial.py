"""Hits a scenario's command at each of its points, and checks what is left.

A *chain* uses one site for many faults. The command is hit at the first untried point, checked, and
run again, until a run ends without a fault. A point that no resumed run passes gets a new site.
"""

from __future__ import annotations

import os
import re
import sys
import tempfile
from collections.abc import Awaitable, Callable, Collection, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import NamedTuple

import trio

from sheepfs.admin.health.health import Health
from sheepfs.core.errors import SheepError
from sim.procedures.facts import Facts, facts_of
from sim.procedures.faults import Injector, Point
from sim.procedures.guest import Guest
from sim.procedures.processes import Command
from sim.procedures.site import HostSite
from sim.scenario import Size, run

LATER_S = 5.0
_SIZE = Size(runs=10 * Size.runs, watches_health=False)
_IN_MEMORY = "/dev/shm" if os.access("/dev/shm", os.W_OK) else None
_NOT_NOW = SheepError, trio.TooSlowError


class Unrecorded(NamedTuple):
    """Why it is right that health does not name a command which is unfinished.

    Attributes:
        step: this holds only from a fault in a step with this text on.
        within: this holds only until a run has begun another step than these.
        shown_by: health must have a finding with one of these codes instead.
        holds: says whether the reason applies to a site after a fault.
    """

    reason: str
    step: str = ""
    shown_by: tuple[str, ...] = ()
    holds: Callable[[HostSite, Point], bool] = lambda *_: True
    within: tuple[str, ...] = ()


class Handover(NamedTuple):
    """Why it is right that a repeated command ends with a `refusal`, and what finishes it later."""

    reason: str
    refusal: str
    lines: tuple[str, ...]


class Leftover(NamedTuple):
    """Why a command may succeed although a part has failed, which `line` then makes up for.

    Health must have a finding with the code `shown_by` until then.
    """

    reason: str
    shown_by: str
    line: str


@dataclass(frozen=True)
class Scenario:
    """A starting state, a command, and what holds at its end.

    Attributes:
        procedure: the one that the command calls, as `module.function`.
        start: makes the starting state.
        line: typed on `host`. `{token}` is what `start` has returned, and `{site}` a directory.
        gains, loses: for each of these patterns, the command adds or removes a fact (facts.py).
        findings: the codes that may keep health from being ok at the end.
    """

    procedure: str
    start: Callable[[HostSite, Guest], Awaitable[str | None]]
    host: str
    line: str
    gains: tuple[str, ...] = ()
    loses: tuple[str, ...] = ()
    unrecorded: Unrecorded | None = None
    handover: Handover | None = None
    leftover: Leftover | None = None
    findings: tuple[str, ...] = ()


@dataclass
class Trial:
    """One scenario, and what has been tried on it.

    Attributes:
        points: those of the run without faults.
        tried: in their order.
        problems: each begins with the faults that have led to it.
    """

    scenario: Scenario
    points: list[Point] = field(default_factory=list)
    tried: list[Point] = field(default_factory=list)
    problems: list[str] = field(default_factory=list)
    history: list[str] = field(default_factory=list)
    sites: int = 0
    finished: Facts = frozenset()

    def run_without_faults(self) -> None:
        self._on_new_site(_Chain.without_faults)

    def run_story(self, story: Callable[[HostSite, Guest], Awaitable[None]]) -> None:
        """Run a test's own commands and assertions on the starting state."""
        self._on_new_site(lambda chain: chain.tell(story))

    def run_chain(self, points: Collection[Point], most: int = sys.maxsize) -> None:
        """Bring these faults on one site, as far as its runs pass them, and so many at most."""
        self._on_new_site(lambda chain: chain.with_faults(points, most))

    def run_all(self, points: Sequence[Point], most: int = sys.maxsize) -> None:
        """Bring all these faults, and so many at most on one site."""
        while left := [point for point in points if point not in self.tried]:
            self.run_chain(left, most)
            if not set(left).intersection(self.tried):
                self.problems.append(f"no run gets to this point again: {left[0]}")
                return

    def _on_new_site(self, story: Callable[[_Chain], Awaitable[None]]) -> None:
        async def main(site: HostSite, *_: object) -> None:
            async with site.running():
                chain = _Chain(self, site)
                try:
                    await chain.start()
                    await story(chain)
                except AssertionError as problem:
                    chain.complain(str(problem))

        self.sites += 1
        known = len(self.problems)
        with tempfile.TemporaryDirectory(prefix="sim-site-", dir=_IN_MEMORY) as directory:
            outcome = run(0, _SIZE, main, make_world=lambda *_: HostSite(Path(directory)))
        if outcome.problem:
            self.problems.append(f"{self.tried[-1] if self.tried else ''}: {outcome.problem}")
        if not known:
            self.history = outcome.history


class _Chain:
    def __init__(self, trial: Trial, site: HostSite) -> None:
        self._trial, self._scenario, self._site = trial, trial.scenario, site
        self._guest = Guest(site)
        self._faults: list[Point] = []
        self._begun: set[str] = set()

    def complain(self, problem: str) -> None:
        *earlier, last = self._faults or ["no fault"]
        self._trial.problems.append(f"{last}, after {len(earlier)} other faults: {problem}")
        self._site.history.say("PROBLEM", problem)

    async def start(self) -> None:
        token = self._token = await self._scenario.start(self._site, self._guest)
        self._typed = self._scenario.line.format(token=token, site=self._site.directory)
        self._before = self._checked = facts_of(self._site)

    async def tell(self, story: Callable[[HostSite, Guest], Awaitable[None]]) -> None:
        await story(self._site, self._guest)

    async def without_faults(self) -> None:
        trial, scenario, injector = self._trial, self._scenario, self._injector()
        await self._check_success(await self._site.type(scenario.host, self._typed, injector))
        assert scenario.procedure in self._site.called, f"it calls {self._site.called}"
        await self._check_end()
        await trio.sleep(LATER_S)  # What holds in the end must last.
        trial.points, trial.finished = list(injector.points), facts_of(self._site)
        gained, lost = trial.finished - self._before, self._before - trial.finished
        for patterns, facts in (scenario.gains, gained), (scenario.loses, lost):
            for pattern in patterns:
                is_found = any(re.search(pattern, fact) for fact in facts)
                assert is_found, f"{pattern!r} is not in {_changes(self._before, trial.finished)}"

    async def with_faults(self, points: Collection[Point], most: int) -> None:
        trial, line = self._trial, self._typed

        def is_next(point: Point) -> bool:
            return len(self._faults) < most and point in points and point not in trial.tried

        while True:
            injector = self._injector(is_next)
            command = await self._site.type(self._scenario.host, line, injector)
            if injector.hit is None:
                await self._check_success(command)
                break
            self._faults.append(injector.hit)
            trial.tried.append(injector.hit)
            self._begun |= {each.step for each in injector.points if each.where == "at once"}
            health = await self._check_remains()
            leftover = self._scenario.leftover
            if command.code == 0 and leftover and leftover.shown_by in _codes(health):
                await self._site.must(self._scenario.host, leftover.line)
            if named := _named_command(health, self._scenario.host):
                assert not self._token or self._token not in str(health), "health shows the token"
                line = named.replace("join TOKEN", f"join {self._token}")
                continue
            line, now = self._typed, await self._settled([self._before, trial.finished])
            if now == trial.finished != self._before and await self._gets_well(health):
                break
            if now != self._before and not self._is_excused(health):
                self.complain(f"health names no unfinished work: {_changes(trial.finished, now)}")
        await self._check_end()
        now = await self._settled([trial.finished], (0.2, 1, LATER_S))
        assert now == trial.finished, f"it ends otherwise: {_changes(trial.finished, now)}"

    async def _gets_well(self, health: Health | None) -> bool:
        with suppress(AssertionError):
            if health and health.verdict != "ok":
                await self._guest.wait_well(self._scenario.findings)
            return True
        return False

    def _is_excused(self, health: Health | None) -> bool:
        excuse = self._scenario.unrecorded
        if excuse is None or not any(excuse.step in each.step for each in self._faults):
            return False
        if excuse.within and not self._begun.issubset(excuse.within):
            return False
        if not excuse.holds(self._site, self._faults[-1]):
            return False
        return not excuse.shown_by or bool(_codes(health).intersection(excuse.shown_by))

    def _injector(self, is_wanted: Callable[[Point], bool] = lambda _: False) -> Injector:
        def watch() -> None:
            try:
                self._guest.check_drives()
            except AssertionError as problem:  # Raised here, it would be the command's to handle.
                self._loss = self._loss or str(problem)

        self._loss = ""
        return Injector(is_wanted, watch)

    def _check_drives(self) -> None:
        assert not self._loss, self._loss
        self._guest.check_drives()

    async def _check_remains(self) -> Health | None:
        """Check data and keys as far as the cluster serves, and return its health if it has one."""
        self._check_drives()
        # The guest has no disk only in a new cluster, which exists once etcd checks its users.
        if self._site.etcd.is_down or not (self._guest.has_disk or self._site.etcd.checks_users):
            return None
        health = None
        with suppress(*_NOT_NOW):
            health, now = await self._guest.health(), facts_of(self._site)
            if self._guest.has_disk and now != self._checked and health.verdict != "down":
                await self._guest.check_secrets()
                await self._guest.work()
                self._checked = now
        return health

    async def _settled(self, expected: Collection[Facts], pauses_s=(0.2, 1)) -> Facts:
        """Return the facts, after a moment in which the cluster may bring about one of these."""
        for pause_s in pauses_s:
            if (now := facts_of(self._site)) in expected:
                return now
            await trio.sleep(pause_s)
        return facts_of(self._site)

    async def _check_success(self, command: Command) -> None:
        handover = self._scenario.handover
        if handover and self._faults and handover.refusal in str(command.error):
            await trio.sleep(LATER_S)
            for line in handover.lines:
                await self._site.must(self._scenario.host, line)
        elif command.code != 0:
            left = _changes(self._trial.finished, facts_of(self._site)) if self._faults else ""
            raise AssertionError(f"the command does not finish the work: {command.error}{left}")

    async def _check_end(self) -> None:
        self._check_drives()
        if not self._guest.has_disk:
            await self._guest.begin(copies=1)
        health = await self._guest.wait_well(self._scenario.findings)
        assert not _unfinished(health), f"a record is left: {_unfinished(health)[0].text}"
        await self._guest.check_secrets()
        await self._guest.work()


def _named_command(health: Health | None, host: str) -> str:
    """Return the command line with which health says to finish some work on a host."""
    for finding in _unfinished(health) if health else ():
        if named := re.search(rf"run `sheepctl (.*?)` on {host}", finding.remedy):
            return named[1]
    return ""


def _codes(health: Health | None) -> set[str]:
    return {finding.code for finding in health.findings} if health else set()


def _unfinished(health: Health) -> list:
    return [finding for finding in health.findings if finding.code == "work-unfinished"]


def _changes(old: Facts, new: Facts) -> str:
    lines = [*(f"- {fact}" for fact in old - new), *(f"+ {fact}" for fact in new - old)]
    return "".join(f"\n    {line}" for line in sorted(lines, key=lambda line: line[2:]))
