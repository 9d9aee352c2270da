"""The holders of all VDIs, for health checks. A caller that asks again reads only the changes."""

from __future__ import annotations

from collections.abc import Mapping, Set
from dataclasses import replace
from typing import NamedTuple
from urllib.parse import unquote

from sheepfs.core.kv import KeyValue
from sheepfs.core.records import HolderRecord, VdiRecord
from sheepfs.metadata.followed import Followed
from sheepfs.metadata.transactions import Draft, Records


class Held(NamedTuple):
    """Who holds which VDI.

    Attributes:
        records: by VDI; each names its last holder, dead or alive.
        openers: the mounts that have a lease, and any VDI open.
    """

    records: Mapping[int, HolderRecord]
    openers: Set[str]


class Holders:
    """The keys below `holders/` and `locks/`."""

    def __init__(self, records: Records) -> None:
        self._records = records
        self._holders = Followed(records, records.keys.holders, self._parse)
        self._locks = Followed(records, records.keys.locks, lambda kv: kv.key)

    async def all(self) -> Held:
        """Return the last holder of each VDI that has one."""
        found = await self._holders.all()
        records = dict(each for each in found if not isinstance(each, str))
        return Held(records, {each for each in found if isinstance(each, str)})

    async def without_lock(self) -> Held:
        """Return the holders that served programs, and have no lock.

        A mount that attaches a VDI during the call may be among them.
        """
        # Locks first. In the other order, a mount that ends cleanly meanwhile would look dead.
        locks, keys = set(await self._locks.all()), self._records.keys
        records, openers = await self.all()
        serving = ((vdi, h) for vdi, h in records.items() if h.resumes and not h.is_abandoned)
        return Held({v: h for v, h in serving if h.client and keys.lock(v) not in locks}, openers)

    async def lost_workers(self, vdis: Mapping[str, VdiRecord]) -> dict[str, str]:
        """Return, by VDI's name, the holders that served no program and have lost their lock."""
        if not vdis:
            return {}
        # Locks first, as in `without_lock`.
        locks, keys = set(await self._locks.all()), self._records.keys
        holders = (await self.all()).records
        lost = {}
        for name, vdi in vdis.items():
            last = holders.get(vdi.id)
            if last is None or last.generation != vdi.generation or vdi.clean:
                continue
            if last.client and not last.resumes and keys.lock(vdi.id) not in locks:
                lost[name] = last.owner
        return lost

    async def abandon(self, vdi: int, holder: HolderRecord) -> None:
        """Record that a holder's programs have ended, unless the VDI has changed hands."""
        keys = self._records.keys

        async def decide(draft: Draft) -> None:
            lock, last = await draft.read(keys.lock(vdi)), await draft.read(keys.holder(vdi))
            if lock is None and last is not None and HolderRecord.decode(last.value) == holder:
                since = holder.since or last.mod_revision
                draft.put(keys.holder(vdi), replace(holder, is_abandoned=True, since=since))

        await self._records.commit(decide)

    def _parse(self, kv: KeyValue) -> tuple[int, HolderRecord] | str:
        vdi, _, opener = kv.key.removeprefix(self._records.keys.holders).partition("/")
        return unquote(opener) or (int(vdi), HolderRecord.decode(kv.value))
