"""What every operation takes first: etcd, and a way to reach the storage daemons.

Always holds: every operation accepts a `Client`. One that needs only a part of it declares that
part, and a `with_…` decorator supplies it; a caller that has the part may pass it instead.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager, nullcontext
from dataclasses import dataclass, replace
from functools import partial, wraps
from typing import TYPE_CHECKING, Any, Concatenate, Generic, ParamSpec, TypeVar

from sheepfs.admin.base import session as sessions
from sheepfs.admin.base.session import Session, Where
from sheepfs.core.records import ClusterConfig
from sheepfs.metadata.catalog import Catalog
from sheepfs.net.link import connect_node

if TYPE_CHECKING:
    from sheepfs.cluster.cluster import Cluster

_P = ParamSpec("_P")
_T = TypeVar("_T")
_Part = TypeVar("_Part")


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
    def at(cls, where: Where, session: Session) -> Client:
        """Return a client that connects to the daemons for each operation that needs them."""
        return cls(session, lambda: sessions.open_cluster(where))

    @classmethod
    def over(cls, cluster: Cluster, config: ClusterConfig | None = None) -> Client:
        """Return a client that does everything through an open connection.

        Args:
            config: None will do for disks and snapshots, which need only the cluster's id.
        """
        config = config or ClusterConfig(cluster.router.map.cluster)
        connect = partial(connect_node, network=cluster.router.network)
        session = replace(Session.over(cluster.catalog, config), connect=connect)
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
async def open_client(arguments: Where) -> AsyncIterator[Client]:
    """Connect to etcd now, and to the storage daemons for each operation that needs them.

    Raises: see `open_session`.
    """
    async with sessions.open_session(arguments) as session:
        yield Client.at(arguments, session)


def session_of(handle: Client | Session) -> Session:
    """Return the session, in a method or wherever else `with_session` does not fit."""
    return handle.session if isinstance(handle, Client) else handle


@dataclass(frozen=True, slots=True)
class WithPart(Generic[_Part]):
    """A decorator that lets an operation take a `Client` for its first argument.

    Attributes:
        lend: yields what the operation declares, for the time of the call.
    """

    lend: Callable[[Client], AbstractAsyncContextManager[_Part]]

    def __call__(
        self, operation: Callable[Concatenate[_Part, _P], Awaitable[_T]]
    ) -> Callable[Concatenate[Client | _Part, _P], Awaitable[_T]]:
        """Decorate."""
        first = operation.__code__.co_varnames[0]

        @wraps(operation)
        async def run(*args: Any, **kwargs: Any) -> _T:
            if not args and first in kwargs:
                args = (kwargs.pop(first),)
            if not (args and isinstance(args[0], Client)):
                return await operation(*args, **kwargs)
            async with self.lend(args[0]) as part:
                return await operation(part, *args[1:], **kwargs)

        return run


with_catalog: WithPart[Catalog] = WithPart(lambda client: nullcontext(client.catalog))
with_session: WithPart[Session] = WithPart(lambda client: nullcontext(client.session))
with_cluster: WithPart[Cluster] = WithPart(lambda client: client.connect())
