"""Ctrl-C in an async command.

Python raises KeyboardInterrupt between any two instructions. In the cluster's client that leaves,
say, a write counted but never sent, and the flush that closes the disk waits for ever. So there it
is put off until the command's next await. Elsewhere it is raised at once, since a command may block
in a prompt, a pipe or another program.
"""

from __future__ import annotations

import inspect
import signal
import threading
from collections.abc import Awaitable, Callable
from traceback import walk_stack
from types import FrameType
from typing import TypeVar

import trio

_Result = TypeVar("_Result")
_CLIENT = tuple(
    f"sheepfs.{name}"
    for name in ("cluster", "volume", "replication", "net", "metadata", "admin.transfer.access")
)


async def interruptible(command: Callable[[], Awaitable[_Result]]) -> _Result:
    """Run a command as trio's main task."""
    trios = signal.getsignal(signal.SIGINT)
    if not callable(trios) or threading.current_thread() is not threading.main_thread():
        return await command()

    @trio.lowlevel.enable_ki_protection
    def handle(number: int, frame: FrameType | None) -> None:
        modules = (each.f_globals.get("__name__", "") for each, _ in walk_stack(frame))
        must_wait = any(module.startswith(_CLIENT) for module in modules)
        # Trio puts it off if the frame is protected, as this one is.
        trios(number, inspect.currentframe() if must_wait else frame)

    signal.signal(signal.SIGINT, handle)
    try:
        return await command()
    finally:
        signal.signal(signal.SIGINT, trios)
