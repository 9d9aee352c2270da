"""A connection that lasts: the async entry of the API.

Always holds:
- Only etcd is needed until an operation needs the storage daemons. From then on one connection to
  them serves all operations; if it fails, the next operation makes a new one.
"""

from __future__ import annotations

import itertools
import logging
import os
import threading
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING

import trio

from sheepfs.admin.base.client import Client, open_client
from sheepfs.admin.base.session import Address, Session, owner_name
from sheepfs.core.errors import SheepError, UnreachableError, UsageError
from sheepfs.core.names import check_cluster_name
from sheepfs.net.transport import TCP
from sheepfs.runtime.service import find_cluster, find_identity
from sheepfs.runtime.tasks import plain_errors

if TYPE_CHECKING:
    from sheepfs.cluster.cluster import Cluster
    from sheepfs.identity.credentials import Identity

log = logging.getLogger(__name__)

END_S = 10.0

_numbers = itertools.count(1)
_identity_lock = threading.Lock()
_identities: list[Path | None] = []
"""Of each open connection."""
_before: list[Identity | None] = []
"""What the process used before the first of them."""
_processes: set[int] = set()
"""The one that has connected; a fork inherits its parent."""


@asynccontextmanager
async def connect_async(
    etcd: str | None = None,
    cluster: str | None = None,
    *,
    identity: str | os.PathLike[str] | None = None,
) -> AsyncIterator[Client]:
    """Connect under trio for as long as the block runs; the arguments are those of `connect`.

    Raises:
        UnreachableError: etcd does not answer.
        UsageError: there is no such cluster, or a setting is wrong.
    """
    if _processes - {os.getpid()}:
        # gRPC's state does not survive a fork: calls to etcd may hang, even after a close.
        raise UsageError("this is a fork of a process that has connected: start it with `spawn`")
    _processes.add(os.getpid())
    etcd, cluster = find_cluster(etcd, cluster)
    check_cluster_name(cluster)
    directory = find_identity(None if identity is None else os.fspath(identity))
    scope = trio.CancelScope()
    try:
        with _using(directory):
            async with trio.open_nursery() as nursery:
                try:
                    yield await nursery.start(_serve, Address(etcd, cluster), scope)
                finally:
                    scope.cancel()
    except BaseExceptionGroup as group:
        if len(group.exceptions) > 1:
            raise
        raise group.exceptions[0] from group.exceptions[0].__cause__


async def _serve(
    where: Address, scope: trio.CancelScope, task_status: trio.TaskStatus[Client]
) -> None:
    with scope, plain_errors():
        async with open_client(where) as client, trio.open_nursery() as nursery:
            daemons = _Daemons(client.session, nursery)
            # A block that is cancelled still needs the connection to flush and release its disks.
            scope.shield = True
            task_status.started(
                replace(client, connect=daemons.lend, on_change=daemons.names_changed)
            )
            await trio.sleep_forever()


@contextmanager
def _using(directory: Path | None) -> Iterator[None]:
    """Use a certificate. It belongs to the process, so all open connections share it."""
    directory = directory and directory.resolve()
    with _identity_lock:
        if _identities and _identities[0] != directory:
            raise UsageError(
                f"another connection of this process is open with the identity {_identities[0]}:"
                " all that are open at once use the same"
            )
        if not _identities:
            _before[:] = [TCP.identity]
            TCP.use_identity(directory)
        _identities.append(directory)
    try:
        yield
    finally:
        with _identity_lock:
            _identities.pop()
            if not _identities:
                TCP.identity = _before.pop()


class _Daemons:
    """The connection to the storage daemons, made when it is first needed."""

    def __init__(self, session: Session, nursery: trio.Nursery) -> None:
        self._session = session
        self._nursery = nursery
        self._cluster: Cluster | None = None
        self._starting = trio.Lock()
        self._borrowers: set[trio.CancelScope] = set()

    def names_changed(self) -> None:
        if self._cluster is not None:
            self._cluster.names_changed()

    @asynccontextmanager
    async def lend(self) -> AsyncIterator[Cluster]:
        async with self._starting:
            cluster = self._cluster or await self._nursery.start(self._run)
        # What waits for the tasks of a connection that has failed would wait for ever.
        with trio.CancelScope() as scope:
            self._borrowers.add(scope)
            try:
                yield cluster
            finally:
                self._borrowers.discard(scope)
        if scope.cancelled_caught:
            raise UnreachableError("the connection to the storage daemons has failed")

    async def _run(self, task_status: trio.TaskStatus[Cluster]) -> None:
        from sheepfs.cluster.connecting import join

        # Locks name their owner, so each connection of a process needs a name of its own.
        owner = owner_name(f"python-{next(_numbers)}")
        session = self._session
        try:
            async with join(session.store, session.keys.cluster_name, owner) as self._cluster:
                cluster = self._cluster
                try:
                    task_status.started(cluster)
                    await trio.sleep_forever()
                finally:
                    await _end(cluster)
        except Exception:
            if self._cluster is None:
                raise
            log.exception("the connection to the storage daemons has failed")
        finally:
            self._cluster = None
            for scope in self._borrowers:
                scope.cancel()


async def _end(cluster: Cluster) -> None:
    """Give up the lease. Files have flushed and released their disks by now, or failed to."""
    with trio.move_on_after(END_S, shield=True):
        try:
            await cluster.attachments.end()
        except SheepError as error:
            log.info("the lease in etcd ends by itself: %s", error)
