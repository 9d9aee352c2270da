"""How callers wait when the store is not ready (docs/internals/engine.md#waiting)."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any, TypeAlias, TypeVar, TypeVarTuple

import trio

from sheepfs.core.errors import RetryableError, SheepError

_Result = TypeVar("_Result")
_Arguments = TypeVarTuple("_Arguments")
Retry: TypeAlias = Callable[[SheepError | None], None]
"""Repeats a call at once, or gives it up with an error."""


class NotReadyError(RetryableError):
    """A call has changed nothing, because the drive has to do something first.

    `prepare` starts that work. It calls back in the event loop when the call can be repeated.
    """

    def __init__(self, prepare: Callable[[Retry], None]) -> None:
        super().__init__("the store is busy")
        self.prepare = prepare


async def ask(
    operation: Callable[[*_Arguments, Callable[[_Result | SheepError], None]], None],
    *arguments: *_Arguments,
) -> _Result:
    """Await the callback of a segment store's operation. Cancellation: the operation goes on."""
    send, receive = trio.open_memory_channel[_Result | SheepError](1)
    operation(*arguments, send.send_nowait)
    if isinstance(reply := await receive.receive(), SheepError):
        raise reply
    return reply


async def when_ready(call: Callable[[*_Arguments], _Result], *arguments: *_Arguments) -> _Result:
    """Repeat a call until it raises no NotReadyError; no checkpoint if the first succeeds.

    Cancellation: the call has happened, or never will.
    """
    try:
        return call(*arguments)
    except NotReadyError as error:
        prepare = error.prepare
    # Emptied at the end: `retry` refers to itself, and would keep the call's data in memory until
    # the next garbage collection.
    wanted: list[Callable[..., _Result]] = [partial(call, *arguments)]

    def retry(reply: Callable[[Any], None], failure: SheepError | None) -> None:
        try:
            if wanted:
                reply(failure or wanted[0]())
        except NotReadyError as error:
            error.prepare(partial(retry, reply))
        except SheepError as error:
            reply(error)

    def start(reply: Callable[[_Result | SheepError], None]) -> None:
        prepare(partial(retry, reply))

    try:
        return await ask(start)
    finally:
        wanted.clear()


async def change_if(
    is_due: Callable[[int], object], change: Callable[[int], None], oid: int
) -> bool:
    """Change an object if a condition holds at that moment; return whether it did."""

    def attempt() -> bool:
        if due := bool(is_due(oid)):
            change(oid)
        return due

    return await when_ready(attempt)
