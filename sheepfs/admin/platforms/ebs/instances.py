"""The registry of virtual machines: each host manages its own and publishes them in etcd.

Always holds:
- A machine's record is tied to its service's lease, and expires when that service dies. The
  exception is a machine that is switched off: no mount holds its disks, so its record stays until
  its host changes it.
- A machine defined on several hosts is published only by the one it runs on.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Collection, Mapping
from contextlib import suppress
from dataclasses import replace
from typing import Generic, Protocol, TypeAlias, TypeVar

import trio

from sheepfs.admin.platforms.ebs.records import InstanceRecord
from sheepfs.cluster.cluster import Cluster
from sheepfs.cluster.holder_requests import (
    OnProgress,
    RefusedByHolderError,
    RequestServer,
    ask,
    ignore_progress,
)
from sheepfs.core.errors import RetryableError, SheepError
from sheepfs.core.kv import Delete, KeyValue, Put, Transaction
from sheepfs.core.records import RequestRecord
from sheepfs.metadata.transactions import Draft
from sheepfs.monitoring.logs import Complaint
from sheepfs.runtime.tasks import sleep_about

log = logging.getLogger(__name__)

PUBLISH_S = 2.0
PATIENCE_S = 30.0
"""Timeout for plugging or unplugging a disk on another host, which then gives up too."""
MOST_CHANGES = 100
"""Per transaction; etcd allows 128."""

Handler: TypeAlias = Callable[[str, RequestRecord], Awaitable[None]]
"""Carries out a request for an instance of this host."""

_Published: TypeAlias = Mapping[str, tuple[InstanceRecord, int]]
"""Machine id -> its record in etcd, and the publisher's lease."""


def _overrides(ours: InstanceRecord, told: InstanceRecord) -> bool:
    """Return whether this host's record of a machine overrides the published one.

    libvirt may define a machine on several hosts: it belongs to the one where it runs, or last ran.
    """
    return ours.host == told.host or (ours.state == "running" and told.state != "running")


class RefusedByHostError(SheepError):
    """A request failed on the instance's host; the text is that of the error there."""


class Host(Protocol):
    """The hypervisors of this host.

    Attributes:
        has_looked: set once `instances` includes the machines that are switched off.
    """

    name: str
    has_looked: trio.Event

    def instances(self) -> Mapping[str, InstanceRecord]:
        """Return the virtual machines by their ids."""

    def switched_off(self) -> Collection[str]:
        """Return the ids of the machines that are off and have disks."""


_Host = TypeVar("_Host", bound=Host)


class InstanceRegistry(Generic[_Host]):
    """Finds virtual machines, and routes requests to the host on which each runs.

    Args:
        here: this host.
    """

    def __init__(self, cluster: Cluster, here: _Host) -> None:
        self.here = here
        self._cluster = cluster
        self._store, self._keys = cluster.catalog.store, cluster.catalog.keys
        self._publishing = trio.Lock()
        self._has_published = False

    async def serve(self, handler: Handler) -> None:
        """Publish this host's machines, and serve other hosts' requests, until cancelled.

        The text of a SheepError from `handler` is passed on to the requester.
        """

        async def serve_one(of: str, request: RequestRecord, _: OnProgress) -> bool:
            if of not in self.here.instances() or of not in self._ours(await self._read()):
                return False
            await self._do_here(of, request, handler)
            return True

        async with trio.open_nursery() as nursery:
            requests = self._keys.instance_requests
            nursery.start_soon(RequestServer(self._store, requests, serve_one).run)
            complaint = Complaint()
            while True:
                try:
                    await self._publish()
                    complaint.end()
                except SheepError as error:
                    if complaint.due():
                        log.warning("cannot publish this host's virtual machines: %s", error)
                await sleep_about(PUBLISH_S)

    async def instances(self) -> Mapping[str, InstanceRecord]:
        """Return all virtual machines by their ids. Raises UnreachableError."""
        told = await self._read()
        return {**{ident: record for ident, (record, _) in told.items()}, **self._ours(told)}

    async def _read(self) -> _Published:
        def parse(kv: KeyValue) -> tuple[str, tuple[InstanceRecord, int]]:
            ident = kv.key.removeprefix(self._keys.instances)
            return ident, (InstanceRecord.decode(kv.value), kv.lease)

        return dict(await self._cluster.catalog.records.read_all(self._keys.instances, parse))

    def _ours(self, told: _Published) -> dict[str, InstanceRecord]:
        """Return this host's machines, except those that belong to another host."""
        return {
            ident: record
            for ident, record in self.here.instances().items()
            if ident not in told or _overrides(record, told[ident][0])
        }

    async def _publish(self) -> None:
        """Publish this host's machines in etcd, and delete its stale records. Raises SheepError."""
        async with self._publishing:
            has_looked = self.here.has_looked.is_set()
            if not self._has_published and not has_looked and not self.here.instances():
                return
            lease, told = (await self._cluster.attachments.lease()).lease, await self._read()
            ours, switched_off = self._ours(told), self.here.switched_off()
            leases = {ident: 0 if ident in switched_off else lease for ident in ours}
            changes: list[Put | Delete] = [
                Put(self._keys.instance(ident), record.encode(), leases[ident])
                for ident, record in ours.items()
                if told.get(ident) != (record, leases[ident])
            ]
            changes += [
                Delete(self._keys.instance(ident))
                for ident, (record, holder) in told.items()
                if ident not in ours
                and (
                    holder == lease or (not holder and has_looked and record.host == self.here.name)
                )
            ]
            for first in range(0, len(changes), MOST_CHANGES):
                piece = changes[first : first + MOST_CHANGES]
                await self._store.commit(Transaction([], piece))
            self._has_published = bool(ours)

    async def is_off(self, instance: str) -> bool:
        """Return whether a machine is switched off, as its host last reported."""
        found = await self._store.get(self._keys.instance(instance))
        return found is not None and not found.lease

    async def forget(self, instance: str, vdi: int) -> None:
        """Remove a disk from the record of a machine whose host does not answer.

        If the host comes back, it overwrites the record again.
        """
        key = self._keys.instance(instance)

        async def decide(draft: Draft) -> None:
            found = await draft.read(key)
            if found is None:
                return
            record = InstanceRecord.decode(found.value)
            disks = {disk: device for disk, device in record.disks.items() if disk != str(vdi)}
            if disks and not found.lease:
                draft.put(key, replace(record, disks=disks))
            else:
                draft.delete(key)

        await self._cluster.catalog.records.commit(decide)

    async def send(self, instance: str, request: RequestRecord, handler: Handler) -> None:
        """Have the host of an instance carry out a request.

        Args:
            handler: does it if that is this host.

        Raises:
            RefusedByHostError: another host could not do it.
            RetryableError: its host does not answer or is gone; the outcome is unknown.
        """
        if instance in self._ours(await self._read()):
            await self._do_here(instance, request, handler)
            return

        async def is_gone() -> bool:
            return await self._store.get(self._keys.instance(instance)) is None

        if await is_gone():
            raise RetryableError(f"{instance} does not run any more")
        lease = (await self._cluster.attachments.lease()).lease
        requests = self._keys.requests_of_instance(instance)
        try:
            with trio.fail_after(PATIENCE_S):
                await ask(self._store, requests, request, lease, ignore_progress, is_gone)
        except trio.TooSlowError as error:
            raise RetryableError(f"the host of {instance} did not answer in time") from error
        except RefusedByHolderError as error:
            raise RefusedByHostError(str(error)) from error

    async def _do_here(self, instance: str, request: RequestRecord, handler: Handler) -> None:
        try:
            await handler(instance, request)
        finally:
            with suppress(SheepError):  # The next round publishes it.
                await self._publish()
