"""Backups, standbys, streams and schedules on real nodes, when ids repeat and objects rot."""

from __future__ import annotations

from dataclasses import replace
from unittest.mock import AsyncMock

import pytest

from e2e.soak import slow
from fakes.one_node import Site
from fakes.snapshot_taker import KEYS, put
from sheepfs.admin.backup.schedules import running
from sheepfs.admin.backup.targets import pruning, restoring, sending, targets
from sheepfs.admin.backup.targets.repository import Repository
from sheepfs.admin.backup.targets.retention import Keep
from sheepfs.admin.backup.targets.sealing import Key
from sheepfs.admin.backup.targets.store import DamagedError
from sheepfs.admin.backup.targets.verifying import verify
from sheepfs.admin.disks import snapshots
from sheepfs.admin.nodes.loss_assessment import Assessment, Damage
from sheepfs.admin.repair import losses
from sheepfs.admin.transfer import backup
from sheepfs.admin.transfer.access import Access, VolumeWriter
from sheepfs.admin.transfer.digests import MismatchError
from sheepfs.core.errors import ConflictError, ObjectNotFoundError, UsageError
from sheepfs.core.geometry import OBJECT_SIZE, index_of
from sheepfs.replication.object_reader import ObjectReader
from unit.sheepfs.admin.backup.schedules.scheduling import add, keys_of_problems
from unit.sheepfs.admin.backup.targets.in_memory import BLOCK, MemoryStore, restored
from unit.sheepfs.admin.backup.targets.sites import VM, change, send, sites

pytestmark = slow


@pytest.fixture
def repository() -> Repository:
    return Repository(MemoryStore(), Key.generate())


async def go_back(site: Site) -> None:
    """Make the disk, its snapshots and the next id what they were at `start`."""
    start = await site.find(VM, "start")
    await site.rollback(VM, "start")
    for each in await site.snapshots(start):
        if each.snapshot > start.snapshot:
            await snapshots.delete(site.client, each.snapshot, keep_s=0)
    await put(site.etcd.client(), KEYS.counter("vdi"), b"%d" % start.snapshot)


@pytest.mark.parametrize(("tags", "is_pruned"), [("a", False), ("ab", False), ("ab", True)])
async def test_backups_and_a_standby_follow_a_rollback(repository, tags, is_pruned) -> None:
    async with sites() as (first, standby):
        lost = [await send(first, repository, tag) for tag in tags]
        await restoring.update(standby.client, repository, lost[-1], deep=False)
        assert (await restoring.update(standby.client, repository, lost[0])).is_current
        before = await standby.contents(VM)
        await go_back(first)
        if is_pruned:
            await pruning.forget(repository, [each.id for each in lost])
        for tag in "xy":
            point = await send(first, repository, tag)
            assert (point.identity == lost[0].identity) == (tag == "x")
            done = await restoring.update(standby.client, repository, point, deep=False)
            assert await standby.contents(VM) == await first.contents(VM)
        assert done.data == BLOCK
        assert len(restoring.newest(await repository.points())) == 1
        kept, _ = await standby.snapshots(await standby.find(VM))
        assert await standby.contents(VM, kept.tag) == before


async def test_a_failback_does_not_take_new_work_for_what_it_follows(repository) -> None:
    async with sites() as (first, second):
        await restoring.restore(second.client, repository, await send(first, repository, "a"))
        point = await send(second, repository, "b")
        await go_back(first)
        await change(first, "x")
        with pytest.raises(ConflictError, match="both sites"):
            await restoring.update(first.client, repository, point)
        await restoring.update(first.client, repository, point, overwrite=True)
        assert await first.contents(VM) == await second.contents(VM)


async def test_points_without_digests_take_increments_even_if_wrong(repository) -> None:
    async with sites() as (first, standby):
        a, b = [await send(first, repository, tag) for tag in "ab"]
        await repository.commit(wrong := replace(b, pages=a.pages, digests=None))
        await restoring.update(standby.client, repository, wrong)
        c = await send(first, repository, "c")
        await restoring.update(standby.client, repository, c, deep=False)
        assert await standby.contents(VM) == await first.contents(VM)
        await repository.commit(replace(c, digests=None, born=0.0))
        assert (await sending.run(first.client, repository, VM)).data == 0


async def test_a_stream_is_refused_on_a_base_that_only_has_its_id(tmp_path) -> None:
    full, increment = str(tmp_path / "full"), str(tmp_path / "increment")
    async with sites() as (first, second):
        await change(first, "a")
        await backup.backup(first, "vm@a", full)
        await backup.restore(second, full, VM)
        await go_back(first)
        for tag in "xy":
            await change(first, tag)
        await backup.backup(first, "vm@y", increment, since="vm@x")
        with pytest.raises(UsageError, match="other contents"):
            await backup.restore(second, increment, VM)


async def test_no_restore_ends_with_other_data_than_its_source(repository, tmp_path, monkeypatch):
    async def lose(self, offset, data):
        pass

    full, increment = str(tmp_path / "full"), str(tmp_path / "increment")
    async with sites() as (first, second):
        a, b = [await send(first, repository, tag) for tag in "ab"]
        await backup.backup(first, "vm@a", full)
        await backup.backup(first, "vm@b", increment, since="vm@a")
        await restoring.restore(second.client, repository, a)
        monkeypatch.setattr(VolumeWriter, "write", lose)
        for restore in (
            lambda: restoring.restore(second.client, repository, b, "new.raw"),
            lambda: restoring.update(second.client, repository, b, deep=False),
            lambda: backup.restore(second, full, "new"),
            lambda: backup.restore(second, increment, VM),
        ):
            with pytest.raises(MismatchError):
                await restore()
        assert second.names == [VM]
        assert await second.contents(VM) == await first.contents(VM, "a")


async def test_a_salvaged_disk_is_not_the_point_and_a_second_backup_heals(repository) -> None:
    async with sites() as (site, _):
        _, point = [await send(site, repository, tag) for tag in "ab"]
        repository.store.delete([f"data/{point.id}/pack-0"])
        done = await restoring.restore(site.client, repository, point, "x.raw", skip_damaged=True)
        assert done.damaged == ((BLOCK, 2 * BLOCK),)
        assert await site.read("x", 2 * BLOCK - 1, 2) == b"\0."
        assert not await site.snapshots(await site.find("x"))
        again = [await sending.back_up(site.client, repository, point.snapshot) for _ in "12"]
        assert [(each.is_new, each.data) for each in again] == [(True, BLOCK), (False, 0)]


async def test_a_schedule_finds_rot_heals_and_reports_until_the_points_are_gone(tmp_path) -> None:
    async with sites() as (site, _):
        client = site.client
        await targets.add(client, "nas", str(tmp_path / "nas"), str(tmp_path / "key"))
        await add(client, every_s=86400, backup="nas")
        assert not (await running.run_now(client, "s")).damage
        (pack,) = tmp_path.glob("nas/data/*/pack-0")
        pack.write_bytes(pack.read_bytes()[::-1])
        assert not (await running.run_now(client, "s")).errors
        assert "schedule:s:damaged" in await keys_of_problems(client)
        async with targets.opened(client, "nas") as repository:
            old, new = await repository.points()
            assert len(await restored(repository, new)) == 100
            await pruning.forget(repository, [old.id])
        await running.run_now(client, "s")
        assert "schedule:s:damaged" not in await keys_of_problems(client)


async def test_retention_spares_the_snapshot_and_the_base_of_a_manual_backup(
    repository, monkeypatch
) -> None:
    write_point = sending.write_point

    async def overtaken(*arguments, **more):
        await running.run_now(site.client, "s")
        await running.run_now(site.client, "s")
        return await write_point(*arguments, **more)

    async with sites() as (site, _):
        await add(site.client, every_s=86400, keep=Keep(last=2))
        base, tag = [(await running.run_now(site.client, "s")).tag for _ in range(2)]
        await sending.run(site.client, repository, f"{VM}@{base}")
        monkeypatch.setattr(sending, "write_point", overtaken)
        assert (await sending.run(site.client, repository, f"{VM}@{tag}")).since == base
        await running.run_now(site.client, "s")
        assert len(await snapshots.list_all(site.client)) == 3


async def test_prune_keeps_older_points_while_the_newest_is_known_to_be_rotten(repository) -> None:
    async with sites() as (site, _):
        a, b = [await send(site, repository, tag) for tag in "ab"]
        stored, pack = repository.store.objects, f"data/{b.id}/pack-0"
        stored[pack] = stored[pack][::-1]
        await verify(repository)
        with pytest.raises(DamagedError, match=pack):
            await pruning.prune(repository, Keep(last=1))
        assert len(await restored(repository, a)) == 100
        await send(site, repository, "c")
        assert (await pruning.prune(repository, Keep(last=2))).forgotten == (a,)


async def test_a_backup_restores_after_an_accepted_loss_changed_its_base(repository, monkeypatch):
    async with sites() as (site, _):
        await site.resize(VM, 3 << 30)
        for page in range(3):
            await site.write(VM, page << 30, b"old")
        snapshot = await change(site, "a")
        for page in range(3):
            await site.write(VM, page << 30, b"lost")
        await site.snapshot(VM, "true", {})
        # The target gets what the snapshot held before stale replicas took over.
        with monkeypatch.context() as patch:
            true = await site.image(await site.find(VM, "true"))
            patch.setattr(Access, "image", AsyncMock(return_value=true))
            await sending.back_up(site.client, repository, snapshot)
        await site.rollback(VM, "a")
        cluster_map = await site.client.session.cluster_map()
        hit = Assessment(damage={"a": Damage(old=3)}, names={"a": "vm@a.raw"})
        monkeypatch.setattr(losses, "_wait", AsyncMock(return_value=0))
        await losses.accept_loss(site.client, cluster_map, hit)
        for page in range(3):
            await site.write(VM, page << 30, b"again")
        await sending.run(site.client, repository, VM)
        assert not (await verify(repository)).damaged


async def test_an_incremental_stream_needs_no_object_that_is_unchanged(tmp_path, monkeypatch):
    full, increment = str(tmp_path / "full"), str(tmp_path / "increment")
    async with sites() as (first, second):
        await backup.backup(first, "vm@start", full, data_only=True)
        await first.resize(VM, 2 * OBJECT_SIZE)
        await first.write(VM, OBJECT_SIZE, b"new")
        await first.snapshot(VM, "a", {})
        sums = ObjectReader.sums

        async def without_the_first(self, oid):
            if not index_of(oid):
                raise ObjectNotFoundError("lost")
            return await sums(self, oid)

        with monkeypatch.context() as patch:
            patch.setattr(ObjectReader, "sums", without_the_first)
            await backup.backup(first, "vm@a", increment, since="vm@start")
        for file in (full, increment):
            await backup.restore(second, file, VM)
        assert await second.contents(VM) == await first.contents(VM)
