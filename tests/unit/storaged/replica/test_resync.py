"""The pace of resyncing an object; what it does is tested with whole clusters."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import trio
from trio.testing import MockClock

from sheepfs.core.errors import RetryableError, SheepError
from storaged.replica.local import RETRY_DELAY_S
from storaged.replica.resync_from_peer import Resyncer


class Stuck(Resyncer):
    """No peer can give anything yet."""

    def __init__(self) -> None:
        local: Any = SimpleNamespace(gate=None, peers=None, map_changed=trio.Event())
        requests: Any = None
        super().__init__(local, requests, rebaser=None, tokens={})
        self.tries = 0

    async def try_once(
        self, oid: int, source: int | None = None, *, exact: bool = False
    ) -> SheepError | None:
        self.tries += 1
        await trio.lowlevel.checkpoint()
        assert self.tries < 100, "it asks without a pause"
        return RetryableError("not yet")


async def test_an_object_that_no_peer_can_give_yet_is_asked_for_now_and_then(
    autojump_clock: MockClock,
) -> None:
    resyncer = Stuck()
    with trio.move_on_after(10.5 * RETRY_DELAY_S):
        await resyncer.resync(1)
    assert 10 <= resyncer.tries <= 12
    assert not resyncer.asking
