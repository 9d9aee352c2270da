"""Whoever is shut out of a disk is shut out of its snapshots too."""

from __future__ import annotations

from dataclasses import replace
from types import SimpleNamespace

import pyfuse3
import pytest

from e2e.soak import slow
from sheepfs.admin.transfer.access import Access
from sheepfs.admin.transfer.disk_settings import DiskSettings
from sheepfs.core.errors import UnreachableError
from sheepfs.metadata import snapshot_records
from sheepfs.mount.handles import Handles
from sheepfs.mount.namespace import Directory
from sheepfs.runtime.journal import Journal
from sim.stories import tell

pytestmark = slow


async def permissions(cluster):
    return {(each.mode, each.uid, each.gid) for each in await cluster.list() if each.read_only}


def test_snapshots_follow_their_disk_but_never_gain_a_permission(monkeypatch):
    monkeypatch.setattr(snapshot_records, "RESTRICTED_BYTES_AT_ONCE", 1)

    async def story(world, cluster):
        disk = (await cluster.create("vm.raw", 0o644, 1, 2)).id
        made = [(await cluster.snapshot(disk, tag)).id for tag in ("a", "b", "trashed")]
        await cluster.delete("vm@trashed.raw")
        await cluster.set_attributes(disk, mode=0o640)
        assert await permissions(cluster) == {(0o440, 1, 2)}
        await cluster.set_attributes(disk, uid=3, gid=4)
        await cluster.catalog.trash.restore(made[2])
        await cluster.set_attributes(disk, modified=5)
        assert await permissions(cluster) == {(0o440, 3, 4), (0o400, 0, 2)}
        await cluster.set_attributes(made[2], 0o440, 3, 4)
        await cluster.set_attributes(disk, mode=0o666)
        assert await permissions(cluster) == {(0o440, 3, 4)}

        # As a standby does when its original was restricted.
        await Access(cluster).apply("vm.raw", DiskSettings(0o600, 5, 6))
        cluster.names_changed()
        assert await permissions(cluster) == {(0o400, 5, 6)}

        # libvirt changes a disk's owner at each start, which must not end a snapshot's sharing.
        await cluster.set_attributes(made[0], mode=0o444)
        await cluster.set_attributes(disk, uid=7)
        assert await permissions(cluster) == {(0o444, 7, 6), (0o400, 7, 6)}
        # Earlier releases left such a snapshot behind, and a repeated chmod mends it.
        await cluster.set_attributes(disk, mode=0o600)
        await cluster.delete("vm.raw")
        assert await permissions(cluster) == {(0o400, 7, 6)}

    tell(story)


def test_a_snapshot_that_is_under_way_gets_the_new_permissions(monkeypatch):
    async def story(world, cluster):
        vdis = cluster.catalog.vdis
        disk, new_id = (await cluster.create("vm.raw", 0o644, 1, 2)).id, vdis.new_id

        async def restricted_meanwhile():
            await vdis.update(disk, lambda record: replace(record, mode=0o600, uid=3))
            return await new_id()

        monkeypatch.setattr(vdis, "new_id", restricted_meanwhile)
        await cluster.snapshot(disk, "a")
        assert await permissions(cluster) == {(0o400, 3, 2)}

    tell(story)


def test_the_snapshots_of_a_replaced_file_pass_to_no_new_owner():
    async def story(world, cluster):
        former = (await cluster.create("vm.raw", 0o640, 0, 0)).id
        made = [(await cluster.snapshot(former, tag)).id for tag in ("a", "trashed")]
        await cluster.delete("vm.raw")
        disk = (await cluster.create("vm.raw", 0o640, 0, 0)).id
        await cluster.delete("vm@trashed.raw")
        await cluster.set_attributes(disk, uid=1001, gid=1001)
        await cluster.catalog.trash.restore(made[1])
        cluster.names_changed()
        assert await permissions(cluster) == {(0o400, 0, 0)}

    tell(story)


def test_a_user_gets_no_snapshot_by_chown_or_chgrp_of_the_disk():
    async def story(world, cluster):
        disk = (await cluster.create("vm.raw", 0o640, 1001, 1001)).id
        made = [(await cluster.snapshot(disk, tag)).id for tag in ("a", "trashed")]
        for snapshot in made:
            await cluster.set_attributes(snapshot, uid=5, gid=5)
        await cluster.delete("vm@trashed.raw")

        wanted = pyfuse3.EntryAttributes()
        wanted.st_uid, wanted.st_gid = 1001, 100
        fields = SimpleNamespace(
            update_uid=True, update_gid=True, update_size=False, update_mode=False,
            update_mtime=False,
        )  # fmt: skip
        directory = Directory(cluster, Handles(cluster, world.nursery, Journal()))
        await directory.setattr(disk, wanted, fields, None, SimpleNamespace(uid=1001, pid=0))
        assert await permissions(cluster) == {(0o400, 5, 5)}

        await cluster.catalog.trash.restore(made[1])
        await Access(cluster).apply("vm.raw", DiskSettings(0o640, 1001, 101))
        cluster.names_changed()
        assert await permissions(cluster) == {(0o400, 5, 5), (0o400, 0, 5)}

    tell(story)


def test_a_standby_that_was_interrupted_restricts_its_snapshots_at_the_next_try(monkeypatch):
    async def crash(*arguments, **options):
        raise UnreachableError("etcd is gone")

    async def story(world, cluster):
        await cluster.snapshot((await cluster.create("vm.raw", 0o644, 1, 2)).id, "a")
        with monkeypatch.context() as patch:
            patch.setattr(cluster.catalog.snapshots, "restrict", crash)
            with pytest.raises(UnreachableError):
                await Access(cluster).apply("vm.raw", DiskSettings(0o600, 1, 2))
        await Access(cluster).apply("vm.raw", DiskSettings(0o600, 1, 2))
        cluster.names_changed()
        assert await permissions(cluster) == {(0o400, 1, 2)}

    tell(story)
