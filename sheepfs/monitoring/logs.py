"""Logs that an operator can follow: one line for each event, as text or as JSON, never a flood.

An event that programs may look for has fields: `log.info("text", extra=fields(node=3))`. As text
they follow the message as `node=3`; as JSON they are keys of the line.
"""

from __future__ import annotations

import argparse
import json
import logging
import os
import time
from collections.abc import Callable, Iterable
from typing import Any

import trio

from sheepfs.core.quoting import message, printable
from sheepfs.core.traffic import KINDS, Traffic
from sheepfs.runtime.tasks import sleep_about

log = logging.getLogger(__name__)

FORMATS = ("text", "json")
LEVELS = ("debug", "info", "warning", "error")
BURST = 50
"""Lines of one kind within `BURST_S`; those beyond are counted only."""
BURST_S = 10.0
COMPLAIN_S = 30.0
"""A persistent problem, such as an unreachable store, is logged this often (I12)."""
SLOW_EVERY_S = 10.0
SLOW_EXPONENT = 20
"""A request is slow from 2^20 microseconds, about a second."""


class Complaint:
    """A rate-limited warning about a persistent problem: due at once, then every `COMPLAIN_S`."""

    def __init__(self) -> None:
        self._next = float("-inf")

    def due(self) -> bool:
        """Return whether the caller should warn now, and if so restart the interval."""
        now = trio.current_time()
        if now < self._next:
            return False
        self._next = now + COMPLAIN_S
        return True

    def end(self) -> None:
        """Note that the problem is over, so that the next warning is due at once."""
        self._next = float("-inf")


def fields(**values: object) -> dict[str, dict[str, object]]:
    """Return the argument `extra` of a log call."""
    return {"fields": values}


def add_log_options(parser: argparse.ArgumentParser) -> None:
    """Add `--log-format`, `--log-level` and `-v`."""
    parser.add_argument(
        "--log-format",
        choices=FORMATS,
        default="text",
        help="one line of text or of JSON for each event (default: text)",
    )
    parser.add_argument(
        "--log-level",
        choices=LEVELS,
        default="info",
        help="lowest severity to log (default: info)",
    )
    parser.add_argument(
        "-v",
        "--verbose",
        action="store_const",
        const="debug",
        dest="log_level",
        help="log everything",
    )


class TextFormatter(logging.Formatter):
    """`TIME LEVEL module: message key=value …`; a traceback follows on lines of its own."""

    def __init__(self, *, stamped: bool = True, level: bool = True) -> None:
        """`stamped` and `level`: whether the line includes the time and the severity."""
        start = "%(asctime)s " if stamped else ""
        super().__init__(start + ("%(levelname)s " if level else "") + "%(name)s: %(message)s")

    def formatMessage(self, record: logging.LogRecord) -> str:
        """Append the fields to the message, all on one line."""
        values: dict[str, object] = getattr(record, "fields", {})
        line = super().formatMessage(record)
        for key, value in values.items():
            line += f" {key}={_logfmt(value)}"
        return printable(line)

    def format(self, record: logging.LogRecord) -> str:
        """Return the lines; a traceback, too, may quote a file or a peer."""
        return "\n".join(map(message, super().format(record).split("\n")))


def _logfmt(value: object) -> str:
    text = str(value)
    plain = text and text.isprintable() and not set(text) & set(' "=')
    return text if plain else json.dumps(text)


class JsonFormatter(logging.Formatter):
    """`{"time": …, "level": …, "module": …, "message": …, fields …}`."""

    def format(self, record: logging.LogRecord) -> str:
        """Return the line."""
        moment = time.strftime("%Y-%m-%dT%H:%M:%S", time.gmtime(record.created))
        content: dict[str, Any] = {
            "time": f"{moment}.{int(record.msecs):03}Z",
            "level": record.levelname.lower(),
            "module": record.name,
            "message": record.getMessage(),
        }
        if record.exc_info:
            content["exception"] = self.formatException(record.exc_info)
        values: dict[str, object] = getattr(record, "fields", {})
        return json.dumps({**values, **content}, default=str)


class NoFlood(logging.Filter):
    """Limits the rate of lines of one kind (same module and format string)."""

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        super().__init__()
        self._clock = clock
        self._since = clock()
        self._seen: dict[tuple[str, str], int] = {}

    def filter(self, record: logging.LogRecord) -> bool:
        """Return whether a record is logged; the last one before others are left out says so."""
        if record.levelno <= logging.DEBUG:
            return True
        now = self._clock()
        if now >= self._since + BURST_S:
            self._since = now
            self._seen.clear()
        kind = (record.name, str(record.msg))
        count = self._seen[kind] = self._seen.get(kind, 0) + 1
        if count == BURST:
            record.msg = (
                f"{record.getMessage()} (similar messages are suppressed for {BURST_S:g} s)"
            )
            record.args = None
        return count <= BURST


def log_to(handler: logging.Handler, log_format: str, level: str, text: TextFormatter) -> None:
    """Log to `handler` alone from now on.

    Args:
        log_format: `text` or `json`.
        level: one of LEVELS.
        text: how text lines look there.
    """
    handler.setFormatter(JsonFormatter() if log_format == "json" else text)
    handler.addFilter(NoFlood())
    root = logging.getLogger()
    for old in root.handlers[:]:
        root.removeHandler(old)
        old.close()
    root.addHandler(handler)
    # Keep libraries at INFO or above: their details are of no use to an operator.
    root.setLevel(max(logging.INFO, logging.getLevelName(level.upper())))
    for ours in ("sheepfs", "storaged", "__main__"):
        logging.getLogger(ours).setLevel(level.upper())


def log_to_stderr(log_format: str, level: str) -> None:
    """Log to standard error; under systemd the journal adds the time."""
    text = TextFormatter(stamped=not os.environ.get("JOURNAL_STREAM"))
    log_to(logging.StreamHandler(), log_format, level, text)


async def watch_slow(rows: Callable[[], Iterable[tuple[str, Traffic]]]) -> None:
    """Every ten seconds, log the slow requests that completed: a line for each name and kind.

    Args:
        rows: returns (name, statistics).
    """
    before: dict[tuple[str, str], int] = {}
    while True:
        now: dict[tuple[str, str], int] = {}
        for name, traffic in rows():
            for kind in KINDS:
                slow = now[name, kind] = getattr(traffic, kind).slower_than(SLOW_EXPONENT)
                count = slow - before.get((name, kind), 0)
                if count > 0:
                    log.warning(
                        "slow: %d %s requests of %s took longer than 1 s", count, kind, name,
                        extra=fields(event="slow", name=name, operation=kind, count=count),
                    )  # fmt: skip
        before = now
        await sleep_about(SLOW_EVERY_S)
