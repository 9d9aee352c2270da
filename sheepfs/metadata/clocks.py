"""Whether this host's clock may decide that something has expired (I13).

Always holds:
- Whoever destroys something because of a date compares the clocks first, and keeps it while they
  disagree. Code that can measure the age with a monotonic clock does that instead.
- A single node that differs is enough, because the date may have come from that node's host.
"""

from __future__ import annotations

import socket
import time
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from typing import TYPE_CHECKING

import trio

from sheepfs.core.errors import SheepError
from sheepfs.core.wire import Op
from sheepfs.runtime.tasks import gather
from sheepfs.runtime.units import format_duration

if TYPE_CHECKING:
    from sheepfs.net.router import Router

TOLERANCE_S = 600.0
"""Health warns of far less, so that there is time to mend a drifting clock."""
ASK_TIMEOUT_S = 3.0

CompareClocks = Callable[[], Awaitable[str]]
"""Returns the `disagreement` between this host and the nodes."""


def disagreement(offsets_s: Mapping[int, float | None]) -> str:
    """Return why this host's clock cannot be trusted for expiry; empty if it can.

    Args:
        offsets_s: how far each node's clock is ahead of this host's. It is None for a node that
            does not answer, and 0 for one whose release does not tell its time.
    """
    known = {node: offset_s for node, offset_s in offsets_s.items() if offset_s is not None}
    if offsets_s and not known:
        return "no node answers, so the clocks cannot be compared"
    for node, offset_s in sorted(known.items()):
        if abs(offset_s) > TOLERANCE_S:
            amount, side = format_duration(abs(offset_s)), "behind" if offset_s > 0 else "ahead of"
            return f"the clock of {socket.gethostname()} is {amount} {side} that of node {node}"
    return ""


def comparing(router: Router) -> CompareClocks:
    """Return `compare_through` for a program that has just started, and may have only one link."""
    connected_by = trio.current_time() + ASK_TIMEOUT_S

    async def compare() -> str:
        await router.wait_links(max(0.0, connected_by - trio.current_time()))
        return await compare_through(router)

    return compare


async def compare_through(router: Router) -> str:
    """Return the `disagreement`, asking over the links that a mount has."""

    async def offset_of(node: int) -> float | None:
        if link := router.link(node):
            with suppress(SheepError):
                told = (await link.call_json(Op.STATUS, timeout_s=ASK_TIMEOUT_S)).get("time")
                return told - time.time() if isinstance(told, int) else 0.0
        return None

    return disagreement(dict(await gather(offset_of, list(router.map.nodes))))


async def assume_agreement() -> str:
    """Stand in for the comparison where no node can be asked."""
    return ""
