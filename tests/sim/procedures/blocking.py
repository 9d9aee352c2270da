"""Lets a command block, as in `systemctl start`, while the rest of the simulation goes on.

Always holds: only one thread runs at a time. A further thread is merely a second call stack, so the
order of events is still the seed's.
"""

from __future__ import annotations

import sys
import threading
import types
from collections.abc import Awaitable, Callable, Coroutine
from contextvars import copy_context
from functools import partial
from queue import SimpleQueue
from typing import Any

import outcome
from trio import CancelScope
from trio._core._run import GLOBAL_RUN_CONTEXT

_HERE = threading.local()


class _Stack:
    """A thread that runs in place of the current task."""

    def __init__(self, *, is_main: bool) -> None:
        self.is_main = is_main
        self.inbox, self.outbox = SimpleQueue(), SimpleQueue()
        trios = dict(vars(GLOBAL_RUN_CONTEXT)), sys.get_asyncgen_hooks()
        serve = partial(copy_context().run, self._serve, *trios)
        threading.Thread(target=serve, daemon=True).start()

    def __enter__(self) -> _Stack:
        return self

    def __exit__(self, *_: object) -> None:
        self.inbox.put(None)

    def _serve(self, run_context: dict[str, Any], hooks: tuple) -> None:
        """Take over what trio keeps for its own thread, and call functions until there is none."""
        vars(GLOBAL_RUN_CONTEXT).update(run_context)
        sys.set_asyncgen_hooks(*hooks)
        _HERE.stack = self
        while function := self.inbox.get():
            self.outbox.put(outcome.capture(function))

    async def call(self, function: Callable[[], Any]) -> Any:
        self.inbox.put(function)
        while not isinstance(asked := self.outbox.get(), outcome.Outcome):
            with CancelScope(shield=True):  # What blocks cannot be cancelled.
                self.inbox.put(await outcome.acapture(asked))
        return asked.unwrap()


def block_on(work: Callable[[], Awaitable[Any]]) -> Any:
    """Wait for async work, in code that `run_blocking` or `run_async` has called."""
    _HERE.stack.outbox.put(work)
    return _HERE.stack.inbox.get().unwrap()


def is_main_task() -> bool:
    """Return whether this code runs directly in the task of a `run_async`."""
    return hasattr(_HERE, "stack") and _HERE.stack.is_main


async def run_blocking(function: Callable[[], Any]) -> Any:
    """Call a function that may use `block_on`."""
    with _Stack(is_main=False) as stack:
        return await stack.call(function)


async def run_async(coroutine: Coroutine[Any, Any, Any]) -> Any:
    """Await a coroutine that may use `block_on`. Its child tasks may not."""

    def advance(sent: object) -> tuple[bool, Any]:
        try:
            return False, coroutine.send(sent)
        except StopIteration as end:
            return True, end.value

    with _Stack(is_main=True) as stack:
        sent = None
        while True:
            has_ended, value = await stack.call(partial(advance, sent))
            if has_ended:
                return value
            sent = await _to_scheduler(value)


@types.coroutine
def _to_scheduler(request: object):
    return (yield request)
