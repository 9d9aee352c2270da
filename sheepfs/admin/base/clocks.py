"""Comparing this host's clock with those of the nodes. `sheepfs.metadata.clocks` has the rule."""

from __future__ import annotations

from sheepfs.admin.base.client import with_session
from sheepfs.admin.base.session import Session


@with_session
async def disagreement(session: Session) -> str:
    """Return why this host's clock cannot be trusted for expiry; empty if it can.

    It sends one request to each node, so ask once for a batch.
    """
    return await session.compare_clocks()
