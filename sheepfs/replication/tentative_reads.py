"""A holder's reads from groups that have resumed after a total outage and are still unwritten.

A node that returns late may yet replace that data with a newer copy (storaged.peering). The holder
would then write on the basis of an outdated map, and its program on that of outdated data.

Always holds:
- An object's checksums are noted before it is read there, and compared whenever its group changes.
  No write is sent meanwhile. If they differ, the holder is fenced.
- Once the group takes writes, one ordinary read makes its members keep what they have served.
- The notes are journaled: the program that has read outlives the process of its mount.
  Beyond `MAX_JOURNALED` they are only in memory, and the next process takes them for outdated as
  soon as their group changes.
- A note stays under its group when that is split, so a group stands for all its descendants.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from typing import Any

import trio
from xxhash import xxh3_64_intdigest

from sheepfs.core.errors import (
    CorruptError,
    FencedError,
    ObjectNotFoundError,
    RetryableError,
    SheepError,
)
from sheepfs.core.geometry import describe_oid, layer_of
from sheepfs.core.splitting import descendants
from sheepfs.core.wire import FLAG_READER, Op
from sheepfs.net.router import Router
from sheepfs.replication.object_writes import Group, ObjectState
from sheepfs.replication.sending import Sender
from sheepfs.tasks import for_each

PARALLEL = 16
RETRY_S = 0.02
TIMEOUT_S = 5.0
MAX_JOURNALED = 4096
"""Notes of one attach; each group may have one more, with `UNKNOWN`."""
UNKNOWN = -1
"""Stands for the notes that had no room. As no digest equals it, older versions are fenced too."""


@dataclass(slots=True)
class _Read:
    """What was read of one group.

    Attributes:
        changed: the group's, when all of it was last known to be true.
        objects: the digest of each one's checksums, and the lowest version that this holder may
            give it afterwards.
        is_cut_off: the journal has `UNKNOWN`, and takes no more notes of it.
    """

    changed: int
    objects: dict[int, tuple[int, int]] = field(default_factory=dict)
    is_checking: bool = False
    is_cut_off: bool = False


class TentativeReads:
    """Those of one attach."""

    def __init__(
        self,
        router: Router,
        nursery: trio.Nursery,
        sender: Sender,
        objects: Mapping[int, ObjectState],
        fields: Callable[[int], dict[str, int]],
        fence: Callable[[str], None],
        *,
        last_version: Callable[[], int],
        is_over: Callable[[], bool],
    ) -> None:
        self._router, self._sender, self._objects = router, sender, objects
        self._fields, self._fence = fields, fence
        self._last_version, self._is_over = last_version, is_over
        self._nursery = nursery
        self._groups: dict[Group, _Read] = {}
        self.on_change: Callable[[dict[str, Any]], None] = lambda change: None
        """Called with each merge patch of the notes that `resume` takes."""

    def resume(self, notes: Mapping[str, Any], layers: Collection[int]) -> None:
        """Adopt the previous process's notes, before any write. It wrote only to `layers`."""
        for name, noted in notes.items():
            pool, pg = map(int, name.split("."))
            for key, (digest, own) in noted.get("objects", {}).items():
                oid = int(key)
                read = self._groups.setdefault((pool, pg), _Read(noted["changed"]))
                is_own = layer_of(oid) in layers
                read.objects[oid] = digest, own if is_own else self._last_version() + 1
                read.is_cut_off |= digest == UNKNOWN
        self.map_changed()

    def _journal(self, group: Group, change: dict[str, Any] | None) -> None:
        self.on_change({"{}.{}".format(*group): change})

    def applies(self, oid: int) -> bool:
        """Return whether a read of an object needs `note` first, and FLAG_READER."""
        found = self._router.map
        return bool(found.unwritten) and found.mark(*found.place(oid)).is_resumed

    async def note(self, oid: int) -> None:
        """Remember what an object holds. Raises SheepError, as a read of it would."""
        group = self._router.map.place(oid)
        if group in self._groups and oid in self._groups[group].objects:
            return
        state = self._objects.get(oid)
        own = state.writes[0].version if state and state.writes else self._last_version() + 1
        if (found := await self._ask(oid)) is not None:
            read = self._groups.setdefault(group, _Read(self._changed(group)))
            digest, own = read.objects.setdefault(oid, (found[0], own))
            if not read.is_cut_off:
                read.is_cut_off = sum(len(r.objects) for r in self._groups.values()) > MAX_JOURNALED
                noted = [UNKNOWN if read.is_cut_off else digest, own]
                self._journal(group, {"changed": read.changed, "objects": {str(oid): noted}})
            self._check_soon(group, read)

    def map_changed(self) -> None:
        """Follow a new map, before any write is sent by it."""
        self._pause_writes()
        for group, read in self._groups.items():
            self._check_soon(group, read)

    def _changed(self, group: Group) -> int:
        found = self._router.map
        return max(found.pools[pool][pg].changed for pool, pg in descendants(found, group))

    def _is_resumed(self, group: Group) -> bool:
        found = self._router.map
        return any(found.mark(*each).is_resumed for each in descendants(found, group))

    def _pause_writes(self) -> None:
        groups = self._groups.items()
        self._sender.is_paused = any(r.changed != self._changed(g) for g, r in groups)

    def _check_soon(self, group: Group, read: _Read) -> None:
        is_due = read.changed != self._changed(group) or not self._is_resumed(group)
        if is_due and not (read.is_checking or self._is_over()):
            read.is_checking = True
            self._nursery.start_soon(self._check, group, read)

    async def _check(self, group: Group, read: _Read) -> None:
        changed, is_final = self._changed(group), not self._is_resumed(group)
        oids = list(read.objects)
        try:
            if changed == read.changed:
                for oid in {self._router.map.place(oid): oid for oid in oids[::-1]}.values():
                    await self._ask(oid)
            else:
                await for_each(partial(self._compare, read), oids, min(PARALLEL, len(oids)))
        except SheepError as error:
            self._fence(str(error))
        if self._is_over():
            return  # Nothing is proven, so the next process compares again.
        read.changed, read.is_checking = changed, False
        if is_final and changed == self._changed(group):
            del self._groups[group]
            self._journal(group, None)
        else:
            self._journal(group, {"changed": changed})
            self._check_soon(group, read)
        self._pause_writes()

    async def _compare(self, read: _Read, oid: int) -> None:
        digest, own = read.objects[oid]
        if digest == UNKNOWN:
            self._fence(
                "a node may have returned with newer data than it read before its mount was"
                " restarted: restart its VM"
            )
            return
        found = await self._ask(oid)
        # A clone's base has the versions of another VDI, which may be far above this holder's.
        if found and found[0] != digest and not own <= found[1] <= self._last_version():
            self._fence(
                f"it has read an outdated copy of {describe_oid(oid)}, and a node has returned"
                " with a newer one: restart its VM"
            )

    async def _ask(self, oid: int) -> tuple[int, int] | None:
        """Return the digest of an object's checksums, and its version; None if nobody has them."""
        router = self._router
        while not self._is_over():
            members, lacking = router.map.group(oid), 0
            flags = FLAG_READER if self.applies(oid) else 0
            for link in filter(None, map(router.link, members.sync)):
                with suppress(RetryableError):
                    try:
                        header, sums = await link.call(
                            Op.SUMS, b"", flags=flags, timeout_s=TIMEOUT_S, **self._fields(oid)
                        )
                    except (CorruptError, ObjectNotFoundError):
                        lacking += 1
                        continue
                    except FencedError as error:
                        self._fence(str(error))
                        raise
                    if router.map.group(oid).changed == members.changed:
                        return xxh3_64_intdigest(sums), header.version
            if lacking == len(members.sync):
                break
            with trio.move_on_after(RETRY_S):
                await router.wait_map()
        return None
