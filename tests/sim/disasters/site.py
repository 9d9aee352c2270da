"""A site that can be cut in two, and whose hosts keep what a recovery starts from."""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import asynccontextmanager, contextmanager
from functools import partial
from typing import NamedTuple

import trio

from fakes.memory_etcd import Saved
from sheepfs.core.errors import SheepError
from sheepfs.core.metadata_export import Export
from sheepfs.metadata.etcd_identity import EtcdMember
from sheepfs.runtime.tasks import plain_errors
from sim.disasters.etcds import EtcdCluster, Member, RoamingClient
from sim.hosts import ETCD_MEMBERS, Drive, Host, Layout, Program, Site
from sim.machine import HOST
from sim.world import down
from storaged.store import superblock

STOP_S = 3.0


class Copy(NamedTuple):
    """A copy of the metadata on a drive, and the etcd that it was read from."""

    export: Export
    etcd: EtcdCluster

    def is_newer_than(self, other: Copy) -> bool:
        """Return whether it is a later copy of the same etcd, in which users' disks differ."""
        is_later = self.etcd is other.etcd and self.export.revision > other.export.revision
        differing = self.export.keys.keys() ^ other.export.keys.keys()
        return is_later and any(key.startswith("vdis/d") for key in differing)


def node_on(drive: Drive) -> int | None:
    """Return the id that a drive knows itself by. The maps of two sides may disagree on it."""
    found = superblock.read(drive.disk)
    return found.node if found else None


class DisasterSite(Site):
    """See the module. `etcd` and `map` are those of the side that the administrator keeps.

    Attributes:
        cut_off: the hosts that reach only each other.
        members: by the name of their host. A host whose member is lost has none.
    """

    def __init__(self, seed: int, layout: Layout) -> None:
        super().__init__(seed, layout)
        self.etcds: list[EtcdCluster] = []
        self.etcd = self.new_etcd()
        self.etcd.voters = {f"host{number + 1}" for number in range(ETCD_MEMBERS)}
        self.members = {name: Member(self.etcd) for name in sorted(self.etcd.voters)}
        self.metadata_copies: dict[Drive, list[Copy]] = defaultdict(list)
        self._roaming: list[RoamingClient] = []
        self.cut_off: set[str] = set()
        self.died = lambda drive: drive.disk.kill()  # Its lock on the data directory ends.
        self.network.is_cut = lambda one, other: self._are_apart(one.host_name, other.host_name)

    # -- the network ------------------------------------------------------------------------

    def _are_apart(self, one: str, other: str) -> bool:
        return (one in self.cut_off) != (other in self.cut_off)

    def cut(self, *hosts: Host) -> None:
        """Separate some hosts from the others; without any, mend the network."""
        self.cut_off = {host.name for host in hosts}
        self.history.say("FAULT", f"cut off: {sorted(self.cut_off) or 'nobody'}")
        self.network.retry()
        self.count_etcd_members()

    def side_of(self, host: Host) -> list[Host]:
        """Return the hosts that have power and that a host reaches, itself included."""
        return [h for h in self.hosts if h.is_on and not self._are_apart(h.name, host.name)]

    # -- etcd -------------------------------------------------------------------------------

    @property
    def etcd_hosts(self) -> list[Host]:
        return self.hosts[:ETCD_MEMBERS]

    def new_etcd(self, parent: EtcdCluster | None = None, revision: int = 0) -> EtcdCluster:
        """Return an empty etcd that has no members yet, so that no program reaches it."""
        self.etcds.append(EtcdCluster(len(self.etcds) + 1, parent, revision))
        return self.etcds[-1]

    def copy_etcd(self, parent: EtcdCluster, data: Saved) -> EtcdCluster:
        """Like `new_etcd`, with the data of a member or a snapshot, leases included."""
        etcd = self.new_etcd(parent, data.revision)
        etcd.restore(data)
        return etcd

    def run_members(self, etcd: EtcdCluster, *hosts: Host) -> None:
        """Give hosts a member of an etcd, in place of the one that they have."""
        for host in hosts:
            etcd.voters.add(host.name)
            self.members[host.name] = Member(etcd)
        self.count_etcd_members()

    def lose_members(self, *hosts: Host) -> None:
        for host in hosts:
            if self.members.pop(host.name, None):
                self.history.say("etcd", f"{host.name} has no member any more")
        self.count_etcd_members()

    def etcds_at(self, host_name: str) -> list[EtcdCluster]:
        """Return the etcds that answer a host."""
        return [e for e in self.etcds if e.quorum and not self._are_apart(e.quorum[0], host_name)]

    def serving_etcds(self, host: Program | None = None) -> list[EtcdCluster]:
        """See World."""
        return self.etcds_at(host.host_name) if host else [e for e in self.etcds if e.quorum]

    def etcd_client(self, host: Program) -> RoamingClient:
        """See World."""
        client = RoamingClient(partial(self.etcds_at, host.host_name), host, self._etcd_rng)
        self._roaming.append(client)
        self.clients[host.name] = client
        return client

    def refuses_etcd(self, host: Host) -> bool:
        """Return whether a host's mount or one of its daemons logs that it refuses etcd."""
        clients = [self.clients.get(program.name) for program in host.programs]
        return any(client.is_refusing() for client in clients if client)

    def count_etcd_members(self) -> None:
        """See Site. An election takes no time here."""
        for etcd in self.etcds:
            if etcd.voters:
                self._find_quorum(etcd)
                self._note_readers(etcd)
        for client in self._roaming:
            client.reconnect()

    def _find_quorum(self, etcd: EtcdCluster) -> None:
        members = {name: member for name, member in self.members.items() if member.etcd is etcd}
        running = {host.name for host in self.hosts if host.is_on and host.name in members}
        sides = running & self.cut_off, running - self.cut_off
        quorum = next((sorted(side) for side in sides if 2 * len(side) > len(etcd.voters)), [])
        for name, member in members.items():
            member.left_with = None if name in quorum else member.data()
        if quorum != etcd.quorum:
            self.history.say("etcd", f"{etcd.name} is served by {quorum or 'nobody'}")
        etcd.quorum = quorum
        etcd.members = [EtcdMember(name, (name,), name in quorum) for name in sorted(etcd.voters)]
        if not quorum:
            etcd.is_down = True
        elif etcd.is_down:
            etcd.elect()

    def _note_readers(self, etcd: EtcdCluster) -> None:
        for host in self.hosts:
            if host.is_on and etcd in self.etcds_at(host.name):
                etcd.shown[host.name] = math.inf
            elif etcd.shown.get(host.name) == math.inf:
                etcd.shown[host.name] = etcd.revision

    def is_merely_behind(self, drive: Drive, kept: EtcdCluster) -> bool:
        """Return whether an etcd has all the metadata that a drive's host ever could see."""
        host = drive.host.host_name
        return all(e.shown.get(host, 0) <= kept.ancestry.get(e, 0) for e in self.etcds)

    # -- programs ---------------------------------------------------------------------------

    @contextmanager
    def command(self, host: Host, what: str, limit_s: float) -> Iterator[None]:
        """Run the block as a process on a host, which may fail, and is killed after a time."""
        program = Program(self, host.name, f"{host.name}-{len(self.network.hosts)}")
        self.history.say("admin", f"on {host.name}: {what}")
        token, scope = HOST.set(program), trio.CancelScope()

        def kill() -> None:
            program.die(silent=False)
            scope.cancel()

        self.network.at(trio.current_time() + limit_s, kill)
        try:
            with scope, plain_errors():
                yield
            if scope.cancelled_caught:
                self.history.say("admin", f"  {what} is interrupted")
        except (SheepError, OSError) as error:
            self.history.say("admin", f"  {what} fails: {error}")
        except trio.ClosedResourceError:
            if program.alive:  # Otherwise `kill` has closed the stream.
                raise
        finally:
            program.die(silent=False)
            HOST.reset(token)

    @asynccontextmanager
    async def stopped(self, hosts: Sequence[Host]) -> AsyncIterator[None]:
        """Have the VMs, mounts and daemons of some hosts stopped during the block."""
        self.history.say("admin", f"stops sheepfs on {[host.name for host in hosts]}")
        drives = [drive for host in hosts for drive in host.drives]
        with down(*drives):
            for host in hosts:
                host.end_tasks()
                host.mount.reboot()
            async with trio.open_nursery() as nursery:
                for drive in drives:
                    nursery.start_soon(_stop, drive)
            yield
        for host in hosts:
            host.run(host.start_mount)


async def _stop(drive: Drive) -> None:
    with trio.move_on_after(STOP_S):
        await drive.stop()
    await drive.kill(power=False)
