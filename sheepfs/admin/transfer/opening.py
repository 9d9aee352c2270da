"""An `Access` from a `Client`, so that transfers are called like any other operation."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from sheepfs.admin.base.client import Client, WithPart
from sheepfs.admin.transfer.access import Access


@asynccontextmanager
async def open_access(client: Client, *, exact_names: bool = True) -> AsyncIterator[Access]:
    """Connect to the storage daemons for as long as the block runs."""
    async with client.connect() as cluster:
        cluster.names_changed()  # A connection that lasts may have cached them.
        yield Access(cluster, exact_names=exact_names)


with_access = WithPart(open_access)
