"""A seed draws the disasters, the users' work, and what the administrator tries."""

from __future__ import annotations

from random import Random

import trio

from sheepfs.cluster import attachments
from sheepfs.core.records import RecoveryRecord
from sim import kernel, sites, world
from sim.disasters.drill import PEER_WAIT_S, Drill, at_work
from sim.disasters.site import DisasterSite
from sim.disasters.users import Users
from sim.hosts import MIB, Host, Layout
from sim.scenario import Outcome, Size

DISASTERS = {
    "cut": 4,
    "lose_members": 1,
    "lose_hosts": 1,
    "lose_systems": 2,
    "roll_etcd_back": 1,
    "lose_drive": 1,
}
"""With their weights."""
REPAIRS = ("recover", "restore", "accept", "rejoin", "restart")
RUNBOOK = ("resume", "accept_loss", "remove_nodes", "adopt", "decide", "release")
"""What follows a repair of etcd, if the other hosts are taken for dead."""
VOTE_S = PEER_WAIT_S + 3
"""Until the cluster has given up waiting for a silent node."""
STEP_S = 4.0


def make_site(seed: int, size: Size) -> DisasterSite:
    """Return three hosts, or for every third seed five. In some, a host has two drives."""
    drives = [[64 * MIB] for _ in range(5 if seed % 3 == 1 else 3)]
    if seed % 6 == 5:
        Random(f"layout {seed}").choice(drives).append(64 * MIB)
    site = DisasterSite(seed, Layout(drives, 3))
    site.pg_count, site.sizes, site.scrub_every_s = 4, sites.STORE, 0.0
    site.out_after_s = RecoveryRecord().out_after_s
    site.has_write_cache = size.has_write_cache
    site.knobs = {
        (attachments, "LEASE_TTL_S"): 5,
        (world, "RESTART_S"): 1.0,
        (kernel, "RESTART_S"): 1.0,
        (trio._path, "run_sync"): site.threads.run_sync,
    }
    return site


async def scenario(site: DisasterSite, size: Size, outcome: Outcome) -> None:
    """Bring one or two disasters, the second often before the first is settled."""
    rng = Random(f"disasters {outcome.seed}")
    names = [name for name in size.only or DISASTERS if name not in size.left_out]
    drawn = rng.choices(names, [DISASTERS[name] for name in names], k=rng.choice((1, 1, 2)))
    outcome.faults, outcome.report = len(drawn), [f"  {', '.join(drawn)}"]
    async with at_work(site, rng, *rng.sample((1, 2, 3), 2)) as drill:
        chance = Chance(drill)
        await chance.prelude()
        for number, name in enumerate(drawn):
            if number and outcome.seed % 2:
                await chance.pick_side()
                await drill.settle()
            site.history.say("FAULT", name)
            site.is_in_recovery = True
            await getattr(chance, name)()
            await chance.work(2)
            await chance.flounder()
        await chance.pick_side()
        await drill.settle()
        await chance.work(1)
        await drill.check()
        outcome.operations = len(drill.ledger.flushed)


class Chance:
    """The random parts of a seed."""

    def __init__(self, drill: Drill) -> None:
        self._drill = drill
        self._site = drill.site
        self._rng = drill.rng
        # Two sides issue the same ids if they do the same things.
        self._habit = self._rng.choice(Users.CHORES)
        self._snapshot = self._site.etcd, self._site.etcd.save()

    def _running(self) -> list[Host]:
        return [host for host in self._site.hosts if host.is_on]

    async def prelude(self) -> None:
        """Let the disks, the backups and the copies of the metadata drift apart."""
        drill, rng = self._drill, self._rng
        await self.work(2)
        await drill.backups.run(rng.choice(self._running()))
        drill.ledger.changed.clear()
        if rng.random() < 0.25:
            await rng.choice(self._running()).cut_power()
            await trio.sleep(VOTE_S)
            await self.work(1)
        for _ in range(rng.randint(0, 2)):
            await drill.users.do(rng.choice(self._running()), "start_vm")

    async def work(self, chores: int) -> None:
        """Have users work on each side of the cut."""
        site, rng = self._site, self._rng

        async def on_side(hosts: list[Host]) -> None:
            for host in rng.choices(hosts, k=chores):
                chore = self._habit if rng.random() < 0.5 else rng.choice(Users.CHORES)
                await self._drill.users.do(host, chore)
                if rng.random() < 0.25:
                    await self._drill.copy_metadata(rng.choice(hosts))

        async with trio.open_nursery() as nursery:
            for host in self._running():
                if host is site.side_of(host)[0] and site.etcds_at(host.name):
                    nursery.start_soon(on_side, site.side_of(host))

    # -- disasters ----------------------------------------------------------------------------

    async def cut(self) -> None:
        site, rng = self._site, self._rng
        others = site.hosts[len(site.etcd_hosts) :]
        site.cut(rng.choice(site.etcd_hosts), *rng.sample(others, rng.randint(0, len(others))))
        await trio.sleep(VOTE_S)

    async def lose_members(self) -> None:
        self._site.lose_members(*self._rng.sample(self._site.etcd_hosts, self._rng.randint(2, 3)))

    async def lose_hosts(self) -> None:
        """Two hosts of etcd are off, and return with all their data when nobody expects it."""
        for host in self._rng.sample(self._site.etcd_hosts, 2):
            if host.is_on and len(self._running()) > 1:
                await host.cut_power()

    async def lose_systems(self) -> None:
        """All hosts are reinstalled, and keep only their drives. Some are late."""
        site, rng = self._site, self._rng
        for host in self._running():
            await host.cut_power()
        site.lose_members(*site.hosts)
        for host in rng.sample(site.hosts, len(site.hosts) - rng.choice((0, 0, 1, 2))):
            host.boot()

    async def roll_etcd_back(self) -> None:
        site = self._site
        await trio.sleep(2)  # Nodes take a second to note etcd's last write.
        hosts = site.side_of(self._rng.choice(self._running()))
        site.lose_members(*hosts)
        site.run_members(site.copy_etcd(*self._snapshot), *hosts[: len(site.etcd_hosts)])
        if self._rng.random() < 0.5:
            # No program is left that has seen the rollback happen.
            async with site.stopped(hosts):
                await self._drill.users.do(hosts[0], "create")

    async def lose_drive(self) -> None:
        """A drive dies, and so do most members of etcd."""
        await self.lose_members()
        await self._drill.replace_drive(self._rng.choice(self._site.nodes), "dies")

    # -- the administrator --------------------------------------------------------------------

    async def flounder(self) -> None:
        """Follow the runbook on a host without etcd, but skip, add and interrupt steps."""
        site, rng = self._site, self._rng
        stranded = [host for host in self._running() if not site.etcds_at(host.name)]
        host = rng.choice([h for h in stranded if h.name in site.members] or self._running())
        if site.etcds_at(host.name):
            first = "accept"
        else:
            first = "recover" if host.name in site.members and rng.random() < 0.8 else "restore"
        thoroughness = rng.choice((0.3, 0.8, 1.0))
        plan = [(host, first), *((host, s) for s in RUNBOOK if rng.random() < thoroughness)]
        for _ in range(rng.randint(0, 3)):
            stray = rng.choice(self._running()), rng.choice(REPAIRS + RUNBOOK)
            plan.insert(rng.randint(0, len(plan)), stray)
        for where, step in plan:
            if rng.random() < 0.25:
                await self._try(where, step, limit_s=10 ** rng.uniform(-3.3, -1.3))
            if rng.random() < 0.95:
                await self._try(where, step, STEP_S)
            if step in (first, "resume"):
                await trio.sleep(rng.choice((1.0, VOTE_S, VOTE_S)))
            if rng.random() < 0.1:
                await self.work(1)
        await self.work(2)

    async def _try(self, host: Host, step: str, limit_s: float) -> None:
        if step in REPAIRS:
            await getattr(self._drill.admin, step)(host, limit_s)
        else:
            await self._drill.admin.run(host, step, limit_s)

    async def pick_side(self) -> None:
        """Mend all, perhaps let the sides meet, and keep any etcd that works."""
        site, rng, admin = self._site, self._rng, self._drill.admin
        self._drill.bring_hosts_back()
        if rng.random() < 0.5:
            await admin.restart(rng.choice(site.hosts))
            await trio.sleep(STEP_S)
            if rng.random() < 0.3:
                await admin.run(rng.choice(site.hosts), "give_up", STEP_S)
            await self.work(1)
        while not (working := site.etcds_at("admin")):
            host = rng.choice(site.hosts)
            await (admin.recover if host.name in site.members else admin.restore)(host)
        self._drill.keep(rng.choice(working))
