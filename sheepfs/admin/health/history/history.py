"""The last week of each disk and drive: its load, when a disk was slow, and why."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import asdict, dataclass, replace
from typing import Any

from sheepfs.admin.base.client import with_session
from sheepfs.admin.base.session import Session
from sheepfs.admin.health.history import episodes
from sheepfs.admin.health.history.episodes import MOST_EPISODES, Episode
from sheepfs.admin.health.history.history_reader import HistoryReader, Subjects, step_ends
from sheepfs.admin.health.history.slow_causes import Causes, Step
from sheepfs.admin.nodes.drives import drives_with
from sheepfs.core.clustermap import ClusterMap
from sheepfs.core.curves import CurvePoint, Span
from sheepfs.core.errors import UsageError
from sheepfs.core.tallies import (
    DISK,
    DRIVE,
    HELD,
    MINUTES,
    QUARTERS,
    TALLY_EVERY_S,
    Report,
    Tally,
    by_importance,
    totals,
)
from sheepfs.runtime.feedback import progress

BY_THE_MINUTE_S = 25 * 3600
KEPT_S = 7.5 * 86400
RANKED_BY_THE_MINUTE_S = 2 * 3600
"""A ranking reads all tallies, so a longer one takes them by the quarter hour."""
RANKED_STEPS_AT_ONCE = 48
STEPS_AT_ONCE = 256


@dataclass(frozen=True, slots=True)
class History:
    """One disk or drive, over the `span` that ends at `until`.

    Attributes:
        points: the oldest first. A step without requests has none.
        problems: node -> why its copies of the history could not be read.
        episodes: the worst times in which a disk was slow, the oldest first.
        more_episodes: how many milder ones there were.
    """

    span: Span
    until: float
    points: tuple[CurvePoint, ...]
    problems: Mapping[int, str]
    episodes: tuple[Episode, ...] = ()
    more_episodes: int = 0

    @property
    def since(self) -> float:
        """The start of its first step."""
        return self.until - self.span.length_s

    def content(self) -> dict[str, Any]:
        """Return it as JSON."""
        return {
            "since": self.since,
            "until": self.until,
            "step_s": self.span.step_s,
            "episodes": [asdict(one) for one in self.episodes],
            "more_episodes": self.more_episodes,
            "problems": dict(self.problems),
            "points": [one.content() for one in self.points],
        }


@dataclass(frozen=True, slots=True)
class Ranked:
    """One disk or drive in a ranking.

    Attributes:
        load: its means, and its longest request.
        waited_s: for how long a disk had a very slow request, or a node held mounts up.
    """

    id: int
    name: str
    load: CurvePoint
    waited_s: float

    def content(self) -> dict[str, Any]:
        """Return it as JSON."""
        return {"id": self.id, "name": self.name, "waited_s": self.waited_s, **self.load.content()}


@dataclass(frozen=True, slots=True)
class Ranking:
    """All drives and disks that had requests. The slowest and the busiest disks come first."""

    since: float
    until: float
    drives: tuple[Ranked, ...]
    disks: tuple[Ranked, ...]
    problems: Mapping[int, str]

    def content(self) -> dict[str, Any]:
        """Return it as JSON."""
        return {
            "since": self.since,
            "until": self.until,
            "drives": [one.content() for one in self.drives],
            "disks": [one.content() for one in self.disks],
            "problems": dict(self.problems),
        }


@with_session
async def get_disk_history(
    session: Session, vdi: int, since: float, until: float | None = None
) -> History:
    """Return a disk's load on all hosts, when it was slow, and why.

    Args:
        since: seconds since 1970, as is `until`; without that, up to now.

    Raises:
        UsageError: the history does not cover that time.
    """
    cluster_map = await session.cluster_map()
    period = _Period(session, cluster_map, since, until)
    subject, step_s = [(DISK, vdi)], period.ring.step_s
    steps = await period.steps(period.ends, subject)
    tallies = {at: step.disks[vdi] for at, step in steps.items() if vdi in step.disks}
    usual = episodes.usual_times([*tallies.values(), *await period.samples_of_week(subject)])
    lost = episodes.lost_time(tallies, usual, step_s)
    runs = episodes.slow_runs(lost, step_s)
    examined = [
        (run, episodes.steps_to_examine(run, lost), episodes.calm_steps(run, tallies.keys() - lost))
        for run in sorted(runs[:MOST_EPISODES])
    ]
    whole = await period.steps([at for _, slow, calm in examined for at in (*slow, *calm)])
    causes = Causes(vdi, cluster_map, await _labels(session, cluster_map) if runs else {})

    def known(ends: list[int]) -> list[Step]:
        return [whole[at] for at in ends if at in whole]

    found = tuple(
        Episode(
            start=run[0] - step_s,
            end=run[-1],
            hosts=tuple(sorted({host for at in run for host in steps[at].hosts(vdi)})),
            waited_s=round(sum(lost[at] for at in run), 3),
            worst_s=max(tallies[at].worst_us for at in run) / 1e6,
            causes=causes.of(known(slow), known(calm)),
        )
        for run, slow, calm in examined
    )
    return replace(period.history(tallies), episodes=found, more_episodes=len(runs) - len(found))


@with_session
async def get_drive_history(
    session: Session, node: int, since: float, until: float | None = None
) -> History:
    """Return the load of a node, which may be down or removed. Times are as for a disk.

    Raises:
        UsageError: the history does not cover that time, or nothing is known of such a node.
    """
    cluster_map = await session.cluster_map()
    period = _Period(session, cluster_map, since, until)
    steps = await period.steps(period.ends, [(DRIVE, node)])
    if not steps and node not in cluster_map.nodes:
        raise UsageError(f"there is no node {node}: sheepctl drive list shows all")
    return period.history({at: one.drives[node] for at, one in steps.items() if node in one.drives})


@with_session
async def get_ranking(session: Session, since: float, until: float | None = None) -> Ranking:
    """Return the load and the waits of all drives and disks. Times and errors are as for a disk."""
    cluster_map = await session.cluster_map()
    period = _Period(session, cluster_map, since, until, RANKED_BY_THE_MINUTE_S)
    ends = period.ends
    sums: dict[str, dict[int, Tally]] = {DISK: {}, DRIVE: {}, HELD: {}}
    with progress("reading the history", len(ends), things=True) as advance:
        for first in range(0, len(ends), RANKED_STEPS_AT_ONCE):
            some = ends[first : first + RANKED_STEPS_AT_ONCE]
            new = await period.reader.tallies(period.ring, some)
            sums = {kind: totals([*known.values(), *new], kind) for kind, known in sums.items()}
            advance(len(some))
    labels, seconds = await _labels(session, cluster_map), sum(map(period.seconds, ends))
    drives = tuple(
        Ranked(
            node,
            labels.get(node, "removed"),
            sums[DRIVE].get(node, Tally(DRIVE, node)).point(ends[-1], seconds),
            sums[HELD].get(node, Tally(HELD, node)).waited_us / 1e6,
        )
        for node in sorted({*sums[DRIVE], *sums[HELD]})
    )
    disks = tuple(
        Ranked(one.id, one.name, one.point(ends[-1], seconds), one.waited_us / 1e6)
        for one in by_importance(list(sums[DISK].values()))
    )
    return Ranking(ends[0] - period.ring.step_s, ends[-1], drives, disks, period.reader.problems)


async def _labels(session: Session, cluster_map: ClusterMap) -> dict[int, str]:
    drives = await drives_with(session, cluster_map, {})
    return {node: drive.label for node, drive in drives.items()}


class _Period:
    """The steps that a question is about, in the finest ring that still has them all."""

    def __init__(
        self,
        session: Session,
        cluster_map: ClusterMap,
        since: float,
        until: float | None,
        longest_in_minutes_s: float = BY_THE_MINUTE_S,
    ) -> None:
        self._now = now = session.catalog.records.clock()
        until = now if until is None else min(until, now)
        if not since < until:
            raise UsageError("the time to look at must begin in the past, and before its end")
        if until <= now - KEPT_S:
            raise UsageError("the history of disks and drives goes back only a week")
        is_fine = now - since <= BY_THE_MINUTE_S and until - since <= longest_in_minutes_s
        self.ring = MINUTES if is_fine else QUARTERS
        self.ends = list(step_ends(self.ring, max(since, now - KEPT_S), until))
        self.reader = HistoryReader(session, cluster_map)

    def seconds(self, at: int) -> float:
        """Return how long a step has lasted. The last one may not be over."""
        return max(TALLY_EVERY_S, self.ring.step_s - max(0.0, at - self._now))

    async def steps(self, ends: list[int], subjects: Subjects = ()) -> dict[int, Step]:
        """Fetch those of the steps that have reports."""
        wanted = sorted(set(ends))
        found: dict[int, list[Report]] = {}
        with progress("reading the history", len(wanted), things=True) as advance:
            for first in range(0, len(wanted), STEPS_AT_ONCE):
                some = wanted[first : first + STEPS_AT_ONCE]
                found |= await self.reader.read(self.ring, some, subjects)
                advance(len(some))
        return {at: Step(reports, self.seconds(at)) for at, reports in found.items()}

    async def samples_of_week(self, subjects: Subjects) -> list[Tally]:
        """Fetch tallies from all times of day. In the period itself, every step may be slow."""
        ends = step_ends(QUARTERS, self._now - KEPT_S, self._now)[::-7]
        return await self.reader.tallies(QUARTERS, ends, subjects)

    def history(self, tallies: Mapping[int, Tally]) -> History:
        """Turn one subject's tallies into points."""
        points = tuple(one.point(at, self.seconds(at)) for at, one in tallies.items())
        span = self.ring._replace(steps=len(self.ends))
        return History(span, self.ends[-1], points, self.reader.problems)
