"""The administrator's commands. Each runs on one host, and acts on what that host reaches."""

from __future__ import annotations

from random import Random

import trio

from sheepfs.admin.base.client import Client
from sheepfs.admin.disks import vdis
from sheepfs.admin.health import health
from sheepfs.admin.nodes import nodes
from sheepfs.admin.repair import adoption, damage, losses, restored_metadata
from sheepfs.core.clustermap import NodeState
from sheepfs.core.errors import UsageError
from sim.disasters import product
from sim.disasters.etcds import EtcdCluster, RoamingClient
from sim.disasters.ledger import Ledger, disk_called
from sim.disasters.site import Copy, DisasterSite, node_on
from sim.disasters.users import Users
from sim.hosts import Drive, Host
from sim.machine import HOST

PATIENCE_S = 15.0
LEASES_S = 6.0
"""Until etcd has forgotten a daemon that was killed."""


class Administrator:
    """See the module. He confirms every question.

    Attributes:
        restored_from: the copy that each restored etcd began with.
    """

    def __init__(self, site: DisasterSite, ledger: Ledger, users: Users, rng: Random) -> None:
        self._site = site
        self._ledger = ledger
        self._users = users
        self._rng = rng
        self._rewound: list[Drive] = []
        self._unfinished: dict[Host, EtcdCluster] = {}
        self.restored_from: dict[EtcdCluster, Copy] = {}

    # -- commands that repair etcd ------------------------------------------------------------

    def _private_client(self, etcd: EtcdCluster) -> RoamingClient:
        return RoamingClient(lambda: [etcd], HOST.get(), self._rng)

    async def recover(self, host: Host, limit_s: float = PATIENCE_S) -> None:
        """Go on with this host's member alone. VMs, mounts and daemons keep running."""
        site = self._site
        member = site.members.get(host.name)
        if member is None or site.etcds_at(host.name):
            return
        with site.command(host, "recover", limit_s):
            etcd = site.copy_etcd(member.etcd, member.data())
            await product.recover(self._private_client(etcd), host.drives)
            site.run_members(etcd, host)

    def copies_on(self, *hosts: Host) -> list[Copy]:
        drives = [drive for host in hosts for drive in host.drives]
        return [copy for drive in drives for copy in self._site.metadata_copies[drive]]

    async def restore(
        self, host: Host, limit_s: float = PATIENCE_S, source: Copy | None = None
    ) -> None:
        """Stop all that this host reaches, and fill a new etcd from a copy, or finish doing so."""
        site, own = self._site, self.copies_on(host)
        if not (source or own):
            return
        if source or host not in self._unfinished:
            offered = product.choices([copy.export for copy in own], host.drives)
            source = source or self._rng.choice([copy for copy in own if copy.export in offered])
            if (export := product.fitted(source.export, host.drives)) is None:
                return
            self._unfinished[host] = site.new_etcd(source.etcd, source.export.revision)
            self.restored_from[self._unfinished[host]] = source._replace(export=export)
        etcd = self._unfinished[host]
        export, origin = self.restored_from[etcd]
        async with site.stopped(site.side_of(host)):
            site.lose_members(*site.side_of(host))
            with site.command(host, f"restore {origin.name} at {export.revision}", limit_s):
                await product.restore(self._private_client(etcd), export)
                site.run_members(self._unfinished.pop(host), host)

    async def accept(self, host: Host, limit_s: float = PATIENCE_S) -> None:
        """Stop all that this host reaches, and go on with what its etcd has."""
        site = self._site
        if not site.etcds_at(host.name):
            return
        async with site.stopped(site.side_of(host)):
            await trio.sleep(LEASES_S)
            with site.command(host, "accept", limit_s):
                await product.accept(site.etcd_client(HOST.get()))

    async def rejoin(self, host: Host, limit_s: float = PATIENCE_S) -> None:
        """Replace this host's member, unless it works."""
        site = self._site
        reachable = site.etcds_at(host.name)
        if reachable and not any(host.name in etcd.quorum for etcd in reachable):
            site.run_members(self._rng.choice(reachable), host)

    async def restart(self, host: Host, limit_s: float = PATIENCE_S) -> None:
        async with self._site.stopped([host]):
            pass

    # -- commands that need a working etcd ----------------------------------------------------

    async def run(self, host: Host, step: str, limit_s: float = PATIENCE_S) -> bool:
        """Run one of the methods below; return whether it has succeeded."""
        with self._site.command(host, step, limit_s):
            async with product.client() as client:
                await getattr(self, f"_{step}")(host, client)
            return True
        return False

    def drives_of(self, ids) -> list[Drive]:
        return [drive for drive in self._site.nodes if node_on(drive) in ids]

    async def _copy_metadata(self, host: Host, client: Client) -> None:
        store = client.session.store
        await client.session.refuse_restored()
        copy = Copy(await product.export(store), store.server)
        for drive in host.drives:
            self._site.metadata_copies[drive].append(copy)

    async def _resume(self, host: Host, client: Client) -> None:
        await restored_metadata.resume(client)

    async def _accept_loss(self, host: Host, client: Client) -> None:
        cluster_map, report = await losses.assess_loss(client)
        if report.survivors:
            # The report counts only the copies on nodes that are up.
            down = [n.id for n in cluster_map.nodes.values() if n.state is NodeState.DOWN]
            self._ledger.give_up_drives(
                f"the loss of nodes {report.waits_for} is accepted",
                lost=self.drives_of(down),
                rewound=self.drives_of(report.waits_for),
                etcd=client.session.store.server,
            )
            await losses.accept_loss(client, cluster_map, report)

    async def _accept_outdated(self, host: Host, client: Client) -> None:
        """If a node advises it: it was given a new group while it was behind. Nothing is lost."""
        reports = await client.session.reports(await client.session.cluster_map())
        codes = {trouble.code for report in reports.values() for trouble in report.troubles}
        if "groups-outdated" in codes:
            await damage.accept_outdated(client)

    async def _remove_nodes(self, host: Host, client: Client) -> None:
        for node in (await client.session.cluster_map()).nodes.values():
            if node.state is NodeState.DOWN:
                await nodes.remove(client, node.id)

    async def _give_up(self, host: Host, client: Client) -> None:
        if waiting := await product.diverged(client.session):
            ids = [each.node for each in waiting]
            for drive in self.drives_of(ids):
                is_behind = self._site.is_merely_behind(drive, client.session.store.server)
                assert not is_behind, f"{drive.name} merely fell behind, but waits for a decision"
                if self._rng.random() < 0.3:
                    drive.process.calls_left = self._rng.randrange(300)  # It dies while it rewinds.
            # Drives that were given up before may not have dropped their copies yet.
            self._rewound += self.drives_of(ids)
            self._ledger.give_up_drives(
                f"nodes {ids} are rewound",
                rewound=self._rewound,
                in_favour_of=client.session.store.server,
            )
            await product.give_up(client.session, waiting)

    async def _adopt(self, host: Host, client: Client) -> None:
        done = await adoption.adopt(client, force=True)
        self._site.history.say("admin", f"  {done}")

    async def _decide(self, host: Host, client: Client) -> None:
        """Look into each doubtful disk and its candidates, and take the one with the last write."""
        for disk in await adoption.doubtful_disks(client):
            name, last_writes = disk.name, {}
            for each in (name, *disk.candidates):
                stamps = await self._users.read(client, each)
                own = [stamp.number for stamp in stamps if stamp.disk == disk_called(name)]
                last_writes[each] = max(own, default=-1), len(own)
            best = max(last_writes, key=last_writes.get)
            self._site.history.say("admin", f"  {name} gets the data of {best}: {last_writes}")
            if best == name:
                await adoption.keep_contents(client, name)
            else:
                await adoption.swap_contents(client, name, best)

    async def _repair(self, host: Host, client: Client) -> None:
        """Take back what returning drives have in quarantine, and delete all that has no name."""
        report = await health.check_consistency(client, repair=True)
        if report.findings.given_up:
            disks = [each.name for each in await vdis.list_all(client)]
            await health.check_consistency(client, repair=True, keep="newest", disks=disks)

    async def _release(self, host: Host, client: Client) -> None:
        """Release, after the adoption that the command asks for."""
        hold = await restored_metadata.get_hold(client)
        if hold.obstacle:
            raise UsageError(hold.obstacle)
        if hold.is_held:
            await self._adopt(host, client)
            await restored_metadata.release(client, hold)
