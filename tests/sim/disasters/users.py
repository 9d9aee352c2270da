"""The site's users. They go on working during a disaster, on whichever side their host is."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from functools import partial
from itertools import count
from random import Random

import trio

from sheepfs.admin.base.client import Client
from sheepfs.admin.disks import snapshots, vdis
from sheepfs.core.errors import HeldElsewhereError, SheepError, UsageError
from sheepfs.core.geometry import OBJECT_SIZE
from sheepfs.runtime.callbacks import read_bytes
from sim.disasters import product
from sim.disasters.ledger import OBJECTS, Ledger, Stamp, check_owner, disk_called, stamps_in
from sim.disasters.site import DisasterSite
from sim.hosts import Host

PATIENCE_S = 3.0
VM_PAUSE_S = 4.0
VM_WRITES = 15


class Users:
    """Each chore runs inside `DisasterSite.command`, and may fail or hang."""

    CHORES = (*("write", "create", "roll_back") * 2, "rename", "snapshot", "move", "delete")

    def __init__(self, site: DisasterSite, ledger: Ledger, rng: Random) -> None:
        self._site = site
        self._ledger = ledger
        self._rng = rng
        self._numbers = count(1)
        self._usual_copies = rng.randint(1, 3)
        self.may_vms_run = True

    async def do(self, host: Host, chore: str, disk: int | None = None, **options: int) -> None:
        """Do a chore on a disk, or else on any that the host knows."""
        with self._site.command(host, chore, PATIENCE_S):
            async with product.client() as client:
                if chore == "create":
                    await self._create(host, client, **options)
                    return
                names = [each.name for each in await vdis.list_all(client)]
                names = [n for n in names if disk_called(n) and disk in (None, disk_called(n))]
                if names:
                    name = self._rng.choice(names)
                    self._site.history.say(host.name, f"{chore} {name}")
                    self._ledger.changed.add(disk_called(name))
                    await getattr(self, f"_{chore}")(host, client, name)

    async def read(self, client: Client, name: str) -> set[Stamp]:
        """Return the stamps in the readable objects of a disk or a snapshot."""
        found: set[Stamp] = set()
        async with client.connect() as cluster:
            item = await cluster.lookup(name)
            for offset in range(0, min(item.size, OBJECTS * OBJECT_SIZE), OBJECT_SIZE):
                try:
                    async with cluster.opened(item.id) as volume:
                        data = await read_bytes(volume, offset, self._ledger.used_bytes)
                    found |= stamps_in(data, offset)
                except SheepError as error:
                    self._site.history.say("-", f"{name} is unreadable at {offset}: {error}")
        check_owner(name, found)
        return found

    async def _vm(self, host: Host, name: str, writes: int, pause_s: float, ended: trio.Event):
        with suppress(OSError):
            async with await host.mount.open(name) as file:
                await file.lock()
                for _ in range(writes):
                    stamp = self._ledger.next_stamp(disk_called(name))
                    await file.write(stamp.offset, stamp.block())
                    await file.fsync()
                    self._ledger.flushed.add(stamp)
                    self._site.history.say(host.name, f"has flushed {stamp}")
                    start = stamp.offset - stamp.offset % OBJECT_SIZE
                    data = await file.read(start, self._ledger.used_bytes)
                    check_owner(name, stamps_in(data, start))
                    await trio.sleep(pause_s)
                    if pause_s and not self.may_vms_run:
                        break
                await file.unlock()
        await trio.sleep(0.05)  # The mount lets go of a disk just after the close.
        ended.set()

    async def _start_vm(self, host: Host, client: Client, name: str) -> None:
        host.run(partial(self._vm, host, name, VM_WRITES, VM_PAUSE_S, trio.Event()))

    async def _write(self, host: Host, client: Client, name: str) -> None:
        """Run a VM briefly. If it hangs, it outlives the chore, and may write much later."""
        ended = trio.Event()
        host.run(partial(self._vm, host, name, self._rng.randint(1, OBJECTS), 0.0, ended))
        await ended.wait()

    async def _create(self, host: Host, client: Client, copies: int = 0) -> None:
        name, copies = f"d{next(self._numbers)}-new.raw", copies or self._usual_copies
        self._site.history.say(host.name, f"create {name} with {copies} copies")
        await vdis.create(client, name, OBJECTS * OBJECT_SIZE, copies=copies)
        await self._write(host, client, name)

    async def _rename(self, host: Host, client: Client, name: str) -> None:
        await vdis.rename(client, name, f"d{disk_called(name)}-{self._site.history.event()}.raw")

    async def _snapshot(self, host: Host, client: Client, name: str) -> None:
        await snapshots.create(client, name, f"s{self._site.history.event()}")
        await self._write(host, client, name)

    async def _roll_back(self, host: Host, client: Client, name: str) -> None:
        taken = await snapshots.list_all(client, name)
        if not taken or (await vdis.get(client, name)).held_by:
            return
        snapshot = self._rng.choice(taken).name
        async with self._discarding(host, client, name, kept=await self.read(client, snapshot)):
            await snapshots.rollback(client, name, snapshot)
        await self._write(host, client, name)

    async def _move(self, host: Host, client: Client, name: str) -> None:
        others = {1, 2, 3} - {(await vdis.get(client, name)).copies}
        await vdis.set_copies(client, name, self._rng.choice(sorted(others)))
        await self._write(host, client, name)

    async def _delete(self, host: Host, client: Client, name: str) -> None:
        async with self._discarding(host, client, name, kept=set()):
            await vdis.delete(client, name, keep_s=0, with_snapshots=True)

    @asynccontextmanager
    async def _discarding(
        self, host: Host, client: Client, name: str, kept: set[Stamp]
    ) -> AsyncIterator[None]:
        """Give up a disk's data, unless the block is refused. An interrupted one may have acted."""
        ledger, seen, is_refused = self._ledger, await self.read(client, name), False
        if self._site.cut_off:
            # This side also frees the objects that it cannot read for lack of the disk's map.
            here = ledger.stored_only_on(self._site.side_of(host))
            seen |= {stamp for stamp in here if stamp.disk == disk_called(name)}
        try:
            yield
        except (UsageError, HeldElsewhereError):
            is_refused = True
            raise
        finally:
            if not is_refused:
                ledger.give_up(seen - kept, f"{name} is discarded")
                # The rest stays owed if the other side is kept.
                unseen = {s for s in ledger.flushed - seen - kept if s.disk == disk_called(name)}
                ledger.give_up(unseen, "on this side also", client.session.store.server)
