"""The command `sheepctl cluster history`."""

from __future__ import annotations

from argparse import Namespace
from collections.abc import Mapping, Sequence

from sheepctl.commandline.cluster import DefaultSpan
from sheepctl.output import print_json, print_table, say
from sheepfs.admin.base.client import open_client
from sheepfs.admin.base.names import find_either
from sheepfs.admin.base.text import moment, printable, some_of
from sheepfs.admin.health.history import charts
from sheepfs.admin.health.history.charts import Figure
from sheepfs.admin.health.history.history import (
    History,
    Ranked,
    Ranking,
    get_disk_history,
    get_drive_history,
    get_ranking,
)
from sheepfs.admin.health.history.traffic import get_history
from sheepfs.core.curves import DAY, HOUR, MONTH, SPANS, CurvePoint, Span
from sheepfs.core.errors import UsageError
from sheepfs.runtime import units
from sheepfs.runtime.tasks import wall_clock

WIDTH = 60
"""Characters of a curve."""
TOP_DISKS = 20
_BARS = " ▁▂▃▄▅▆▇█"
_SPANS = {span.name: span for span in SPANS}


async def cluster_history(arguments: Namespace) -> int:
    # Programs for earlier releases pass none of these.
    unset = {"disk": None, "node": None, "top": False, "since": None, "until": None}
    arguments = Namespace(**unset | vars(arguments))
    subjects = sum((arguments.disk is not None, arguments.node is not None, arguments.top))
    if subjects > 1:
        raise UsageError("give only one of --disk, --node and --top")
    if subjects:
        return await _show_details(arguments)
    if arguments.since is not None or arguments.until is not None:
        raise UsageError("--since and --until need one of --disk, --node and --top")
    return await _show_cluster(arguments)


async def _show_cluster(arguments: Namespace) -> int:
    async with open_client(arguments) as client:
        now = client.catalog.records.clock()
        curves = await get_history(client)
    span = _SPANS[arguments.span]
    points, full = curves[span.name], charts.pace(curves)
    if arguments.json:
        content = {"span": span.name, "step_s": span.step_s, "full_in_s": full and full.left_s}
        print_json({**content, "points": [one.content() for one in points]})
        return 0
    if not points:
        wait = "two minutes" if span is HOUR else units.format_duration(span.step_s)
        print(f"nothing is known yet: the storage daemons write a first point within {wait}")
        return 0
    _print_curves(charts.FIGURES, points, span, now, f"THE LAST {span.name.upper()}")
    if full:
        print(f"the drives will be {full}")
    if max(one.worst_s for one in points) >= 1:
        print("requests have taken over a second: --top shows whose, and --disk NAME why")
    return 0


async def _show_details(arguments: Namespace) -> int:
    since, until = _period(arguments)
    node = None if arguments.node is None else units.parse_count(arguments.node, "--node", least=1)
    found: History | Ranking
    async with open_client(arguments) as client:
        if arguments.top:
            name, found = "any disk or drive", await get_ranking(client, since, until)
        elif node:
            name, found = f"node {node}", await get_drive_history(client, node, since, until)
        else:
            name, record = await find_either(client.catalog, arguments.disk)
            found = await get_disk_history(client, record.id, since, until)
    if arguments.json:
        print_json(found.content())
        return 0
    _tell_problems(found.problems)
    period = f"from {moment(found.since)} to {moment(found.until)}"
    if isinstance(found, Ranking) and (found.drives or found.disks):
        print(f"means and waits {period}")
        _print_ranking(found)
    elif isinstance(found, History) and found.points:
        if not node:
            _print_episodes(name, found)
        _print_curves(charts.LOAD_FIGURES, found.points, found.span, found.until, period.upper())
    else:
        print(printable(f"no requests of {name} are recorded {period}"))
    return 0


def _period(arguments: Namespace) -> tuple[float, float]:
    """Return the start and the end of the time that the user asks about."""
    if arguments.span == MONTH.name:
        raise UsageError("the history of disks and drives goes back only a week: use `week`")
    is_typed = not isinstance(arguments.span, DefaultSpan)
    if is_typed and arguments.since is not None:
        raise UsageError(f"give either `{arguments.span}` or --since")
    until = wall_clock()
    if arguments.until is not None:
        until = min(until, units.parse_period(arguments.until, "--until").start)
    if arguments.since is None:
        return until - (_SPANS[arguments.span] if is_typed else DAY).length_s, until
    return units.parse_since(arguments.since, "--since"), until


def _tell_problems(problems: Mapping[int, str]) -> None:
    if problems:
        nodes = some_of([f"node {node} ({why})" for node, why in problems.items()])
        say(f"not read: {nodes}. Each part of the history has copies on up to three hosts")


def _print_episodes(name: str, history: History) -> None:
    count = len(history.episodes) + history.more_episodes
    verdicts = {0: "was not slower than usual", 1: "was slow once"}
    verdict = verdicts.get(count, f"was slow {count} times")
    step_s = history.span.step_s
    recorded = units.format_duration(len(history.points) * step_s)
    first = history.points[0].at - step_s
    print(printable(f"{name} {verdict} in {recorded} of recorded use since {moment(first)}"))
    if history.more_episodes:
        print(f"these are the {len(history.episodes)} worst; --since and --until show others")
    for one in history.episodes:
        is_same_day = moment(one.start, "%F") == moment(one.end, "%F")
        end = moment(one.end, "%H:%M") if is_same_day else moment(one.end)
        longest = charts.format_latency(one.worst_s) if one.worst_s else "unanswered"
        print(
            f"\n{moment(one.start)} to {end} on {printable(', '.join(one.hosts))}:"
            f" waited about {_format_wait(one.waited_s)}, longest request {longest}"
        )
        for cause in one.causes:
            print(f"  {printable(cause.text)}")
    print()


def _format_wait(seconds: float) -> str:
    return units.format_duration(seconds) if seconds >= 10 else f"{seconds:.1f} s"


def _print_ranking(ranking: Ranking) -> None:
    def figures(one: Ranked) -> tuple[str, ...]:
        load = one.load
        return (
            f"{charts.format_count(load.requests + load.flushes)}/s",
            f"{units.format_size(load.read_bytes + load.written_bytes)}/s",
            charts.format_latency(load.latency_s) if load.latency_s else "-",
            charts.format_latency(load.flush_latency_s) if load.flush_latency_s else "-",
            charts.format_latency(load.worst_s),
            _format_wait(one.waited_s) if one.waited_s else "-",
        )

    titles = (">REQUESTS", ">TRAFFIC", ">LATENCY", ">FLUSH", ">LONGEST")
    print()
    print_table(
        ("NODE", *titles, ">HELD VMS UP", "DRIVE"),
        [(one.id, *figures(one), one.name) for one in ranking.drives],
    )
    print()
    print_table(
        ("DISK", *titles, ">LONG WAITS"),
        [(one.name, *figures(one)) for one in ranking.disks[:TOP_DISKS]],
    )
    if more := ranking.disks[TOP_DISKS:]:
        print(f"and {len(more)} more: --json lists all")


def _print_curves(
    figures: Sequence[Figure], points: Sequence[CurvePoint], span: Span, until: float, title: str
) -> None:
    rows = []
    for figure in figures:
        for line in figure.lines:
            values = [value for one in points if (value := line.value(one)) is not None] or [0.0]
            curve = draw(charts.columns(points, span, until, line.value))
            rows.append(
                (
                    f"{figure.name.lower()}, {line.name}",
                    *map(figure.say, (sum(values) / len(values), max(values), values[-1])),
                    f"|{curve}|",
                )
            )
    print_table(("", ">MEAN", ">MOST", ">LAST", title), rows)


def draw(values: Sequence[float | None]) -> str:
    """Draw a curve as a line of text, blank where there is no data."""
    each = -(-len(values) // WIDTH)
    known = [
        [one for one in values[first : first + each] if one is not None]
        for first in range(0, len(values), each)
    ]
    highest = max((max(some) for some in known if some), default=0) or 1
    return "".join(
        _BARS[1 + round(max(some) / highest * (len(_BARS) - 2))] if some else _BARS[0]
        for some in known
    )
