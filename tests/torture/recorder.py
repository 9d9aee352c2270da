"""What the threads of a run share: its history, its counters and its first failure."""

from __future__ import annotations

import itertools
import sys
import threading
import time
import traceback
from collections import Counter
from collections.abc import Callable
from datetime import UTC, datetime
from typing import TextIO


class Recorder:
    """Thread-safe.

    Attributes:
        ended: set at the first failure, and when the run is over.
        calm_since: monotonic time since which the cluster is healthy; infinite during a fault.
        busy_until: monotonic time after which the workloads begin nothing new.
    """

    def __init__(self, history: TextIO) -> None:
        self.counts: Counter[str] = Counter()
        self.faults: Counter[str] = Counter()
        self.write_numbers = itertools.count(1)
        self.failure: tuple[str, Exception] | None = None
        self.ended = threading.Event()
        self.started = self.last_step = self.calm_since = time.monotonic()
        self.busy_until = float("inf")
        self._history = history
        self._lock = threading.Lock()

    @property
    def is_resting(self) -> bool:
        """Whether the workloads pause for now."""
        return time.monotonic() > self.busy_until

    def note(self, text: str, count: str | None = None) -> None:
        """Add a line to the history, and one to a counter."""
        thread = threading.current_thread().name
        with self._lock:
            if not self.ended.is_set():
                self._history.write(f"{datetime.now(UTC):%H:%M:%S.%f} {thread} {text}\n")
                if count:
                    self.counts[count] += 1

    def add(self, counts: Counter[str]) -> None:
        """Add to several counters."""
        with self._lock:
            self.counts.update(counts)

    def step(self, text: str) -> None:
        """Show progress."""
        self.last_step = time.monotonic()
        self.note(f"== {text}")
        if not self.ended.is_set():
            print(f"{self.last_step - self.started:5.0f} s  {text}", file=sys.stderr, flush=True)

    def end(self, error: Exception | None = None) -> None:
        """End the run. Later errors are only consequences, and are ignored."""
        if error:
            self.note("".join(traceback.format_exception(error)))
        with self._lock:
            if error and not self.ended.is_set():
                self.failure = threading.current_thread().name, error
            self.ended.set()

    def spawn(self, name: str, work: Callable[[], None]) -> threading.Thread:
        """Start a thread whose exception ends the run."""

        def guarded() -> None:
            try:
                work()
            except Exception as error:
                self.end(error)

        thread = threading.Thread(target=guarded, name=name, daemon=True)
        thread.start()
        return thread
