"""A chore that a thread repeats while a benchmark runs."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from threading import Event


@contextmanager
def repeating(chore: Callable[[], None], pause_s: float) -> Iterator[None]:
    """Call `chore` at once, and after each pause. If it fails, raise its error at the end."""
    is_over = Event()

    def repeat() -> None:
        chore()
        while not is_over.wait(pause_s):
            chore()

    with ThreadPoolExecutor(1) as thread:
        try:
            running = thread.submit(repeat)
            yield
        finally:
            is_over.set()
        running.result()
