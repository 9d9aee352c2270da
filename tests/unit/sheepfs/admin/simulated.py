"""Run a test of the API against a simulated cluster."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from functools import wraps

import pytest

from sheepfs.admin.base.client import Client
from sheepfs.admin.disks.open_vdi import open_vdi
from sheepfs.core.errors import SheepError
from sim.two_hosts import Two, tell_two

MIB = 1 << 20


def simulated(story: Callable[[Client, Two], Awaitable[None]]) -> Callable[[], None]:
    """Run a test beside a mount that holds `v1.raw`, whose first block is `a`."""

    async def told(two: Two) -> None:
        await story(Client.over(two.other, await two.other.catalog.config()), two)

    @wraps(story, assigned=("__name__", "__doc__"))
    def test() -> None:
        tell_two(told)

    del test.__wrapped__  # pytest would take the story's arguments for fixtures.
    return test


async def code_of(call: Awaitable[object]) -> str:
    with pytest.raises(SheepError) as raised:
        await call
    return raised.value.code


async def read(client: Client, item: str | int, offset: int, length: int) -> bytes:
    async with open_vdi(client, item) as opened:
        return await opened.read(offset, length)
