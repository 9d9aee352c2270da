"""A site's working week, over and over, through the API and a mount.

Always holds: every week writes as much as the last, and deletes as much as it creates. So the live
data stops growing once retention keeps all that it may.
"""

from __future__ import annotations

import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import astuple
from itertools import count
from random import Random

from ageing import growth
from ageing.model import Image
from ageing.oracle import Oracle, until
from ageing.site import File, Site
from sheepfs.admin.backup.schedules import manage, running
from sheepfs.admin.backup.targets import pruning, reading, sending, targets
from sheepfs.admin.backup.targets.retention import Keep
from sheepfs.admin.base import settings
from sheepfs.admin.cold import pools
from sheepfs.admin.disks import attachments, snapshots, trash, vdis
from sheepfs.admin.nodes import nodes
from sheepfs.core.geometry import BLOCK_SIZE, BLOCKS_PER_OBJECT, OBJECT_SIZE
from sheepfs.core.names import snapshot_file

HOURS = range(9, 14)
RUNS_PER_WEEK = 5 * len(HOURS)
"""Of the hourly schedule. The nightly one adds five."""
DB, ARCHIVE = "db.raw", "archive.raw"
TABLES = range(BLOCKS_PER_OBJECT - 256, BLOCKS_PER_OBJECT)
JOURNAL = range(BLOCKS_PER_OBJECT, BLOCKS_PER_OBJECT + 300)
"""A ring with one new block in each run: each of 300 deleted snapshots leaves a live block."""
FILES = range(160)
"""The blocks of all other disks: enough for a pack."""
SHARD_BYTES = (len(FILES) // 2 + 4) * BLOCK_SIZE
MONTH_DAYS, OUTAGE_DAY = 7 * growth.WINDOW_WEEKS, 10
CLONES = 3
POOL, TARGET = "cold", "offsite"
NIGHTLY = Keep(last=2)


class Workload:
    """Call `start`, then `week` at least `growth.LEAST_WEEKS` times, then `finish`."""

    def __init__(self, site: Site, seed: int) -> None:
        self.oracle = Oracle(site)
        self._images = self.oracle.images
        self._counts = self.oracle.counts
        self._site = site
        self._client = site.client
        self._seed = seed
        self._rng = Random(seed)
        self._stamps = count(1)
        self._week = 0
        self._db: File
        self._golden = "golden.raw"
        """Each week's is a clone of the last one's clone, so its ancestry has no end."""

    async def start(self) -> None:
        """Create the lasting disks, a cold pool, a backup target and the schedules."""
        client, site = self._client, self._site
        await self._create(DB, TABLES, JOURNAL)
        await self._create(ARCHIVE, FILES)
        await self._create(self._golden, FILES)
        await site.wait_whole()
        await settings.QUARANTINE.change(client.session, keep_s=0.0)  # Its hour is skipped.
        await pools.create_pool(client.session, POOL, code="2+1", yes=True)
        await self._pack(ARCHIVE)
        await targets.add(client, TARGET, f"{site.directory}/target", f"{site.directory}/key")
        hourly = manage.define([DB], every_s=3600, time_zone="UTC", keep=site.keep)
        nightly = manage.define([ARCHIVE], at="22:00", time_zone="UTC", keep=NIGHTLY, backup=TARGET)
        await manage.add(client, "hourly", hourly)
        await manage.add(client, "nightly", nightly)
        self._db = await site.open(DB, os.O_RDWR)

    async def week(self) -> None:
        """Run five days and a weekend."""
        self._rng.seed(self._seed)
        chores = (self._monday, self._tuesday, self._wednesday, self._thursday, self._friday)
        for day, chore in enumerate(chores, 7 * self._week):
            if day % MONTH_DAYS == OUTAGE_DAY:
                await self._hours_without_a_node(day)
            else:
                await self._hours(day)
            self._site.say(chore.__doc__)
            await chore()
            self._site.set_clock(day, 22)
            await self._night()
        await self._weekend()
        self._week += 1

    async def finish(self) -> None:
        """Check that nothing has grown, and that deleting everything frees everything."""
        await self._db.close()
        for disk in await vdis.list_all(self._client):
            report = await vdis.check(self._client, disk.id, deep=True)
            assert report.agree, f"the replicas of {disk.name} differ: {report}"
        growth.check(self.oracle.weeks)
        await self._delete(DB, ARCHIVE, self._golden)
        assert not self._images

    # -- the week -----------------------------------------------------------------------------

    async def _hours(self, day: int) -> None:
        for hour in HOURS:
            await self._hour(day, hour)
            await self._empty_trash()
            kept = self._snapshots(DB)
            with self.oracle.costing("open and read"):
                await self.oracle.verify(kept[(day % 7 + hour) % len(kept)])

    async def _hours_without_a_node(self, day: int) -> None:
        """It loses power just after a deletion, and misses the next ones."""
        first, *others, last = HOURS
        await self._hour(day, first)
        await self._purge()
        async with self._site.outage():
            for hour in others:
                await self._hour(day, hour)
                await self._purge()
            for name in self._images:
                await self.oracle.verify(name)
        await self._site.wait_whole()
        await until("the quarantine does not expire", self._is_quarantine_empty, poll_s=2.0)
        await self._hour(day, last)
        await self._empty_trash()
        self.oracle.faults["power_cut_node"] += 1

    async def _hour(self, day: int, hour: int) -> None:
        self._site.set_clock(day, hour)
        at = self._counts["hourly runs"] % len(JOURNAL)
        await self._write(self._db, DB, JOURNAL[at : at + 1])
        await self._change(self._db, DB, 16)
        with self.oracle.costing("snapshot"):
            await self._run("hourly", DB, self._site.keep)

    async def _night(self) -> None:
        await self._use(ARCHIVE, 72)
        await self.oracle.catch_up()  # Or else the day's last checkpoint would count at times.
        with self.oracle.costing("backup"):
            await self._run("nightly", ARCHIVE, NIGHTLY)
        await self._empty_trash()

    async def _monday(self) -> None:
        """Two templates get their clones, and one of them is packed."""
        await self._create(self._fresh, FILES)
        for family, template in ("plain", self._golden), ("packed", self._fresh):
            made = await snapshots.create(self._client, template, "release")
            self._images[made.name] = self._images[template].copy()
            for clone in self._clones(family):
                await snapshots.clone(self._client, made.name, clone)
                self._images[clone] = self._images[made.name].copy()
                await self._use(clone, 24)
                self._counts["clones"] += 1
        await self._pack(self._fresh)

    async def _tuesday(self) -> None:
        """The templates are deleted, and once a month a drive is replaced."""
        await self._delete(self._golden)
        await self._delete_packed(self._fresh)
        if self._week % growth.WINDOW_WEEKS == 1:
            await self._replace_drive()
            await self.oracle.check_space()

    async def _wednesday(self) -> None:
        """The database is rolled back, and a clone comes back from the trash."""
        await self._db.close()
        snapshot = await snapshots.get(self._client, self._snapshots(DB)[-2])
        async with self.oracle.deleting(f"what {DB} has written since {snapshot.tag}"):
            await self._wait_released(DB)
            await snapshots.rollback(self._client, DB, snapshot.id)
            (kept,) = [each for each in await trash.list_all(self._client) if each.rollback_of]
            self.oracle.trash[kept.name] = self._images[DB]
            self._images[DB] = self._images[snapshot.name].copy()
        self._counts["rollbacks"] += 1
        self._db = await self._site.open(DB, os.O_RDWR)
        lost, mistaken, _ = self._clones("plain")
        await vdis.delete(self._client, mistaken)
        await self._delete(lost)
        await trash.restore(self._client, mistaken)
        await self.oracle.verify(mistaken)

    async def _thursday(self) -> None:
        """Clones are flattened, overwritten and backed up."""
        for family in "plain", "packed":
            _, flat, other = self._clones(family)
            await vdis.flatten(self._client, flat)
            self._images[flat].flatten()
            await self._use(flat, 96)
            await self._use(other, 48)
        made = await snapshots.create(self._client, flat, "once")
        self._images[made.name] = self._images[flat].copy()
        async with targets.opened(self._client, TARGET) as repository:
            done = await sending.run(self._client, repository, made.name)
            await self._verify_backups()
            await pruning.forget(repository, [done.point.id])

    async def _friday(self) -> None:
        """The clones are deleted, but for the next template."""
        _, flat, self._golden = self._clones("plain")
        first, overwritten, last = self._clones("packed")
        for name in flat, first, last:
            await self.oracle.verify(name)
        await self._delete_packed(first, last)
        await self.oracle.verify(overwritten)
        await self._delete(flat, overwritten)

    async def _weekend(self) -> None:
        await self._pack(ARCHIVE)
        for name in self._images:
            await self.oracle.verify(name)
        await self.oracle.check_space()
        await self.oracle.end_week()

    @property
    def _fresh(self) -> str:
        return f"template-{self._week:03}.raw"

    def _clones(self, family: str) -> list[str]:
        return [f"{family}-{self._week:03}-{number}.raw" for number in range(CLONES)]

    def _snapshots(self, disk: str) -> list[str]:
        """Oldest first."""
        return [name for name in self._images if name.startswith(f"{disk.removesuffix('.raw')}@")]

    # -- the guests ---------------------------------------------------------------------------

    @asynccontextmanager
    async def _started(self, name: str) -> AsyncIterator[File]:
        file = await self._site.open(name, os.O_RDWR)
        yield file
        await file.close()
        await self._wait_released(name)

    async def _write(self, file: File, name: str, blocks: range) -> None:
        for block in blocks:
            self._images[name].put(block, next(self._stamps))
        for at in range(0, len(blocks), 256):
            part = blocks[at : at + 256]
            await file.write(part.start * BLOCK_SIZE, self._images[name].read(part))

    async def _change(self, file: File, name: str, size: int) -> None:
        """Trim some blocks, write `size` others, and flush."""
        image = self._images[name]
        trimmed, written = (self._somewhere(image.regions[0], n) for n in (size // 4, size))
        await file.punch(trimmed.start * BLOCK_SIZE, len(trimmed) * BLOCK_SIZE)
        for block in trimmed:
            image.put(block, 0)
        await self._write(file, name, written)
        await file.fsync()

    def _somewhere(self, region: range, size: int) -> range:
        at = int(self._rng.random() * (len(region) - size + 1))
        return region[at : at + size]

    async def _use(self, name: str, size: int) -> None:
        async with self._started(name) as file:
            await self._change(file, name, size)

    # -- the operator -------------------------------------------------------------------------

    async def _create(self, name: str, *regions: range) -> None:
        await vdis.create(self._client, name, 2 * OBJECT_SIZE, copies=3)
        self._images[name] = Image(regions)
        async with self._started(name) as file:
            for region in regions:
                await self._write(file, name, region)
            await file.fsync()

    async def _run(self, schedule: str, disk: str, keep: Keep) -> None:
        run = await running.run_now(self._client, schedule)
        assert run.errors == run.warnings == {}, f"schedule {schedule} fails: {run}"
        self._images[snapshot_file(disk, run.tag)] = self._images[disk].copy()
        known = self._snapshots(disk)
        kept = {each.name for each in await snapshots.list_all(self._client, disk)}
        assert {*known[-max(keep.last, keep.hourly) :]} <= kept <= {*known}, f"it keeps {kept}"
        assert len(kept) <= sum(astuple(keep)), f"it keeps {kept}"
        self.oracle.trash |= {name: self._images.pop(name) for name in known if name not in kept}
        self._counts[f"{schedule} runs"] += 1

    async def _purge(self) -> None:
        """Do what the leader would after an hour, which it counts on its monotonic clock."""
        purged = {each.name for each in await trash.purge_all(self._client)}
        assert purged == self.oracle.trash.keys(), f"the trash had {purged}"
        self.oracle.trash.clear()

    async def _empty_trash(self) -> None:
        if self.oracle.trash:
            async with self.oracle.deleting(", ".join(self.oracle.trash)):
                await self._purge()

    async def _delete_packed(self, *disks: str) -> None:
        async with self._packing(ARCHIVE):
            await self._delete(*disks, pack_bytes=SHARD_BYTES)

    async def _delete(self, *disks: str, pack_bytes: int = 0) -> None:
        async with self.oracle.deleting(", ".join(disks), pack_bytes):
            for disk in disks:
                await self._wait_released(disk)
                await vdis.delete(self._client, disk, keep_s=0, with_snapshots=True)
                for name in (disk, *self._snapshots(disk)):
                    del self._images[name]

    @asynccontextmanager
    async def _packing(self, disk: str) -> AsyncIterator[None]:
        """Pack a disk, and go on packing in the block. Other deletions get no room for packs."""
        await pools.set_paused(self._client.session, False)
        await vdis.set_cold(self._client, disk, POOL, after_s=0, now=True)
        yield
        await pools.set_paused(self._client.session, True)

    async def _pack(self, disk: str) -> None:
        async with self._packing(disk):
            space = (await vdis.details(self._client, disk)).cold.space
        assert space.cold, f"nothing of {disk} is packed: {space}"

    async def _replace_drive(self) -> None:
        former = await self._site.replace_drive()
        await nodes.drain(self._client.session, [former], wait=True)
        await nodes.remove(self._client.session, former)
        await self._site.wait_whole()
        self.oracle.faults["replace_drive"] += 1

    async def _verify_backups(self) -> None:
        data = bytearray()

        async def write(offset: int, piece: bytes) -> None:
            data[offset : offset + len(piece)] = piece

        async with targets.opened(self._client, TARGET) as repository:
            for point in await repository.points():
                data[:] = bytes(len(FILES) * BLOCK_SIZE)
                await reading.read_point(repository, point, write)
                image = self._images[snapshot_file(point.name, point.tag)]
                image.check(f"the backup {point}", FILES, data)
                self._counts["verified backups"] += 1

    async def _wait_released(self, disk: str) -> None:
        """A mount learns only after `close` has returned that a file is closed."""
        vdi = (await vdis.get(self._client, disk)).id

        async def is_free() -> bool:
            return vdi not in await attachments.users(self._client.catalog)

        await until(f"{disk} is not released", is_free)

    async def _is_quarantine_empty(self) -> bool:
        return not any((await nodes.quarantined_objects(self._client.session)).values())
