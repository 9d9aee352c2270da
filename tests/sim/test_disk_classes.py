"""Stories about disks that choose SSDs or hard disks."""

from dataclasses import replace

import pytest
import trio

from e2e.soak import slow
from sheepfs.admin.disks import snapshots, vdis
from sheepfs.admin.health import health
from sheepfs.admin.nodes import classes, disk_classes, nodes
from sheepfs.admin.platforms import platform_volumes
from sheepfs.cluster.connecting import join
from sheepfs.core.errors import ConflictError, NoSpaceError, SheepError, TerminalError, UsageError
from sheepfs.core.features import DISK_CLASSES
from sheepfs.core.pools import make_pool
from sheepfs.core.records import RecoveryRecord
from sheepfs.runtime.callbacks import completion
from sheepfs_csi.arguments import order_of
from sim.class_moves import pools_named_by
from sim.class_site import ON_HDD, ON_SSD, on_site
from sim.full_drives import fill
from sim.stories import MIB, change
from sim.world import CLUSTER, down

pytestmark = slow


@on_site
async def test_a_move_leaves_snapshots_and_clones_and_frees_the_rest(site, client):
    disk = await site.disk("v.raw", "ssd")
    await site.until_empty(site.hdds)
    taken = await snapshots.create(client, disk.id, "before")
    linked = await snapshots.clone(client, taken.id, "linked.raw")
    await site.check_in(
        ON_HDD, await snapshots.clone(client, taken.id, "b.raw", device_class="hdd")
    )
    await site.check_in(ON_HDD, await vdis.set_class(client, disk.id, "hdd"))
    await site.check_in(ON_SSD, linked)
    await site.check(taken)
    await site.check_in(ON_SSD, await snapshots.rollback(client, disk.id, "before", keep_s=0))
    await snapshots.delete(client, taken.id, keep_s=0)
    await vdis.delete(client, linked.id, keep_s=0)
    async with site.cluster.opened(disk.id) as volume:
        await volume.attach()
        await vdis.set_class(client, disk.id, "hdd")
        await site.until_empty(site.ssds)
    await site.check_in(make_pool(1, "hdd"), await vdis.set_copies(client, disk.id, 1))
    assert (await health.check_consistency(client)).findings.clean


@on_site
async def test_an_interrupted_move_shows_and_goes_on_or_back(site, client):
    disk = await site.disk("v.raw", "ssd", objects=20)
    await site.move_half(disk, "hdd")
    assert await pools_named_by(site.cluster, disk.id) == {ON_SSD, ON_HDD}
    assert (
        "v.raw is moving to 2 copies on hdd"
        in (await health.get_status(client)).health.activity[-1]
    )
    clone = await snapshots.clone(client, disk.id, "clone.raw")
    assert clone.is_moving
    totals = set()
    await vdis.set_class(client, disk.id, "hdd", lambda _, total: totals.add(total))
    assert 0 < max(totals) < 20
    await site.check_in(ON_HDD, disk)
    await site.check_in(ON_SSD, await vdis.set_class(client, clone.id, "ssd"))


@on_site
async def test_health_names_all_that_lacks_copies_by_its_map(site, client):
    async def lacking():
        found = (await health.get_health(client)).findings
        return {
            each.subject for each in found if each.code in ("copies-missing", "copies-uncounted")
        }

    disk = await site.disk("v.raw", "ssd", objects=20)
    await snapshots.create(client, disk.id, "whole")
    for copies, last in (1, 16), (2, 8):
        with trio.CancelScope() as scope:
            await vdis.set_copies(
                client, disk.id, copies, lambda done, _, last=last: done == last and scope.cancel()
            )
    assert (await snapshots.create(client, disk.id, "half")).copies == 1
    # As release 0.5 leaves them.
    await client.catalog.vdis.update(disk.id, lambda r: replace(r, is_moving=False))
    await client.catalog.snapshots.update(disk.id, "half", lambda r: replace(r, copies=2))
    await snapshots.clone(client, disk.id, "clone.raw")
    assert await lacking() == {"v.raw", "v@half.raw", "clone.raw"}
    assert not (await vdis.check(client, disk.id)).agree
    await vdis.set_copies(client, disk.id, 2)
    assert await lacking() == {"v@half.raw", "clone.raw"}
    assert (await vdis.check(client, disk.id)).agree


@on_site
async def test_a_vm_that_starts_during_a_move_gets_its_disk(site, client):
    disk, begun = await site.disk("v.raw", "ssd", objects=80), trio.Event()
    host = site.world.network.host("other")
    async with (
        join(site.world.etcd_client(host), CLUSTER, "other", network=host) as other,
        other.opened(disk.id) as volume,
        trio.open_nursery() as nursery,
    ):
        nursery.start_soon(vdis.set_class, client, disk.id, "hdd", lambda *_: begun.set())
        await begun.wait()
        await site.cluster.volumes.get(disk.id).give_way()  # As `attach` asks after a while.
        await volume.attach()
        assert volume.record.is_moving
    await site.check_in(ON_HDD, disk)


@on_site
async def test_a_full_class_stops_no_other_and_a_disk_can_leave_it(site, client):
    fast, bulk = await site.disk("fast.raw", "ssd"), await site.disk("bulk.raw", "hdd")
    await vdis.create(client, "filler.raw", 1 << 30, device_class="ssd")
    fill(site.world.nodes[:2])

    async def use_up():
        for index in range(1000):
            await change(site.cluster, "filler.raw", index * MIB, b"x" * MIB)

    with pytest.raises(SheepError, match="ENOSPC"):
        await use_up()
    await trio.sleep(45)  # The leader must not relieve the SSDs by the hard disks.
    await site.check_in(ON_HDD, await site.disk("more.raw", "hdd"))
    assert (await site.cluster.capacity(fast.id)).available < MIB
    assert (await site.cluster.capacity(bulk.id)).available > 100 * MIB
    await change(site.cluster, "bulk.raw", MIB, b"x" * MIB)
    with pytest.raises(NoSpaceError, match="the class ssd has room for"):
        await vdis.set_class(client, bulk.id, "ssd")
    await site.check_in(ON_HDD, await vdis.set_class(client, fast.id, "hdd"))


@on_site
async def test_a_class_keeps_enough_hosts_and_borrows_none(site, client):
    with pytest.raises(UsageError, match="need hdd drives in 3 hosts, but they are only in n3, n4"):
        await vdis.create(client, "v.raw", MIB, copies=3, device_class="hdd")
    with pytest.raises(UsageError, match="at most 128 TiB"):
        await vdis.create(client, "v.raw", 129 << 40, device_class="hdd")
    assert DISK_CLASSES not in site.world.map().requires
    disk = await site.disk("v.raw", "hdd")
    with pytest.raises(UsageError, match="3 hosts"):
        await vdis.set_copies(client, disk.id, 3)
    with pytest.raises(ConflictError):
        await vdis.create(client, "v.raw", disk.size, device_class="ssd", exist_ok=True)
    with pytest.raises(TerminalError, match="too small"):
        await nodes.drain(client, site.hdds[:1])
    with pytest.raises(TerminalError, match="too small"):
        await classes.set_node_class(client, site.hdds[0], "ssd")
    await vdis.resize(client, disk.id, 128 << 40)
    await change(site.cluster, "v.raw", (128 << 40) - 4096, b"x" * 4096)
    with pytest.raises(UsageError, match="at most 128 TiB"):
        await vdis.resize(client, disk.id, 129 << 40)
    await client.session.change_setting("recovery", RecoveryRecord(), out_after_s=5.0)
    with down(site.world.nodes[3]):
        await site.world.nodes[3].kill(power=True)
        await trio.sleep(30)
        assert {group.members for group in site.world.map().pools[ON_HDD]} == {(site.hdds[0],)}
        await site.check_in(ON_HDD, await site.disk("meanwhile.raw", "hdd"))
    await site.world.wait_whole()
    await site.check(disk)


@on_site
async def test_new_disks_follow_their_folder_or_their_order(site, client):
    await disk_classes.set_default_class(client, "/", "ssd")
    await disk_classes.set_default_class(client, "bulk", "hdd")
    assert (await vdis.create(client, "bulk/a/v.raw", MIB)).device_class == "hdd"
    assert await disk_classes.set_default_class(client, "bulk/a", "any") == "any"
    assert await disk_classes.set_default_class(client, "bulk/a", "inherit") == "hdd"
    source, copy = await site.disk("v.raw", None), await site.cluster.create("bulk/c.raw", 0, 0, 0)
    async with site.cluster.opened(source.id) as old, site.cluster.opened(copy.id) as new:
        await site.cluster.copy_range(old, 0, new, 0, source.size)
        await completion(new.flush)
    await site.check_in(ON_SSD, source)
    await site.check_in(ON_HDD, await vdis.get(client, copy.id))
    order = replace(order_of({"class": "hdd"}), source="v.raw")
    await site.check_in(
        ON_HDD, await platform_volumes.provision(client, "k.raw", order, 1, 1 << 30)
    )
    assert await platform_volumes.writable_bytes(client, 2, "hdd")
    assert not await platform_volumes.writable_bytes(client, 3, None, "bulk")
