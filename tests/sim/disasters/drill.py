"""What seeds and stories share: a site at work, the way out of any disaster, and the verdict."""

from __future__ import annotations

import tempfile
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from random import Random
from unittest.mock import patch

import trio

from fakes.faulty_disk import FaultyDisk
from sheepfs.admin.base import session
from sheepfs.admin.disks import snapshots, vdis
from sheepfs.admin.nodes.loss_assessment import waiting_groups
from sheepfs.admin.repair import restored_metadata
from sheepfs.core.clustermap import NodeState
from sheepfs.core.geometry import map_object
from sim.backup_dates import simulated_dates
from sim.disasters import product
from sim.disasters.admin import Administrator
from sim.disasters.backups import Backups
from sim.disasters.etcds import EtcdCluster
from sim.disasters.ledger import Ledger, Stamp, disk_called, holdings_of
from sim.disasters.site import DisasterSite, node_on
from sim.disasters.users import Users
from sim.hosts import Drive, Host
from sim.machine import HOST
from sim.site_admin import SiteAdmin
from sim.world import down
from storaged.space import reclaim
from storaged.store.segments.audit import Audit

PEER_WAIT_S = 5.0
LOOK_EVERY_S = 2.0
LOOKS = 30
RECLAIM_S = reclaim.LOOK_EVERY_S + 1


class Drill:
    """See the module."""

    def __init__(self, site: DisasterSite, rng: Random, directory: str) -> None:
        self.site = site
        self.rng = rng
        self.ledger = Ledger(site)
        self.users = Users(site, self.ledger, rng)
        self.admin = Administrator(site, self.ledger, self.users, rng)
        self.backups = Backups(site, directory)
        self._dismissed_in: set[EtcdCluster] = set()

    async def copy_metadata(self, *hosts: Host) -> None:
        for host in hosts:
            await self.admin.run(host, "copy_metadata", 1.0)

    async def replace_drive(self, drive: Drive, why: str, kept: EtcdCluster | None = None) -> None:
        """Put an empty drive in the place of one."""
        with down(drive):
            await drive.kill(power=False)
            self.ledger.give_up_drives(f"{drive.name} {why}", lost=[drive], in_favour_of=kept)
            capacity, drive.disk = drive.disk.capacity, FaultyDisk()
            drive.disk.capacity, drive.last_words = capacity, ""
            self.site.metadata_copies[drive].clear()

    def bring_hosts_back(self) -> None:
        self.site.cut()
        for host in self.site.hosts:
            if not host.is_on:
                host.boot()

    # -- the way out --------------------------------------------------------------------------

    def keep(self, etcd: EtcdCluster) -> None:
        """Pick a side: all members of etcd rejoin it."""
        site = self.site
        site.history.say("admin", f"keeps {etcd.name}")
        site.etcd = etcd
        site.members.clear()
        etcd.voters.clear()
        site.run_members(etcd, *site.etcd_hosts)

    async def settle(self) -> None:
        """Do what the product reports until the cluster is whole; then adopt, decide, release."""
        site, host = self.site, self.rng.choice(self.site.hosts)
        self.users.may_vms_run = False
        await self._consider_newer_source()
        await self._restart_refusing()
        for look in range(LOOKS):
            await trio.sleep(LOOK_EVERY_S)
            if look == LOOKS - 10:  # By now, no other node will take such a group over.
                await self.admin.run(host, "accept_outdated")
            if not await self._follow_reports(host) and await self._finish(host):
                await self.admin.run(host, "repair")
                site.is_in_recovery = False
                self.ledger.flushed = self.ledger.owed()  # The losses of this side are now final.
                return
        raise AssertionError(f"the administrator finds no way out: {site.lacks()}")

    async def _restart_refusing(self) -> None:
        """Restart the hosts on which a program refuses etcd, because it has seen another side."""
        site = self.site
        async with site.stopped([host for host in site.hosts if site.refuses_etcd(host)]):
            for drive in site.nodes:
                drive.last_words = ""

    async def _consider_newer_source(self) -> None:
        """If the product reports a newer copy of the metadata, perhaps restore from it."""
        site, admin = self.site, self.admin
        exports = {h.name: [copy.export for copy in admin.copies_on(h)] for h in site.hosts}
        async with product.client() as client:
            reported = await product.newer_sources(client.session, exports)
        copies = admin.copies_on(*site.hosts)
        if reported:
            self._dismissed_in.add(site.etcd)
        elif self._dismissed_in.isdisjoint(site.etcd.ancestry):
            used = admin.restored_from.get(site.etcd)
            is_missed = used and any(copy.is_newer_than(used) for copy in copies)
            assert not is_missed, "a newer copy of the metadata is neither chosen nor reported"
        if not reported or self.rng.random() < 0.5:
            return
        source = next(copy for copy in copies if copy.export is reported[0])
        await admin.restore(site.hosts[0], source=source)
        self.keep(site.members[site.hosts[0].name].etcd)

    async def _follow_reports(self, host: Host) -> bool:
        """Take the next step towards a whole cluster; return whether any was left."""
        site, admin = self.site, self.admin
        if any("metadata accept" in drive.last_words for drive in site.nodes):
            await admin.accept(host)
            for drive in site.nodes:
                drive.last_words = ""
            return True
        if removed := [drive for drive in site.nodes if "removed" in drive.last_words]:
            for drive in removed:
                await self.replace_drive(drive, "was removed, and is erased", site.etcd)
            return True
        async with product.client() as client:
            hold = await restored_metadata.get_hold(client)
            diverged = await product.diverged(client.session)
        cluster_map, present = site.map(), set(map(node_on, site.nodes))
        absent = {n.id for n in cluster_map.nodes.values() if n.state is NodeState.DOWN}
        if diverged:
            await admin.run(host, "give_up")
        elif hold.awaited and present.isdisjoint(hold.awaited):
            await admin.run(host, "resume")
        elif waiting_groups(cluster_map) and present.isdisjoint(absent):
            await trio.sleep(PEER_WAIT_S)
            await admin.run(host, "accept_loss")
        elif absent and present.isdisjoint(absent):
            await admin.run(host, "remove_nodes")
        else:
            return bool(site.lacks() or cluster_map.awaits_saved_maps)
        return True

    async def _finish(self, host: Host) -> bool:
        if self.site.map().restore is None:
            return True
        if not await self.admin.run(host, "adopt"):
            return False
        await self.backups.run(host)
        return await self.admin.run(host, "decide") and await self.admin.run(host, "release")

    # -- the verdict --------------------------------------------------------------------------

    async def check(self) -> None:
        """Let a schedule and reclaim run, and check I19."""
        site = self.site
        await self.backups.run(site.hosts[0])
        await trio.sleep(RECLAIM_S)
        async with product.client() as client, client.connected() as client:
            files = [*await vdis.list_all(client), *await snapshots.list_all(client)]
            served = {each.name: await self.users.read(client, each.name) for each in files}
        site.history.say("-", f"served: {served}")
        self._check_served(served)
        self.backups.check(self.ledger.owed())
        await site.wait_whole()
        maps = {map_object(each.record.map, 0) for each in files}
        held = [holdings_of(drive).named for drive in site.nodes]
        await site.check_replicas(maps.union(*(on.get(oid, ()) for on in held for oid in maps)))

    def _check_served(self, served: dict[str, set[Stamp]]) -> None:
        owed = self.ledger.owed()
        lost = owed.difference(*served.values())
        assert not lost, f"I19: nobody gave up {sorted(lost)}, but no disk or snapshot has them"
        for name, stamps in served.items():
            disk = disk_called(name)
            # If a disk's own map is lost, its data may be left only under another name.
            if "@" not in name and disk not in self.ledger.damaged:
                lacking = sorted(stamp for stamp in owed - stamps if stamp.disk == disk)
                assert not lacking, f"{name} shows former contents, without {lacking}"


@asynccontextmanager
async def at_work(site: DisasterSite, rng: Random, *copies: int) -> AsyncIterator[Drill]:
    """Start a site with a disk for each number of copies. All hosts have copied the metadata."""
    with (
        SiteAdmin(site).installed(),
        tempfile.TemporaryDirectory() as directory,
        simulated_dates(),
        patch.object(session, "owner_name", lambda _: f"{HOST.get().host_name}:2:sheepctl"),
        patch.object(Audit, "is_enabled", False),  # It is costly, and the other seeds run it.
    ):
        site.after_mounting = trio.lowlevel.checkpoint
        async with site.running():
            drill = Drill(site, rng, directory)
            site.configure(peer_wait_s=PEER_WAIT_S)
            await site.wait_nodes()
            for host in site.hosts:
                host.run(host.start_mount)
            async with product.client() as client:
                await drill.backups.set_up(client)
            for disk, count in enumerate(copies, 1):
                await drill.users.do(rng.choice(site.hosts), "create", copies=count)
                await drill.users.do(rng.choice(site.hosts), "snapshot", disk)
            await drill.copy_metadata(*site.hosts)
            try:
                yield drill
            except AssertionError as problem:
                site.fail(problem)
