"""Uploads of blocks, with errors that a client can be sent."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from ebs.api_errors import ApiError
from sheepfs.admin.platforms.ebs.snapshot_upload import NotPendingError, SnapshotUploads, WriterTurn


class WriterTurns(SnapshotUploads):
    """The pending snapshots that this service holds."""

    @asynccontextmanager
    async def take(self, snapshot: int) -> AsyncIterator[WriterTurn]:
        """Hold a pending snapshot. Raises ApiError if there is none of that number."""
        try:
            async with super().take(snapshot) as turn:
                yield turn
        except NotPendingError as error:
            raise ApiError("IncorrectState", str(error)) from error
