"""How long the mount tries to reach its cluster."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any, cast

import pytest
import trio

from sheepfs.core.errors import UnreachableError
from sheepfs.mount.__main__ import _connected, parse
from sheepfs.runtime.journal import Journal


@pytest.mark.parametrize(("wait_s", "comes"), [(0, False), (20, False), (60, True)])
async def test_after_a_power_cut_it_waits_as_long_as_it_is_told(
    wait_s: int, comes: bool, autojump_clock: trio.testing.MockClock
) -> None:
    """Else libvirt starts virtual machines whose disks are not there yet."""
    settings = parse(["/mnt/vdis", "--wait", str(wait_s)])

    @asynccontextmanager
    async def connect(*_: object) -> AsyncIterator[str]:
        await trio.sleep(6)
        if trio.current_time() < 40:
            raise UnreachableError("no etcd")
        yield "the cluster"

    async def run() -> str:
        async with _connected(settings, cast(Any, connect), "me", Journal()) as found:
            return str(found)

    if comes:
        assert await run() == "the cluster"
    else:
        with pytest.raises(UnreachableError, match="no etcd"):
            await run()
        assert trio.current_time() < wait_s + 10
