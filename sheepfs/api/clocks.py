"""Whether this host's clock may decide that something has expired.

Always holds:
- Whoever destroys something because of a date asks `disagreement` first, and keeps it if the
  answer is not empty. Code that can measure the age with a monotonic clock does that instead.
"""

from __future__ import annotations

from sheepfs.api.analysis.clocks import clock_offsets
from sheepfs.api.backup_state.calendar import SKEW_S
from sheepfs.api.client import with_session
from sheepfs.api.session import Session
from sheepfs.core.node_status import answering
from sheepfs.units import format_duration


@with_session
async def disagreement(session: Session) -> str:
    """Return why this host's clock cannot be trusted for expiry; empty if it can.

    It sends one request to each node, so ask once for a batch. A single node that differs is
    enough: the date in question may come from that node's host.
    """
    reports = await session.reports(await session.cluster_map())
    if reports and not answering(reports):
        return "no node answers, so the clocks cannot be compared"
    for node, offset_s in sorted(clock_offsets(reports).items()):
        if abs(offset_s) > SKEW_S:
            side = "behind" if offset_s > 0 else "ahead of"
            return f"this host's clock is {format_duration(abs(offset_s))} {side} node {node}'s"
    return ""
