"""The command `sheepctl cluster history`."""

from __future__ import annotations

from argparse import Namespace
from collections.abc import Sequence

from sheepctl.output import print_json, print_table
from sheepfs.api.analysis.history import FIGURES, columns, pace
from sheepfs.api.client import open_client
from sheepfs.api.traffic import get_history
from sheepfs.core.curves import SPANS

WIDTH = 60
"""Characters of a curve."""
_BARS = " ▁▂▃▄▅▆▇█"


async def cluster_history(arguments: Namespace) -> int:
    async with open_client(arguments) as client:
        now = client.catalog.records.clock()
        curves = await get_history(client)
    span = next(span for span in SPANS if span.name == arguments.span)
    points, full = curves[span.name], pace(curves)
    if arguments.json:
        content = {"span": span.name, "step_s": span.step_s, "full_in_s": full and full.left_s}
        print_json({**content, "points": [one.content() for one in points]})
        return 0
    if not points:
        print("nothing is known yet: the storage daemons write a first point within two minutes")
        return 0
    rows = []
    for figure in FIGURES:
        for line in figure.lines:
            values = [value for one in points if (value := line.value(one)) is not None] or [0.0]
            curve = draw(columns(points, span, now, line.value))
            rows.append(
                (
                    f"{figure.name.lower()}, {line.name}",
                    *map(figure.say, (sum(values) / len(values), max(values), values[-1])),
                    f"|{curve}|",
                )
            )
    print_table(("", ">MEAN", ">MOST", ">LAST", f"THE LAST {span.name.upper()}"), rows)
    if full:
        print(f"the drives will be {full}")
    return 0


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
