"""A site: hosts whose drives, mount and member of etcd fail together.

Always holds:
- All programs of a host have its name in their addresses and as their zone.
- etcd serves only while most of its members have power and network, and only hosts that have both.
  Each election renews all leases and breaks all watches, as a start of the real etcd does.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from dataclasses import replace
from functools import partial
from itertools import product
from random import Random
from typing import NamedTuple

import trio

from fakes.faulty_disk import FaultyDisk
from sheepfs.core.clustermap import ClusterMap
from sheepfs.core.records import RecoveryRecord
from sheepfs.core.room import Room
from sheepfs.metadata.etcd_identity import EtcdMember
from sim.kernel import SimMount
from sim.machine import HOST, SimEtcd
from sim.network import SimHost, SimTransport
from sim.outages import configure
from sim.world import PORT, SimNode, World

MIB = 1 << 20
ETCD_MEMBERS = 3
ELECTION_S = (1.0, 2.0)
"""etcd's default election timeout is drawn from this range."""
SYN_REPEAT_S = 1.0
STOP_S = 20.0
"""How long a shutdown waits for the programs."""


class Layout(NamedTuple):
    """The sizes of each host's drives, in bytes. A host without drives is a witness."""

    drives: Sequence[Sequence[int]]
    copies: int


class Program(SimHost):
    """One process of a host. The network knows each process by a name of its own."""

    def __init__(self, site: Site, host_name: str, name: str) -> None:
        super().__init__(site.network, name)
        self.host_name = host_name
        self._site = site
        site.network.hosts[name] = self

    async def connect(self, address: str) -> SimTransport:
        """See Network."""
        network, target = self.network, self._site.drive_at(address).host
        while self.alive and not (network.reaches(self, target) and network.reaches(target, self)):
            await trio.sleep(SYN_REPEAT_S)
        ours = await super().connect(f"{target.name}:{address.rpartition(':')[2]}")
        theirs = ours.out.target
        ours.peer, theirs.peer = address, f"{self.host_name}:{theirs.peer.rpartition(':')[2]}"
        ours.is_local = theirs.is_local = target.host_name == self.host_name
        return ours


class Drive(SimNode):
    """A drive of a host, and its daemon."""

    def __init__(self, site: Site, number: int, host_name: str, size_bytes: int) -> None:
        Program(site, host_name, f"n{number}")
        super().__init__(site, number)
        self.address = f"{host_name}:{PORT + number}"
        self.disk.capacity = size_bytes
        self._options = replace(
            self._options,
            listen=self.address,
            advertise=self.address,
            zone=host_name,
            weight=size_bytes / MIB,
        )

    @property
    def node(self) -> int:
        """Its id in the map."""
        return max(n.id for n in self.world.map().nodes.values() if n.address == self.address)

    def room(self) -> Room:
        """Return how full it is, as its running daemon says."""
        return self._daemon._objects.room()

    def swap(self) -> int:
        """Put an empty drive in the place of this dead one; return the former node."""
        size_bytes, self.disk = self.disk.capacity, FaultyDisk()
        self.disk.capacity = size_bytes
        self.world.gone.add(self.node)
        return self.node


class Host:
    """A machine. A witness has neither drives nor a mount.

    Attributes:
        is_ready: set once the mount's unit has started in this boot.
        has_network: whether it reaches etcd; the storage network may be cut apart from that.
    """

    def __init__(self, site: Site, name: str, drives: Sequence[Drive]) -> None:
        self.name = name
        self.drives = drives
        self.is_on = True
        self.has_network = True
        self.is_ready = trio.Event()
        self.etcd_clients: list[SimEtcd] = []
        self.programs = [drive.host for drive in drives]
        self.mount: SimMount | None = None
        if drives:
            self._unit = Program(site, name, f"{name}-unit")
            self.programs += [self._unit, Program(site, name, name)]
            self.mount = SimMount(site, name, has_bursts=True)
        self._site = site
        self._scopes: list[trio.CancelScope] = []

    def run(self, work: Callable[[], Awaitable[None]]) -> None:
        """Start a task that ends when the host goes off."""

        async def until_off(scope: trio.CancelScope) -> None:
            with scope:
                await work()

        self._scopes.append(trio.CancelScope())
        self._site.nursery.start_soon(until_off, self._scopes[-1])

    def end_tasks(self) -> None:
        """Cancel all that `run` has started."""
        while self._scopes:
            self._scopes.pop().cancel()

    async def start_mount(self) -> None:
        """Do what the mount's unit does."""
        await self.mount.start()
        await self.mount.call(lambda cluster: trio.lowlevel.checkpoint())
        HOST.set(self._unit)
        await self._site.after_mounting()
        self._site.history.say(self.name, "the mount's unit is ready")
        self.is_ready.set()

    def boot(self) -> None:
        """Switch it on."""
        assert not self.is_on
        self._site.history.say("FAULT", f"{self.name} boots")
        self.is_on = True
        for program in self.programs:
            program.is_off = False
        for drive in self.drives:
            drive.kept_down -= 1
        self._site.count_etcd_members()
        if self.mount:
            self._unit.live()
            self.run(self.start_mount)

    async def cut_power(self) -> None:
        """End everything at once, without a word to the other hosts."""
        self._site.history.say("FAULT", f"{self.name} loses power")
        for drive in self.drives:
            drive.kept_down += 1
        await self._switch_off(self.drives)

    async def shut_down(self) -> None:
        """Stop the mount and the daemons, and then etcd, as the units are ordered."""
        self._site.history.say("FAULT", f"{self.name} shuts down")
        for drive in self.drives:
            drive.kept_down += 1
        with trio.move_on_after(STOP_S):
            async with trio.open_nursery() as nursery:
                if self.mount:
                    nursery.start_soon(self.mount.unmount)
                for drive in self.drives:
                    nursery.start_soon(drive.stop)
        await self._switch_off([drive for drive in self.drives if drive.is_up])

    async def _switch_off(self, unsynced: Sequence[Drive]) -> None:
        self.is_on, self.is_ready = False, trio.Event()
        self.etcd_clients.clear()
        self._site.count_etcd_members()
        self.end_tasks()
        for program in self.programs:
            program.die(silent=True)
            program.is_off = True
        if self.mount:
            self.mount.reboot()
        async with trio.open_nursery() as nursery:
            for drive in unsynced:
                nursery.start_soon(partial(drive.kill, power=True))


class Site(World):
    """A world of hosts, of which the first three have a member of etcd.

    Attributes:
        after_mounting: the last step of a mount's unit.
    """

    def __init__(self, seed: int, layout: Layout) -> None:
        super().__init__(seed, sum(map(len, layout.drives)), harsh=False)
        self.copies = layout.copies
        self.recovery = RecoveryRecord()
        self.after_mounting: Callable[[], Awaitable[None]] = trio.lowlevel.checkpoint
        self.hosts: list[Host] = []
        self._layout = layout
        self._site_rng = Random(f"etcd {seed}")
        self._etcd_leader: Host | None = None
        self._term = 0

    def make_nodes(self) -> list[SimNode]:
        """See World."""
        drives: list[SimNode] = []
        for number, sizes in enumerate(self._layout.drives, 1):
            name = f"host{number}"
            own = [Drive(self, n, name, size) for n, size in enumerate(sizes, len(drives) + 1)]
            self.hosts.append(Host(self, name, own))
            drives += own
        self._etcd_leader = self._site_rng.choice(self.hosts[:ETCD_MEMBERS])
        self.count_etcd_members()
        return drives

    @property
    def storage_hosts(self) -> list[Host]:
        """All but the witness."""
        return [host for host in self.hosts if host.drives]

    def drive_at(self, address: str) -> Drive:
        """Return the drive whose daemon has an address."""
        return self.nodes[int(address.rpartition(":")[2]) - PORT - 1]

    def configure(self, **changes: object) -> None:
        """Change settings of recovery, as `sheepctl cluster recovery` does."""
        self.history.say("admin", f"recovery: {changes}")
        self.recovery = replace(self.recovery, **changes)
        configure(self, "recovery", self.recovery)

    # -- networks ---------------------------------------------------------------------------

    def unplug(self, host: Host, *, from_etcd: bool) -> None:
        """Cut a host's storage network, and perhaps the one to etcd too."""
        what = "all network" if from_etcd else "its storage network"
        self.history.say("FAULT", f"{host.name} loses {what}")
        others = [other for other in self.network.hosts.values() if other not in host.programs]
        for own, other in product(host.programs, others):
            self.network.cut(own.name, other.name)
            self.network.cut(other.name, own.name)
        if from_etcd:
            host.has_network = False
            for client in host.etcd_clients:
                client.partition(silent=True)
            self.count_etcd_members()

    def plug_in(self, host: Host) -> None:
        """Undo `unplug`."""
        self.history.say("FAULT", f"{host.name} has its network again")
        self.network.repair()
        host.has_network = True
        for client in host.etcd_clients:
            client.heal()
        self.count_etcd_members()

    # -- etcd -------------------------------------------------------------------------------

    def etcd_client(self, host: SimHost) -> SimEtcd:
        """See World."""
        client = super().etcd_client(host)
        for machine in self.hosts:
            if host in machine.programs:
                machine.etcd_clients.append(client)
                if not machine.has_network:
                    client.partition(silent=True)
        return client

    def count_etcd_members(self) -> None:
        """Let etcd stop if it has lost its leader or its majority, and elect if it can."""
        members = self.hosts[:ETCD_MEMBERS]
        present = [host for host in members if host.is_on and host.has_network]
        self.etcd.members = [EtcdMember(h.name, (h.name,), h in present) for h in members]
        has_majority = 2 * len(present) > len(members)
        if has_majority and self._etcd_leader in present:
            return
        if not self.etcd.is_down:
            self.history.say("etcd", "has no leader")
            self.etcd.expire()
            self.etcd.is_down = True
        self._etcd_leader = None
        self._term += 1
        if has_majority:
            elect = partial(self._elect, self._term, self._site_rng.choice(present))
            self.network.at(trio.current_time() + self._site_rng.uniform(*ELECTION_S), elect)

    def _elect(self, term: int, leader: Host) -> None:
        if term != self._term:
            return
        self.history.say("etcd", f"is led by {leader.name}")
        self._etcd_leader = leader
        self.etcd.elect()
        for host in self.hosts:
            for client in host.etcd_clients if host.has_network else ():
                client.watch_again()


def shared_hosts(cluster_map: ClusterMap) -> list[str]:
    """Describe the groups that have two of their copies on one host."""
    return [
        f"group {pool}/{number} is on {hosts}"
        for pool, groups in cluster_map.used_pools.items()
        for number, group in enumerate(groups)
        if len(set(hosts := [cluster_map.nodes[node].zone for node in group.sync])) < len(hosts)
    ]
