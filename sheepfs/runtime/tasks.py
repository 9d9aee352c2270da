"""Running operations concurrently, with a limit on those in flight and results in order."""

from __future__ import annotations

import time
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Iterable, Iterator
from contextlib import aclosing, asynccontextmanager, contextmanager
from typing import TypeVar

import trio

from sheepfs.runtime import poller

Item = TypeVar("Item")
Result = TypeVar("Result")


def wall_clock() -> float:
    """Return seconds since 1970.

    For default arguments: `time.time` there would stay the real clock in a simulation.
    """
    return time.time()


def tick_after(seconds: float) -> float:
    """Return the deadline that is `seconds` away, rounded to a tick of at most one second.

    Periodic tasks share these ticks, so an idle process wakes up once for all of them.
    """
    tick_s = min(seconds, 1.0)
    return round(trio.current_time() / tick_s) * tick_s + seconds


def until_tick(seconds: float) -> float:
    """Return the delay until `tick_after(seconds)`, for a timer of the poller."""
    return tick_after(seconds) - trio.current_time()


async def sleep_about(seconds: float) -> None:
    """Sleep until `tick_after(seconds)`."""
    await poller.sleep_until(tick_after(seconds))


async def gather(
    work: Callable[[Item], Awaitable[Result]], items: list[Item]
) -> list[tuple[Item, Result]]:
    """Do `work` for all items concurrently; return (item, result) in their order.

    Raises:
        What `work` raises first; the others are cancelled.
    """
    results: dict[int, Result] = {}

    async def one(number: int, item: Item) -> None:
        results[number] = await work(item)

    with plain_errors():
        async with trio.open_nursery() as nursery:
            for number, item in enumerate(items):
                nursery.start_soon(one, number, item)
    return [(item, results[number]) for number, item in enumerate(items)]


async def for_each(
    work: Callable[[Item], Awaitable[None]], items: Iterable[Item], limit: int
) -> None:
    """Do `work` for all items, up to `limit` at a time; `items` is consumed lazily.

    Raises:
        What `work` raises first; the others are cancelled.
    """
    queue = iter(items)

    async def worker() -> None:
        for item in queue:
            await work(item)

    with plain_errors():
        async with trio.open_nursery() as nursery:
            for _ in range(limit):
                nursery.start_soon(worker)


@asynccontextmanager
async def in_order(
    work: Callable[[Item], Awaitable[Result]], items: AsyncGenerator[Item, None], limit: int
) -> AsyncIterator[AsyncIterator[Result]]:
    """Do `work` for items as they come, up to `limit` ahead of the consumer.

    An error, of `items` or of `work`, cancels the rest and comes out of the block as itself.
    """
    # Limit items that were started but not yet consumed: those occupy memory.
    slots = trio.Semaphore(limit)
    # None marks a successful end. Closing the channel instead would look like success to the
    # consumer before an error has cancelled it.
    send, receive = trio.open_memory_channel[tuple[trio.Event, list[Result]] | None](limit)

    async def one(item: Item, done: trio.Event, box: list[Result]) -> None:
        box.append(await work(item))
        done.set()

    async def feed(nursery: trio.Nursery) -> None:
        async with aclosing(items):
            async for item in items:
                await slots.acquire()
                done, box = trio.Event(), list[Result]()
                nursery.start_soon(one, item, done, box)
                await send.send((done, box))
        await send.send(None)

    async def results() -> AsyncGenerator[Result, None]:
        while (entry := await receive.receive()) is not None:
            done, box = entry
            await done.wait()
            yield box.pop()
            slots.release()

    with plain_errors(), send, receive:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(feed, nursery)
            async with aclosing(results()) as taken:
                yield taken
            nursery.cancel_scope.cancel()


@contextmanager
def plain_errors() -> Iterator[None]:
    """Raise the first error of a group that comes out of the block, instead of the group."""
    try:
        yield
    except BaseExceptionGroup as group:
        error = first_error(group)
        if notes := notes_of(group):
            error.__notes__ = notes
        raise error from error.__cause__


def notes_of(error: BaseException) -> list[str]:
    """Return the notes of an error, of its causes and of the errors it groups, each once."""
    errors = [error]
    for each in errors:
        members = each.exceptions if isinstance(each, BaseExceptionGroup) else ()
        errors += [e for e in (*members, each.__cause__) if e is not None and e not in errors]
    return list(dict.fromkeys(note for each in errors for note in getattr(each, "__notes__", ())))


def first_error(error: BaseException) -> BaseException:
    """Return the first error inside of (nested) groups, or the error itself."""
    while isinstance(error, BaseExceptionGroup):
        error = error.exceptions[0]
    return error
