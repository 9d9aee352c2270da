"""What must happen before a local object may be used or copied: repair, resync or waiting.

An object shares blocks with the object of an earlier layer that it was copied from: its *parent*.

Always holds:
- A copy is made of a parent that is exactly at the version which the holder names. A joining member
  resyncs the parent first.
- A peer never waits for a copy that is itself waiting for another copy of the same object: that
  could deadlock.
"""

from __future__ import annotations

import logging
from contextlib import suppress

from sheepfs.core.errors import (
    CorruptError,
    ObjectNotFoundError,
    RecoveringError,
    SheepError,
    Status,
)
from sheepfs.core.geometry import describe_oid, layer_of, pool_of
from sheepfs.core.wire import BASE, FLAG_COPY, FLAG_CREATE, Buffer, Header, Op
from storaged.net.server import Client
from storaged.replica.gate import Refusal
from storaged.replica.joining import Join
from storaged.replica.local import Local
from storaged.replica.missed_writes import MissedWrites
from storaged.replica.packed_requests import PackedRequests
from storaged.replica.requests import Requests
from storaged.replica.resync_from_peer import Resyncer
from storaged.store.entry import sibling
from storaged.store.packed import PackLostError, PacksNeededError
from storaged.store.waiting import NotReadyError

log = logging.getLogger(__name__)


class Trust:
    """Repairs copies, while the requests on them wait."""

    def __init__(self, local: Local, requests: Requests, resyncer: Resyncer) -> None:
        self.resyncer = resyncer
        self._local = local
        self._requests = requests
        self._packed = PackedRequests(local, requests, self.refuse_or_repair)
        self._missed = MissedWrites(local, requests, resyncer)
        self._repairing: set[int] = set()
        """Held objects whose damage is being repaired from a peer."""

    def why_not_wait(self, oid: int) -> SheepError | None:
        """Return why a peer must not wait for a held object's copy; None if it may."""
        is_bad = oid in self._repairing or not self._local.store.has(oid)
        if is_bad and oid in self.resyncer.asking:
            return CorruptError("this copy is damaged, too")
        return None

    # -- damage -----------------------------------------------------------------------------

    def refuse_or_repair(
        self, client: Client, header: Header, payload: Buffer, error: SheepError
    ) -> None:
        """Answer a request with an error, unless blocks can be fetched or repaired first.

        A reader can go to another member, and this copy is repaired meanwhile (I11). If this is the
        last copy there is no other member, but those that join, or are expected back, may have what
        is damaged here: then the request waits for the repair.
        """
        if isinstance(error, NotReadyError):
            self._requests.when_ready(client, header, payload, error)
            return
        if isinstance(error, PacksNeededError):
            self._packed.fetch_first(client, header, payload, error.needs)
            return
        is_copy = header.op != Op.READ and header.flags & FLAG_COPY
        if (
            isinstance(error, CorruptError)
            and not isinstance(error, PackLostError)
            and header.op in (Op.READ, Op.WRITE, Op.PUNCH)
            and not is_copy
        ):
            is_last = self._is_last(header.oid)
            if header.op == Op.READ or is_last:
                self.repair_soon(header.oid, error)
            if is_last:
                self._requests.wait(client, header, payload)
                return
        self._requests.fail(client, header, error)

    def repair_soon(self, oid: int, error: CorruptError) -> None:
        """Repair a damaged copy in a task, unless somebody holds it."""
        if self._requests.is_held(oid):
            return
        self._local.found_corrupt(oid, len(error.blocks))
        log.error("%s: %s; repairing it from a peer", describe_oid(oid), error)
        self._requests.hold(oid)
        self._repairing.add(oid)
        self._requests.nursery.start_soon(self._repair_held, oid)

    async def _repair_held(self, oid: int) -> None:
        problem = None
        try:
            await self.resyncer.resync(oid)
        except SheepError as error:
            log.error("%s: no replica could repair it: %s", describe_oid(oid), error)
            if self._is_last(oid):
                problem = error
        self._repairing.discard(oid)
        if problem is None:
            self._requests.release(oid)
        else:
            self._requests.release_failed(oid, problem)

    def _is_last(self, oid: int) -> bool:
        """Return whether this node is a group's only sync member while others join or are away."""
        gate = self._local.gate
        group = gate.group_of(oid)
        return gate.is_known and group.sync == (gate.node,) and bool(group.joining or group.away)

    async def repair(self, oid: int, source: int | None = None) -> None:
        """Make a copy that is missing, bad or behind equal to a sync member's, never older.

        Durability: none until the next flush. Cancellation: as `Resyncer.resync`.

        Raises SheepError: no member (or `source`, if given) can supply it now.
        """
        async with self._requests.holding(oid):
            self._repairing.add(oid)
            try:
                await self.resyncer.resync(oid, source, exact=False)
            finally:
                self._repairing.discard(oid)

    # -- joining ----------------------------------------------------------------------------

    def miss(self, client: Client, header: Header, payload: Buffer, join: Join) -> None:
        """Acknowledge a change to an object that this joining node lacks and will resync later.

        So no client waits for 4 MiB to be copied. The change must not be acknowledged before a sync
        member has it: else it could be in no copy at all.
        """
        oid, version = header.oid, header.version
        request = client, header, payload
        if version <= join.missed.get(oid, 0):
            client.acknowledge(header)
        elif join.is_complete:
            self._requests.after(*request, self.resyncer.resync, oid)
        else:
            self._missed.confirm(*request)

    async def expect(self, oid: int, version: int) -> None:
        """Make sure that this node does not join with an older copy than the sync members have.

        Raises SheepError: it may join at any moment, and cannot get that version now.
        """
        local = self._local
        async with self._requests.holding(oid):
            if local.is_in_sync(oid) and local.version(oid) >= version:
                return
            join = local.joins.of(oid)
            if local.joins.is_current(join) and not join.is_complete:
                join.miss(oid, version)
                return
            await self.resyncer.resync(oid)
            if local.version(oid) < version:
                raise RecoveringError(f"{describe_oid(oid)} is not at version {version:x} yet")

    def confirm_deletion(self, header: Header, join: Join) -> None:
        """Keep this joining node from fetching an uncompared object whose DELETE it has accepted.

        The source may get that DELETE later, or have sent its copy already. No map would name the
        fetched copy, and nobody would delete it again.
        """
        if not join.is_complete:
            self._requests.hold(header.oid)
            self._requests.release_after(header.oid, self._confirm_deletion, header, join)

    async def _confirm_deletion(self, header: Header, join: Join) -> None:
        local, oid, version = self._local, header.oid, 0
        try:
            with suppress(ObjectNotFoundError):
                source = local.peers.source(header.pool, header.pg)
                reply, _ = await local.peers.ask(source, Op.STAT, oid)
                version = reply.version
        except SheepError as error:
            log.debug("%s may be fetched although it is deleted: %s", describe_oid(oid), error)
            return
        # A newer copy survives this DELETE on the sync members, so this node needs it too.
        # The member that was asked may still lack a write that another one has confirmed.
        if max(version, join.missed.get(oid, 0)) <= header.prev and not local.store.has(oid):
            join.resynced(oid)


class Copies:
    """Prepares parents to be copied."""

    def __init__(self, local: Local, requests: Requests, trust: Trust) -> None:
        self._local = local
        self._store = local.store
        self._requests = requests
        self._trust = trust

    def parent_of(self, header: Header, payload: Buffer) -> int:
        """Return the object that a change with FLAG_COPY makes a copy of (Refusal)."""
        if header.op not in (Op.WRITE, Op.PUNCH) or header.flags & FLAG_CREATE:
            raise Refusal(Status.BAD_REQUEST, "only a write or a discard makes a copy")
        if len(payload) < BASE.size:
            raise Refusal(Status.BAD_REQUEST, "a copy names the layer that it is made of")
        (layer,) = BASE.unpack_from(payload)
        parent = sibling(header.oid, layer)
        if layer_of(parent) != layer or layer == layer_of(header.oid):
            raise Refusal(Status.BAD_REQUEST, f"no copy can be made of layer {layer:#x}")
        if pool_of(parent) != header.pool:
            raise Refusal(Status.BAD_REQUEST, f"layer {layer:#x} is not of pool {header.pool}")
        self._local.gate.check_object(header._replace(oid=parent))
        return parent

    def is_ready(
        self, client: Client, header: Header, payload: Buffer, parent: int, join: Join | None
    ) -> bool:
        """Return whether a parent can be copied now; else reply, or start to prepare it.

        `join`: of the group, if this node joins it.
        """
        entry = self._store.get(parent)
        request = client, header, payload
        if join is not None and parent not in join.in_sync:
            if join.is_complete:
                self._requests.after(*request, self._resync, parent)
            else:
                self._trust.miss(*request, join)
        elif entry is None or entry.version != header.prev:
            if self._requests.is_held(parent):
                self._requests.after(*request, self._requests.until_free, parent)
            else:
                version = entry.version if entry else 0
                client.reply(
                    header,
                    f"{describe_oid(parent)}, to be copied, is at version {version:x}".encode(),
                    Status.STALE_OBJECT,
                    version=version,
                )
        else:
            return True
        return False

    async def _resync(self, parent: int) -> None:
        async with self._requests.holding(parent):
            if parent not in self._local.joins.of(parent).in_sync:
                # If no sync member has it, the copy is refused as one of a stale parent.
                with suppress(ObjectNotFoundError):
                    await self._trust.resyncer.resync(parent)
