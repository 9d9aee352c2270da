"""Reading a VDI that this mount does not hold.

Always holds:
- A read sees all that any host had flushed when it began. While nobody holds the VDI, the cached
  map is good: requests carry a token that the next attach fences, under a lease (read_lease.py).
  Without a lease, the record and the map are read again and the groups' epochs are checked, once
  for all the reads that wait.
- If the holder died, the replicas are resynced first (I2), but a reader never takes the VDI from a
  holder that may go on (I6).
- Reads continue while etcd does not answer (I10), with the cached record, in groups that answer
  in full. They then miss that the VDI has got a new map, so a read that fails waits for etcd.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import Protocol, TypeVar

import trio

from sheepfs.core.backend import ReadDone, Reads, ReadsDone
from sheepfs.core.errors import FencedError, HeldElsewhereError, UnreachableError, VdiNotFoundError
from sheepfs.core.geometry import MAP_ENTRIES_PER_OBJECT, OBJECT_SIZE, map_object
from sheepfs.core.records import VdiRecord
from sheepfs.core.restore import is_restored
from sheepfs.core.wire import Buffer
from sheepfs.kernels.mount_lane import MapLease, ObjectLease
from sheepfs.metadata.store import NO_ANSWER
from sheepfs.net.epoch_checks import ask_group
from sheepfs.net.epoch_proofs import take_mark
from sheepfs.net.fencing import is_token_accepted
from sheepfs.net.router import Router
from sheepfs.replication.object_reader import ObjectReader
from sheepfs.runtime.callbacks import in_task
from sheepfs.volume.attacher import Attacher
from sheepfs.volume.read_lease import READER_LEASE_S, Lease
from sheepfs.volume.reading import MapReader, failed
from sheepfs.volume.vdimap import VdiMap

log = logging.getLogger(__name__)

LATER_MAPS_S = 60.0
"""Outlasts another host's first attach after a restore (`restored_maps.PATIENCE_S`)."""
READER_MAP_S = 1.0
"""The record and the map are refreshed after this long, even if no node refuses the token."""
LOOK_S = 2.0
"""How long a refresh waits for etcd. Reads then use the cached record until etcd answers."""
TOKEN_CHECK_S = 0.1
_MAPPED_BYTES = MAP_ENTRIES_PER_OBJECT * OBJECT_SIZE
"""What one map object covers."""

Result = TypeVar("Result")
ReaderToken = Callable[[int], Awaitable[tuple[int, int]]]
"""Returns a VDI's generation, and a token that nodes accept until its next attach."""


class Owner(Protocol):
    """What these reads need of their open volume."""

    name: str
    handles: int

    @property
    def attached(self) -> object:
        """None unless this mount holds the VDI."""

    @property
    def record(self) -> VdiRecord:
        """The record, as far as this mount knows."""

    @property
    def size(self) -> int:
        """Current size in bytes."""

    def refresh(self, name: str, record: VdiRecord) -> None:
        """Take a record read from etcd."""

    def read(self, offset: int, length: int, done: ReadDone) -> None:
        """Read, as the holder or not."""

    async def begin_resync(self) -> None:
        """Attach to resync the replicas; return once the VDI can be read."""


class StoredReads:
    """The reads of one open volume while it is not attached.

    Args:
        reader_token: None: no map is cached from one read to the next.

    Attributes:
        reader: also serves the volume while it is attached.
    """

    def __init__(
        self,
        volume: Owner,
        router: Router,
        attacher: Attacher,
        nursery: trio.Nursery,
        reader_token: ReaderToken | None,
    ) -> None:
        self._volume = volume
        self._router = router
        self._attacher = attacher
        self._nursery = nursery
        self._reader_token = reader_token
        self.reader = MapReader(volume.name, nursery, *self._stored(0))
        self._token = (-1, 0)
        """The last result of `reader_token`."""
        self._lease = Lease(READER_LEASE_S)
        self._now = trio.lowlevel.current_clock().current_time
        self._looked_at = self._resync_tried_at = -math.inf
        self._checking = trio.Lock()
        self._checks_begun = self._checks_ended = 0
        self._failed_checks = 0
        """Each makes the next check of the token ask another group."""
        self._retries = 0
        """Reads that are being repeated. A new token would make each of them begin once more."""
        self._is_cut_off = False
        """Etcd does not answer: nobody waits for it."""

    def _stored(self, token: int) -> tuple[VdiMap, ObjectReader]:
        record = self._volume.record
        objects = ObjectReader(self._router, record.id, reads_files=True)
        objects.token = token
        return VdiMap(record.map, record.maps, objects), objects

    def restart(self, token: int = 0) -> None:
        """Begin with the stored map. A token never outlives the map that it vouches for."""
        self.reader.use(*self._stored(token))

    def read(self, offset: int, length: int, done: ReadDone) -> None:
        """Read up to the end of the VDI."""

        first_try = self._retrying(offset, length, done, None)
        reaches_node = offset < self._volume.size and self.reader.map.get(offset // OBJECT_SIZE)
        if reaches_node and self._has_token() and self._has_lease():
            self._read_to_end(offset, length, first_try)
            return

        async def check_and_read() -> None:
            await self.check()
            self._read_to_end(offset, length, first_try)

        in_task(self._nursery, self._volume.name, check_and_read, failed(done))

    def read_many(self, reads: Reads, answer: ReadsDone) -> None:
        """Begin a batch, or give it back if its reads must wait for a check."""
        if self._has_token() and self._has_lease():
            self.reader.read_many(reads, self._volume.size, (), answer)
        else:
            answer({}, reads)

    def lease_reads(self) -> tuple[MapLease, ObjectLease] | None:
        """Let the read lane read until the next check of the token or of the record is due."""
        if not self._has_token():
            return None
        until = min(self._lease.renew_at, self._looked_at + READER_MAP_S)
        return self.reader.lease(until, self._volume.size, ())

    def _retrying(
        self, offset: int, length: int, done: ReadDone, tried: ObjectReader | None
    ) -> ReadDone:
        """Somebody may have attached the VDI, or replaced what the map names, since reclaimed.

        Args:
            tried: reads a fresh map without a token, so its errors are final, unless the record
                of that map could not be refreshed.
        """
        is_cached, tried_map = self._is_cut_off, self.reader.map.layer

        def ended(code: int, buffers: Sequence[Buffer]) -> None:
            self._retries -= 1
            done(code, buffers)

        async def again() -> None:
            await self._drop_cache()
            retrying = self._retrying(offset, length, ended, self.reader.objects)
            self._read_to_end(offset, length, retrying)

        def read(code: int, buffers: Sequence[Buffer]) -> None:
            if code and self.reader.objects is not tried:
                self._retries += 1
                in_task(self._nursery, self._volume.name, again, failed(ended))
            elif code and is_cached:
                decide = partial(self._fail_unless_moved, code, tried_map, offset, length, done)
                in_task(self._nursery, self._volume.name, decide, failed(done))
            else:
                done(code, buffers)

        return read

    async def _fail_unless_moved(
        self, code: int, tried_map: int, offset: int, length: int, done: ReadDone
    ) -> None:
        """Wait for etcd, and repeat a failed read if the VDI has another map by now."""
        volume = self._volume
        with self.reader.objects.waiting_for(None):
            while volume.handles and volume.attached is None:
                # Ask anew: the answer that ended the outage may be older than the new map.
                if not self._is_cut_off and await self._ask_etcd() is not None:
                    break
                self._cut_off()
                await trio.sleep(TOKEN_CHECK_S)
        if volume.record.map == tried_map:
            done(code, ())
        else:
            volume.read(offset, length, done)

    async def with_map(self, work: Callable[[], Awaitable[Result]]) -> Result:
        """Do `work` on the map, and again if an attach fences its token meanwhile."""
        while True:
            is_stored = self._volume.attached is None
            try:
                return await work()
            except FencedError:
                if not is_stored:
                    raise
            await self._drop_cache()

    def _read_to_end(self, offset: int, length: int, done: ReadDone) -> None:
        if self._volume.attached is not None:
            self._volume.read(offset, length, done)
        elif (length := min(length, self._volume.size - offset)) > 0:
            self.reader.read(offset, length, done)
        else:
            done(0, ())

    def _has_token(self) -> bool:
        is_recent = self._is_cut_off or self._now() - self._looked_at < READER_MAP_S
        return is_recent and bool(self.reader.objects.token)

    def _has_lease(self) -> bool:
        """Return whether a read may begin without a check; renew the lease if that is due."""
        now, lease = self._now(), self._lease
        if lease.renew_at < now < lease.ends_at:
            lease.renew_at = lease.ends_at
            in_task(self._nursery, self._volume.name, self.check, lambda code: None)
        return now < lease.ends_at

    async def _drop_cache(self) -> None:
        """Like `check`, but go on without a token, which the next attach could fence again."""
        self._looked_at = -math.inf
        await self.check()
        self._use(0, compares=self.reader.objects.compares)

    async def check(self) -> None:
        """Make sure that the map has all that was flushed by now. Raises like `look_again`."""
        begun = self._checks_begun
        async with self._checking:
            if self._checks_ended > begun:
                return
            self._checks_begun += 1
            if not await self._is_unchanged():
                await self._refresh()
            self._checks_ended = self._checks_begun

    async def _is_unchanged(self) -> bool:
        if self._has_token():
            record, token, began = self._volume.record, self.reader.objects.token, self._now()
            with trio.move_on_after(TOKEN_CHECK_S), suppress(FencedError):
                if await is_token_accepted(
                    self._router, record.id, token, record.pool, self._failed_checks
                ):
                    self._lease.begin(began)
                    return True
            self._failed_checks += 1
        return False

    async def _refresh(self) -> None:
        while self._is_cut_off or not await self.look_again(LOOK_S):
            self._cut_off()
            self._use(self.reader.objects.token, compares=not self._volume.record.clean)
            if await self._do_without_etcd():
                return

    async def _do_without_etcd(self) -> bool:
        """Wait until the nodes bear out the cached record; False if etcd is back first.

        Where the record names no map object, a read is a hole and would reach no node.
        """
        volume = self._volume
        with self.reader.objects.waiting_for(map_object(self.reader.map.layer, 0), or_etcd=True):
            while volume.attached is None and not await self._knows_all_maps():
                if not volume.handles:
                    raise UnreachableError(f"{volume.name} was closed while a read waited")
                if not self._is_cut_off:
                    return False
                await trio.sleep(TOKEN_CHECK_S)
                if await self._is_unchanged():
                    break
        return True

    async def _knows_all_maps(self) -> bool:
        router, known = self._router, self.reader.map
        for index in range(max(1, -(-self._volume.size // _MAPPED_BYTES))):
            oid = map_object(known.layer, index)
            is_known = known.existing >> index & 1
            if not is_known and not await ask_group(router, router.map.place(oid), absent=oid):
                return False
        return True

    def _cut_off(self) -> None:
        async def wait_for_etcd() -> None:
            try:
                while self._volume.handles and await self._ask_etcd() is None:  # noqa: ASYNC110
                    await trio.sleep(READER_MAP_S)
            finally:
                self._is_cut_off = False

        if not self._is_cut_off:
            self._is_cut_off = True
            in_task(self._nursery, self._volume.name, wait_for_etcd, lambda code: None)

    async def refresh_record(self) -> None:
        """Learn the current size, unless etcd is away."""
        with suppress(VdiNotFoundError):
            if not self._is_cut_off and await self._ask_etcd(LOOK_S) is None:
                self._cut_off()

    async def look_again(self, patience_s: float = math.inf) -> bool:
        """Refresh the record and the map; after a crash, resync first (I2).

        No resync is possible while the holder has lost etcd or may come back, so each read compares
        the replicas. The same applies if etcd cannot say whether anybody keeps them in sync.

        Args:
            patience_s: for how long to wait for etcd.

        Returns:
            Whether etcd has answered.

        Raises:
            SheepError: the VDI cannot be read: it was purged, say.
        """
        volume = self._volume
        if volume.attached is not None:
            return True
        began = self._now()
        is_in_order = await self._ask_etcd(patience_s)
        why = "the disk must be checked after a crash or a restore, which needs its nodes and etcd"
        with self.reader.waiting(why):
            if is_in_order is not None and self._is_restored():
                is_in_order = await self._find_later_maps()
            compares = not is_in_order and not volume.record.clean
            if compares and is_in_order is not None:
                compares = not await self._see_to_replicas()
        generation, token = self._token
        is_free = volume.record.clean and volume.record.generation == generation
        # A token would vouch for holes where nobody has looked for later map objects.
        may_lack_maps = is_in_order is None and self._is_restored()
        is_free = is_free and not self._retries and not may_lack_maps
        is_unchanged = is_free and is_in_order is not None
        self._use(token if is_free else 0, compares=compares, is_unchanged=is_unchanged)
        if is_unchanged:
            self._lease.begin(began)
        self._looked_at = trio.current_time()
        return is_in_order is not None

    def _is_restored(self) -> bool:
        """Return whether the record is older than a restore, and no holder has checked it."""
        return is_restored(self._router.map.restore, self._volume.record.layer)

    async def _find_later_maps(self) -> bool | None:
        """Wait until a restored record shows no later data as a hole (I3). Any attach mends it.

        Returns as `_ask_etcd` does. Raises UnreachableError: nobody could attach the VDI.
        """
        volume = self._volume
        give_up = self._now() + LATER_MAPS_S
        while volume.attached is None and self._is_restored() and not await self._knows_all_maps():
            if self._now() > give_up:
                raise UnreachableError(
                    f"{volume.name} may have data that the restored metadata lacks. Run: sheepctl"
                    " metadata adopt"
                )
            if not await self._see_to_replicas():
                await trio.sleep(READER_MAP_S)
        return await self._ask_etcd(LOOK_S)

    def _use(self, token: int, *, compares: bool, is_unchanged: bool = False) -> None:
        if self._volume.attached is None:
            if token != self.reader.objects.token:
                self.restart(token)
            if not is_unchanged:
                self.reader.objects.mark = take_mark()
            self.reader.objects.compares = compares
            self.reader.map.forget_clean()

    async def _ask_etcd(self, patience_s: float = math.inf) -> bool | None:
        """Refresh the record; return whether the VDI is clean or its holder keeps it in sync.

        None: etcd does not answer.
        """
        volume, vdi = self._volume, self._volume.record.id
        with trio.move_on_after(patience_s):
            try:
                name, record = await self._attacher.read_record(vdi)
                is_in_order = record.clean or await self._attacher.is_kept_in_order(vdi)
                if record.clean and self._reader_token and self._token[0] != record.generation:
                    self._token = await self._reader_token(vdi)
                # Last: a listing that began earlier may have brought an older one meanwhile.
                volume.refresh(name, record)
                return is_in_order
            except UnreachableError as error:
                log.debug("%s: its record cannot be read now: %s", volume.name, error)
        return None

    async def _see_to_replicas(self) -> bool:
        """Start a resync if needed; return False if the VDI cannot be attached for it."""
        volume = self._volume
        if trio.current_time() - self._resync_tried_at < READER_MAP_S:
            return False
        try:
            # Its holder may have detached after the record was read.
            volume.refresh(*await self._attacher.read_record(volume.record.id))
            if not volume.record.clean or self._is_restored():
                await volume.begin_resync()
            return True
        except (HeldElsewhereError, FencedError, VdiNotFoundError, *NO_ANSWER) as error:
            log.debug("%s is read as it is: %s", volume.name, error)
            self._resync_tried_at = trio.current_time()
            return False
