"""When a disk was slow, according to the history. Pure."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass

from sheepfs.admin.health.history.slow_causes import Cause as Cause
from sheepfs.core.tallies import Tally

SLOWER = 3
"""Requests are slow if their mean time is this many times the disk's usual one."""
USUAL_US = (500, 20_000)
"""Bounds of the usual time. Below, a cache has answered. Above, the disk has always been slow."""
LEAST_LOST_S = 0.5
"""In a minute, for it to count as slow."""
MOST_EPISODES = 20
EXAMINED_STEPS = 4
"""Of a long episode, besides its worst step."""


@dataclass(frozen=True, slots=True)
class Episode:
    """Consecutive steps of the history in which a disk was slow.

    Attributes:
        start: seconds since 1970, as is `end`.
        hosts: where the disk was in use.
        waited_s: an estimate of the time that it lost.
        worst_s: the time of its longest request.
        causes: the likeliest first.
    """

    start: int
    end: int
    hosts: tuple[str, ...]
    waited_s: float
    worst_s: float
    causes: tuple[Cause, ...]


def usual_times(tallies: Collection[Tally]) -> list[float]:
    """Return the mean microseconds of a read, a write and a flush in a disk's better steps."""
    least, most = USUAL_US
    usual = []
    for kind in range(3):
        times = (one.times[kind] for one in tallies)
        means = sorted(took_us / count for count, took_us in times if count)
        usual.append(min(max(means[len(means) // 10], least), most) if means else most)
    return usual


def lost_time(steps: Mapping[int, Tally], usual: Sequence[float], step_s: int) -> dict[int, float]:
    """Return the seconds that a disk lost in each of its slow steps, by the step's end."""
    lost = {}
    for at, tally in steps.items():
        delay_s = sum(
            (took_us - count * usual_us) / 1e6
            for (count, took_us), usual_us in zip(tally.times, usual, strict=True)
            if took_us > SLOWER * count * usual_us
        )
        if delay_s < LEAST_LOST_S * step_s / 60:
            delay_s = 0.0
        # Requests wait side by side, so their delays may add up to more than the step.
        lost_s = min(step_s, max(delay_s, tally.waited_us / 1e6, tally.limited_us / 1e6))
        if lost_s >= LEAST_LOST_S:
            lost[at] = lost_s
    return lost


def slow_runs(lost: Mapping[int, float], step_s: int) -> list[list[int]]:
    """Return the runs of consecutive slow steps, the worst run first."""
    runs: list[list[int]] = []
    for at in sorted(lost):
        if at - step_s in lost:
            runs[-1].append(at)
        else:
            runs.append([at])
    return sorted(runs, key=lambda run: sum(lost[at] for at in run), reverse=True)


def steps_to_examine(run: Sequence[int], lost: Mapping[int, float]) -> list[int]:
    """Return a run's worst step, and a few from all along it: its cause may have changed."""
    last = len(run) - 1
    spread = (run[last * number // (EXAMINED_STEPS - 1)] for number in range(EXAMINED_STEPS))
    return sorted({max(run, key=lost.__getitem__), *spread}, key=lambda at: (-lost[at], at))


def calm_steps(run: Sequence[int], calm: Collection[int]) -> list[int]:
    """Return the steps that a run is compared with: the nearest in which the disk was fast."""
    return sorted(calm, key=lambda at: max(run[0] - at, at - run[-1]))[:2]
