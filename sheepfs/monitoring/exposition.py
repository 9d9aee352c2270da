"""Metrics as Prometheus reads them.

Source: "Exposition formats" of prometheus.io, text format 0.0.4. Its Python client takes 25 ms for
the figures of 100 VDIs, in the event loop through which their I/O goes; this takes 1 ms.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence

from sheepfs.core.traffic import KINDS, Meter, Traffic

CONTENT_TYPE = "text/plain; version=0.0.4; charset=utf-8"
_WHAT = {"read": "Reads", "write": "Writes", "flush": "Flushes"}
_FIRST, _LAST = 6, 24
_BOUNDS = [repr((1 << exponent) / 1e6) for exponent in range(_FIRST, _LAST + 1)]
"""Upper bounds of a histogram's buckets, in seconds: 64 microseconds to 17 seconds."""


def labels(**values: object) -> str:
    """Return labels as they appear in a sample, without braces; any text may be a value."""
    return ",".join(f'{name}="{_escape(str(value))}"' for name, value in values.items())


def _escape(text: str) -> str:
    return text.replace("\\", "\\\\").replace("\n", "\\n").replace('"', '\\"')


def family(name: str, kind: str, about: str, samples: Iterable[tuple[str, float]]) -> Iterator[str]:
    """Yield the lines of one metric.

    Args:
        name: ends with `_total` for a counter.
        kind: `counter` or `gauge`.
        about: one line of help text.
        samples: (labels, value) of each series.
    """
    yield f"# HELP {name} {about}\n# TYPE {name} {kind}\n"
    for label, value in samples:
        yield f"{name}{{{label}}} {value}\n" if label else f"{name} {value}\n"


def histogram(name: str, about: str, meters: Iterable[tuple[str, Meter]]) -> Iterator[str]:
    """Yield the lines of a histogram of times in seconds: a piece for each series."""
    yield f"# HELP {name} {about}\n# TYPE {name} histogram\n"
    for label, meter in meters:
        yield _series(name, label, meter.buckets, meter.nanoseconds)


def _series(name: str, label: str, buckets: Sequence[int], nanoseconds: int) -> str:
    inside = label + "," if label else ""
    braces = f"{{{label}}}" if label else ""
    lines = []
    seen = sum(buckets[:_FIRST])
    for exponent, bound in enumerate(_BOUNDS, _FIRST):
        seen += buckets[exponent]
        lines.append(f'{name}_bucket{{{inside}le="{bound}"}} {seen}\n')
    count = seen + sum(buckets[_LAST + 1 :])
    lines.append(f'{name}_bucket{{{inside}le="+Inf"}} {count}\n')
    lines.append(f"{name}_sum{braces} {nanoseconds / 1e9!r}\n{name}_count{braces} {count}\n")
    return "".join(lines)


def traffic_metrics(
    prefix: str, of_what: str, rows: Sequence[tuple[str, Traffic]]
) -> Iterator[str]:
    """Yield the metrics of (labels, traffic): counts, bytes, errors and times of each kind."""
    for kind in KINDS:
        what = _WHAT[kind]
        meters: list[tuple[str, Meter]] = [(label, getattr(t, kind)) for label, t in rows]
        name = f"{prefix}_{kind}"
        plural = f"{prefix}_{what.lower()}"
        yield from family(
            f"{plural}_total", "counter", f"{what} of {of_what} that succeeded.",
            ((label, meter.count) for label, meter in meters),
        )  # fmt: skip
        yield from family(
            f"{name}_errors_total", "counter", f"{what} of {of_what} that failed.",
            ((label, meter.errors) for label, meter in meters),
        )  # fmt: skip
        if kind != "flush":
            yield from family(
                f"{name}_bytes_total", "counter", f"Bytes of the {what.lower()} of {of_what}.",
                ((label, meter.bytes) for label, meter in meters),
            )  # fmt: skip
        yield from histogram(f"{name}_seconds", f"How long {what.lower()} took.", meters)
