"""A progress bar with rate and time left, for work that takes longer than a second."""

from __future__ import annotations

import contextlib
import sys
import time
from collections.abc import Iterator
from contextvars import ContextVar

from sheepfs.admin.base.text import printable
from sheepfs.runtime.feedback import Moved

AFTER_S = 1.0
HIDDEN = ContextVar("HIDDEN", default=False)
"""Whether bars are suppressed, as with --json."""


@contextlib.contextmanager
def progress(title: str, total_bytes: int | None, things: bool = False) -> Iterator[Moved]:
    """Show a bar on a terminal (standard error); elsewhere nothing.

    Args:
        total_bytes: None when it is not known in advance.
        things: count items instead of bytes.
    """
    if HIDDEN.get() or not sys.stderr.isatty():
        yield lambda _count: None
        return
    from rich.console import Console
    from rich.progress import (
        BarColumn,
        DownloadColumn,
        MofNCompleteColumn,
        Progress,
        ProgressColumn,
        TextColumn,
        TimeRemainingColumn,
        TransferSpeedColumn,
    )

    counts: tuple[ProgressColumn, ...] = (MofNCompleteColumn(),)
    if not things:
        counts = (DownloadColumn(binary_units=True), TransferSpeedColumn())
    columns = (
        TextColumn("{task.description}", markup=False),
        BarColumn(),
        *counts,
        TimeRemainingColumn(),
    )
    bar = Progress(*columns, console=Console(stderr=True), transient=True)
    task = bar.add_task(printable(title), total=total_bytes)
    began = time.monotonic()
    shown = False

    def moved(count: int) -> None:
        nonlocal shown
        bar.update(task, advance=count)
        if not shown and time.monotonic() - began > AFTER_S:
            shown = True
            bar.start()

    try:
        yield moved
    finally:
        if shown:
            bar.stop()
