"""What befalls the hosts of a site, and the progress that VMs must make all the same.

Each fault begins with a site at rest, and ends when all hosts run again.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import contextmanager
from random import Random

import trio

from sheepfs.admin.repair.losses import assess_loss
from sheepfs.core.clustermap import ClusterMap, NodeState
from sheepfs.core.geometry import OBJECT_SIZE
from sheepfs.core.records import RecoveryRecord
from sim.hosts import MIB, Drive, Host, Site, shared_hosts
from sim.site_admin import SiteAdmin
from sim.site_guests import PIECE_BYTES, Bulk, Guest
from sim.world import POLL_S, down

PEER_WAIT_S = 12.0
OUT_AFTER_S = 2.0
"""Both are far shorter than their defaults, because idle time is most of what a seed costs."""
START_S = 8.0
"""For the start of a VM once the mount's unit is ready. It must be less than the peer wait."""
PROGRESS_S = 45.0
REST_S = 120.0
VOTE_S = 7.0
"""By then a host that lost power has been voted out."""
REBUILD_S = 4.0
"""By then a rebuild, if there is one, has copied most of its data."""
SLOW_RETURN_S = 8.0
"""A pause of recovery stands in for the hours that a host with large drives takes to rejoin."""
GROWTH, FULLEST = 0.2, 0.82
"""While a host is gone, VMs write this share of a drive, but stop short of "nearly full"."""
LEFT_BY_REBUILD = 0.05
"""The share of each drive that VMs can write after a rebuild, at least."""
MOVED_PER_CHANGED, MOVED_BESIDES = 1.2, 64 << 10


class SiteFaults:
    """Brings the faults. Each method in `NAMES` is one, and checks what must hold during it."""

    NAMES = (
        *("reboot", "long_absence", "long_absence", "lose_network", "lose_network", "lose_drive"),
        *("blackout", "blackout", "blackout", "blackout", "flicker", "lose_last_copies"),
    )

    def __init__(
        self, site: Site, admin: SiteAdmin, guests: Sequence[Guest], bulk: Bulk, rng: Random
    ) -> None:
        self.site = site
        self.admin = admin
        self.guests = guests
        self.bulk = bulk
        self._rng = rng

    # -- checks -----------------------------------------------------------------------------

    @contextmanager
    def _within(self, seconds: float, what: str) -> Iterator[None]:
        with trio.move_on_after(seconds) as scope:
            yield
        assert not scope.cancelled_caught, f"not within {seconds:g} s: {what}; {self.site.lacks()}"
        self.site.history.say("-", f"done: {what}")

    async def _until(self, what: str, condition: Callable[[], object]) -> None:
        with self._within(PROGRESS_S, what):
            while not condition():
                await trio.sleep(POLL_S)

    async def _await_commits(self, hosts: Sequence[Host]) -> None:
        for guest in self.guests:
            if not guest.is_running:
                guest.start(guest.home if guest.home in hosts else self._rng.choice(hosts))
        goals = {guest: guest.commits + 1 for guest in self.guests if guest.home in hosts}
        await self._until("VMs commit", lambda: all(g.commits > n for g, n in goals.items()))

    async def progress(self, hosts: Sequence[Host]) -> None:
        """Start the VMs that are off on these hosts; all VMs there commit, and all groups serve."""
        await self._await_commits(hosts)
        with self._within(PROGRESS_S, "a VM starts, and writes to all groups"):
            await self.bulk.touch(self._rng.choice(hosts), self.site.map())

    async def rest(self) -> None:
        """See that all VMs run, all copies are spread, and health is `ok`."""
        site = self.site
        with self._within(REST_S, "all groups are whole and spread"):
            while not site.is_whole() or shared_hosts(site.map()):
                await trio.sleep(POLL_S)
        await self._await_commits(site.storage_hosts)
        complaints = await self.admin.wait_ok(PROGRESS_S)
        assert not complaints, f"at rest, health says: {complaints}"

    def _assert_spread(self) -> None:
        shared = shared_hosts(self.site.map())
        assert not shared, f"copies share a host, although the site has enough: {shared}"

    # -- steps ------------------------------------------------------------------------------

    def _others(self, *hosts: Host | None) -> list[Host]:
        return [host for host in self.site.storage_hosts if host not in hosts]

    def _is_voted_out(self, host: Host) -> bool:
        nodes = self.site.map().nodes
        return all(nodes[drive.node].state is NodeState.DOWN for drive in host.drives)

    def _written_bytes(self) -> int:
        return sum(writer.written_bytes for writer in (*self.guests, self.bulk))

    async def stop_guests(self, hosts: Sequence[Host]) -> None:
        """Shut down the VMs of some hosts."""
        stopping = [guest for guest in self.guests if guest.home in hosts]
        for guest in stopping:
            guest.stop()
        await self._until("VMs stop", lambda: not any(guest.is_running for guest in stopping))

    async def _take_down(self, host: Host) -> None:
        if self._rng.random() < 0.3:
            await self.stop_guests([host])
            await host.shut_down()
        else:
            await host.cut_power()

    async def _cut_power(self, hosts: Sequence[Host]) -> None:
        """Cut it in a blackout, where these hosts may have the only copies of unflushed writes."""
        for guest in self.guests:
            guest.note_outage()
        await _on_all(hosts, Host.cut_power)

    def _room_below(self, level: float, most: float = 1.0) -> dict[int, float]:
        """Return how much each drive can take, up to a level of use and a share of its size."""
        rooms = {drive.node: drive.room() for drive in self.site.nodes}
        return {n: min(level - room.used, most) * room.total for n, room in rooms.items()}

    async def fill(self, level: float) -> None:
        """Write until the fullest drive has reached a level."""
        fitting = self.bulk.fitting((self.site.map(), self._room_below(level)))
        await self.bulk.append(self.site.hosts[0], fitting)
        used = ", ".join(f"{drive.room().used:.0%}" for drive in self.site.nodes)
        self.site.history.say("-", f"{len(fitting)} objects fill the drives to {used}")

    async def _grow(self, hosts: Sequence[Host], before, *, rebuilds: bool) -> list[int]:
        """Write what fitted `before`; return the new objects.

        If other drives take over the data of those that are gone, less has to fit.
        """
        limits = [before]
        if rebuilds:
            drives = self.site.nodes
            left = {drive.node: LEFT_BY_REBUILD * drive.disk.capacity for drive in drives}
            limits.append((self.site.map(), left))
        fitting = self.bulk.fitting(*limits)
        with self._within(PROGRESS_S, f"a VM writes {len(fitting)} objects that fitted before"):
            await self.bulk.append(self._rng.choice(hosts), fitting)
        return fitting

    async def _give_up(self) -> None:
        """Let the time pass after which the nodes that are down are given up."""
        self.site.configure(out_after_s=OUT_AFTER_S)
        await trio.sleep(OUT_AFTER_S + REBUILD_S)

    async def _replace(self, drives: Sequence[Drive]) -> None:
        """Remove the nodes of dead drives, as soon as their successors have joined."""
        former = [drive.swap() for drive in drives]
        await self._until("new drives join", lambda: all(d.node not in former for d in drives))
        await self.admin.must(f"node remove {' '.join(map(str, former))}")

    # -- one host ---------------------------------------------------------------------------

    async def reboot(self) -> None:
        """A host is off for some seconds."""
        host = self._rng.choice(self.site.hosts)
        await self._take_down(host)
        await trio.sleep(self._rng.choice((0.2, 2.0, VOTE_S)))
        host.boot()
        await self.progress(self.site.storage_hosts)

    async def long_absence(self) -> None:
        """A host is off until it is given up, and returns with its data."""
        site, host = self.site, self._rng.choice(self.site.storage_hosts)
        others = self._others(host)
        has_spare_host = len(others) >= site.copies
        before = site.map(), self._room_below(FULLEST, GROWTH)
        written = self._written_bytes()
        await self._take_down(host)
        await self.progress(others)
        await self._give_up()
        grown = await self._grow(others, before, rebuilds=has_spare_host)
        self._assert_spread()
        site.configure(out_after_s=RecoveryRecord().out_after_s, paused=self._rng.random() < 0.5)
        host.boot()
        if site.recovery.paused:
            await trio.sleep(SLOW_RETURN_S)
            site.configure(paused=False)
        with self._within(REST_S, f"{host.name} has rejoined"):
            await site.wait_whole()
        moved, changed = await self.admin.pulled_bytes(host), self._written_bytes() - written
        changed += self._moved_by_placement(host, before[0], grown, has_spare_host)
        site.history.say("-", f"{host.name} has fetched {moved} bytes, and {changed} had changed")
        assert moved <= MOVED_PER_CHANGED * changed + MOVED_BESIDES, (
            f"{host.name} returns and fetches {moved} bytes, although only {changed} have changed"
        )
        await self.bulk.discard(host, grown)

    def _moved_by_placement(
        self, host: Host, before: ClusterMap, grown: Sequence[int], was_rebuilt: bool
    ) -> int:
        """Return by how much a host has to fetch more, or less, than all that was written.

        After a rebuild on other hosts, placement may give its drives some other groups than before.
        """
        own, objects = {drive.node for drive in host.drives}, 0
        for index in self.bulk.values if was_rebuilt else ():
            now = own.intersection(self.bulk.members(self.site.map(), index))
            if index in grown:
                objects -= not now
            else:
                objects += len(now.difference(self.bulk.members(before, index)))
        return objects * PIECE_BYTES

    async def lose_network(self) -> None:
        """A host runs on without its storage network, or without any. Its own VMs only wait."""
        site, from_etcd = self.site, self._rng.random() < 0.3
        largest = max(site.hosts, key=lambda host: len(host.drives))
        host = self._rng.choice((largest, largest, self._rng.choice(site.hosts)))
        site.unplug(host, from_etcd=from_etcd)
        others = self._others(host)
        if len(others) == 1 and not from_etcd:
            # Nothing tells which of two hosts has the broken cable, so either may go on.
            both = site.storage_hosts
            await self._until("one host is voted out", lambda: any(map(self._is_voted_out, both)))
            others = [each for each in both if not self._is_voted_out(each)]
        await self.progress(others)
        site.plug_in(host)

    async def lose_drive(self) -> None:
        """A drive dies, is given up, and is replaced."""
        site, drive = self.site, self._rng.choice(self.site.nodes)
        before = site.map(), self._room_below(FULLEST, GROWTH)
        site.history.say("FAULT", f"the drive of {drive.name} at {drive.address} dies")
        with down(drive):
            await drive.kill(power=False)
            await self.progress(site.storage_hosts)
            await self._give_up()
            grown = await self._grow(site.storage_hosts, before, rebuilds=True)
            self._assert_spread()
            await self.bulk.discard(site.hosts[0], grown)
        await self._replace([drive])
        site.configure(out_after_s=RecoveryRecord().out_after_s)

    # -- all hosts --------------------------------------------------------------------------

    async def blackout(self) -> None:
        """All hosts go off, and one may be late or stay dead. VMs start by themselves."""
        site, rng = self.site, self._rng
        site.configure(**rng.choice(({}, {}, {"paused": True}, {"bandwidth": MIB})))
        order = rng.sample(site.hosts, len(site.hosts))
        if rng.random() < 0.5:
            order = site.hosts[::-1]  # etcd lasts longest, so most hosts are voted out.
        last, was_written = await self._go_dark(order)
        missing = rng.choice((None, last, last, last, rng.choice(site.hosts)))
        is_late = rng.random() < 0.2 or (was_written and self._has_last_copies(missing))
        await self._boot([host for host in site.hosts if host is not missing])
        hosts = self._others(missing)
        starting = [guest for guest in self.guests if guest.home in hosts]
        for guest in starting:
            guest.start(guest.home, tries_once=True)
        if missing and is_late:
            await trio.sleep(rng.uniform(0, 1.5 * PEER_WAIT_S))
            missing.boot()
        await self.progress(hosts)
        slowest_s = max((guest.start_s for guest in starting), default=0)
        assert slowest_s <= START_S, f"the unit is ready, but a VM takes {slowest_s:.0f} s to start"
        site.configure(paused=False, bandwidth=0)
        if missing and not is_late:
            missing.boot()

    async def _go_dark(self, order: Sequence[Host]) -> tuple[Host, bool]:
        """Switch off all hosts; return the last that etcd outlived, and whether VMs wrote then."""
        how = self._rng.choice(("at once", "apart", "apart", "apart", "in order"))
        is_idle = how == "in order" or self._rng.random() < 0.6
        if is_idle:
            await self.stop_guests(order)
        last, gap_s = order[0], self._rng.choice((2.0, VOTE_S, VOTE_S, VOTE_S))
        if how == "at once":
            await self._cut_power(order)
        for host in order if how != "at once" else ():
            last = host if self._has_etcd() else last
            await (host.shut_down() if how == "in order" else self._cut_power([host]))
            if how == "apart" and self._has_etcd():
                await trio.sleep(gap_s)
        return last, not is_idle

    def _has_etcd(self) -> bool:
        return sum(member.answers for member in self.site.etcd.members) >= 2

    def _has_last_copies(self, host: Host | None) -> bool:
        """Return whether a group was left with this host alone, so that it must wait for it."""
        own = {drive.node for drive in host.drives} if host else set()
        pools = self.site.map().used_pools.values()
        return any(own.issuperset(group.sync) for groups in pools for group in groups)

    async def _boot(self, hosts: Sequence[Host]) -> None:
        for host in self._rng.sample(hosts, len(hosts)):
            await trio.sleep(self._rng.choice((0.01, 0.5, 2.0)))
            host.boot()

    async def flicker(self) -> None:
        """After a blackout a host is late. Another loses power again, while VMs are starting."""
        site, rng = self.site, self._rng
        await self._cut_power(site.hosts)
        late = rng.choice(site.storage_hosts)
        await self._boot([host for host in site.hosts if host is not late])
        for guest in self.guests:
            guest.start(rng.choice(self._others(late)), is_early=True)
        with trio.move_on_after(rng.choice((2.0, PEER_WAIT_S, PEER_WAIT_S))):
            while not any(guest.is_reading for guest in self.guests):
                await trio.sleep(POLL_S)
        await trio.sleep(rng.uniform(0, 1))
        host = rng.choice([host for host in site.hosts if host is not late])
        await self._cut_power([host])
        await self._boot([host, late] if rng.random() < 0.7 else [host])
        await self.progress([host for host in site.storage_hosts if host.is_on])
        if not late.is_on:
            late.boot()

    async def lose_last_copies(self) -> None:
        """Of two hosts, one is written alone and dies. The operator goes on with the other."""
        site = self.site
        stale, dead = self._rng.sample(site.storage_hosts, 2)
        await self.stop_guests(site.hosts)
        before = site.map(), self._room_below(FULLEST, GROWTH / 2)
        await stale.cut_power()
        with self._within(PROGRESS_S, "one host is written alone"):
            await self.bulk.touch(dead, site.map())
        grown = await self._grow([dead], before, rebuilds=False)
        await dead.cut_power()
        stale.boot()
        await self._until("the host is back", lambda: self._is_voted_out(dead))
        await trio.sleep(VOTE_S)
        async with self.admin.client() as client:
            _, report = await assess_loss(client)
        await self.admin.must("cluster recover --accept-loss")
        with self._within(PROGRESS_S, "the disk is read after the loss"):
            undone = await self.bulk.undone(stale)
        told = sum(damage.lost + damage.old for damage in report.damage.values())
        assert told >= len(undone), (
            f"the report counts {told * OBJECT_SIZE} bytes, but {len(undone)} objects are undone"
        )
        _, listed = await self.admin.run("cluster damage")
        assert self.bulk.name in listed, f"the accepted loss is not listed: {listed}"
        await self._await_commits([stale])
        await self._bring_back(dead)
        await self.bulk.discard(dead, grown)

    async def _bring_back(self, host: Host) -> None:
        """A host that was given up returns after all, and the operator takes its data back."""
        await self.stop_guests(self.site.hosts)
        host.boot()
        with self._within(REST_S, f"{host.name} has rejoined"):
            await self.site.wait_whole()
        disks = f"--disk {self.bulk.name}"
        await self.admin.must(f"cluster check --repair --keep newest {disks}")
        await self.bulk.verify(host)
        await self.admin.must("cluster damage --dismiss")


async def _on_all(hosts: Sequence[Host], action: Callable[[Host], Awaitable[None]]) -> None:
    async with trio.open_nursery() as nursery:
        for host in hosts:
            nursery.start_soon(action, host)
