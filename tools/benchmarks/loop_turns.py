"""A storage daemon that notes how long its event loop is busy with one thing.

`python -m benchmarks.loop_turns FILE ARGUMENTS-OF-THE-DAEMON` writes a line of JSON to
FILE for each turn of a task that takes long: no request and nothing else goes on meanwhile.
"""

from __future__ import annotations

import json
import sys
import time
from functools import partial
from pathlib import Path
from typing import Any, TextIO
from unittest.mock import patch

import trio

from sheepfs.runtime import poller
from storaged import __main__ as main

WORTH_NOTING_MS = 1.0


class Turns(poller.Poller):
    """Notes long turns, in processor time: on a busy machine the clock tells of others, too."""

    def __init__(self, file: TextIO) -> None:
        super().__init__()
        self._file = file
        self._began = 0
        self._wait = self._between_rounds

    def before_task_step(self, task: trio.lowlevel.Task) -> None:
        """A task goes on."""
        self._began = time.thread_time_ns()

    def after_task_step(self, task: trio.lowlevel.Task) -> None:
        """It waits for something, or has ended."""
        self._note(task.name)

    def serve(self, events: list[tuple[int, int]], until: float = 0) -> None:
        """Requests are handled between the turns of tasks."""
        self._began = time.thread_time_ns()
        super().serve(events, until)
        self._note("requests")

    def _between_rounds(self, timeout_s: float, most: int) -> list[tuple[int, int]]:
        self._note("requests")
        self._began = time.thread_time_ns()
        return self._epoll.poll(timeout_s, most)

    def _note(self, what: str) -> None:
        took_ms = (time.thread_time_ns() - self._began) / 1e6
        if took_ms >= WORTH_NOTING_MS:
            self._file.write(json.dumps({"ms": took_ms, "task": what}) + "\n")
            self._file.flush()


def longest(file: Path, since: int) -> tuple[dict[str, Any], int]:
    """Return the longest turn noted in `file` behind `since` bytes, and how long the file is."""
    text = file.read_bytes()
    lines = [json.loads(line) for line in text[since:].splitlines()]
    return max(lines, key=lambda line: line["ms"], default={"ms": 0, "task": ""}), len(text)


if __name__ == "__main__":
    with (
        open(sys.argv.pop(1), "a") as notes,
        patch.object(poller, "Poller", partial(Turns, notes)),
    ):
        main.run()
