"""What every operation takes first: etcd, and a way to reach the storage daemons."""

from __future__ import annotations

from argparse import Namespace
from collections.abc import AsyncIterator, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager, nullcontext
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

from sheepfs.api import session as sessions
from sheepfs.api.session import Session
from sheepfs.core.records import ClusterConfig
from sheepfs.metadata.catalog import Catalog

if TYPE_CHECKING:
    from sheepfs.cluster.cluster import Cluster


@dataclass(frozen=True, slots=True)
class Client:
    """A connection to a cluster. Operations that etcd alone can serve never call `connect`.

    Attributes:
        connect: connects as a mount does, or lends a connection that is open.
        on_change: called after a change of records, for whoever caches them.
        checks_etcd: before a VDI is created, ask a storage daemon whether etcd was restored from
            older data. A connection as a mount has asked already, and notices a later restore.
    """

    session: Session
    connect: Callable[[], AbstractAsyncContextManager[Cluster]]
    on_change: Callable[[], None] = lambda: None
    checks_etcd: bool = True

    @classmethod
    def over(cls, cluster: Cluster, config: ClusterConfig | None = None) -> Client:
        """Return a client that does everything through an open connection.

        Args:
            config: None will do for disks and snapshots, which need only the cluster's id.
        """
        config = config or ClusterConfig(cluster.router.map.cluster)
        session = Session(cluster.store, cluster.keys, cluster.catalog, config)  # type: ignore[arg-type]
        return cls(session, lambda: nullcontext(cluster), cluster.names_changed, checks_etcd=False)

    @property
    def catalog(self) -> Catalog:
        """The cluster's records."""
        return self.session.catalog

    @asynccontextmanager
    async def connected(self) -> AsyncIterator[Client]:
        """Connect to the storage daemons once, for all operations of the block."""
        async with self.connect() as cluster:
            yield replace(self, connect=lambda: nullcontext(cluster))


@asynccontextmanager
async def open_client(arguments: Namespace) -> AsyncIterator[Client]:
    """Connect to etcd now, and to the storage daemons for each operation that needs them.

    Raises: see `open_session`.
    """
    async with sessions.open_session(arguments) as session:
        yield Client(session, lambda: sessions.open_cluster(arguments))
