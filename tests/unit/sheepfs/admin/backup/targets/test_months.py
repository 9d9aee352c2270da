"""Months of real scheduled runs, with failures, kills, wrong clocks and disks that change VMs.

The model notes which disks each VM has at each run, and which manifests reach the target. It never
looks at the sets that the product records.
"""

import random
import time
from collections import defaultdict
from itertools import count

import pytest
import trio

from e2e.soak import always_or_at_full_length, gate_cases, slow
from fakes.one_node import one_node
from sheepfs.admin.backup.schedules import manage, running
from sheepfs.admin.backup.targets import choosing, pruning, sending, sets, target_clock
from sheepfs.admin.backup.targets.points import Point
from sheepfs.admin.backup.targets.retention import Keep
from sheepfs.admin.disks import snapshots, vdis
from sheepfs.core.errors import NoSpaceError
from unit.sheepfs.admin.backup.schedules.scheduling import add
from unit.sheepfs.admin.backup.targets.in_memory import BLOCK, restored
from unit.sheepfs.admin.backup.targets.two_sites import disks_of, target_in_memory

pytestmark = slow
DAY = 86400
RUNS = 14
VMS = (100, 101, 102)
RULES = Keep(last=1), Keep(last=2), Keep(daily=2), Keep(last=1, weekly=2), Keep(monthly=2)


class Months:
    def __init__(self, rng, site, target, patch):
        self.rng, self.site, self.target = rng, site, target
        self.keep = rng.choice(RULES)
        self.day = self.host_error = self.target_error = 0
        self.numbers = count()
        self.names = {}
        self.vms = {}
        self.deleted_on = {}
        self.failing = set()
        self.ended = set()
        """The VMs and days of the sets that retention may have ended."""
        self.wanted = {}
        """By day and VM: the disks that it had."""
        self.arrived = defaultdict(dict)
        """By day and disk: the id of its point."""
        self.scope, self.changes_left = trio.CancelScope(), -1
        self._intercept(patch)

    def _intercept(self, patch):
        target, back_up, began = self.target, sending.back_up, time.monotonic()
        put, delete = target.put, target.delete

        def clock(error):
            return 1_800_000_000 + time.monotonic() - began + (self.day + error) * DAY

        def noting_put(name, data):
            put(name, data)
            target.modified[name] = clock(self.target_error)
            if name.endswith(".point"):
                point = Point.decode(target.key.unseal(name, data, name))
                self.arrived[self.day][point.vdi] = point.id
            self._count_change()

        def delete_singly(names):
            for name in self.rng.sample(names, len(names)):
                if self.changes_left:
                    delete([name])
                    self._count_change()

        async def unless_failing(client, repository, snapshot, **options):
            if (await snapshots.get(client, snapshot)).vdi_id in self.failing:
                raise NoSpaceError("the target has no room for this disk")
            return await back_up(client, repository, snapshot, **options)

        patch.setattr(time, "time", lambda: clock(self.host_error))
        patch.setattr(target, "put", noting_put)
        patch.setattr(target, "delete", delete_singly)
        patch.setattr(sending, "back_up", unless_failing)

    def _count_change(self):
        self.changes_left -= 1
        if not self.changes_left:
            self.target.requests_left = 0  # A killed run cannot clear up.
            self.scope.cancel()

    def name_in(self, vm):
        storage = self.rng.choice(("fast", "bulk"))
        return f"{storage}/images/{vm}/vm-{vm}-disk-{next(self.numbers)}.raw"

    async def create(self, vm):
        disk = await vdis.create(self.site.client, self.name_in(vm), BLOCK, copies=1)
        self.names[disk.id], self.vms[disk.id] = disk.name, vm

    async def change_a_vm(self):
        vdi, vm = self.rng.choice(list(self.names)), self.rng.choice(VMS)
        what = self.rng.choice(("create", "move", "delete", "replace"))
        print(what, vdi, vm)
        if what == "create" or len(self.names) < 3:
            await self.create(vm)
        elif what == "move":
            self.names[vdi], self.vms[vdi] = self.name_in(vm), vm
            await vdis.rename(self.site.client, vdi, self.names[vdi])
        else:
            await vdis.delete(self.site.client, vdi, with_snapshots=self.rng.random() < 0.5)
            self.deleted_on[vdi], former = self.day, self.vms.pop(vdi)
            del self.names[vdi]
            if what == "replace":
                await self.create(former)

    def choose_faults(self):
        rng = self.rng
        if rng.random() < 0.3:
            self.failing = set(rng.sample(list(self.names), rng.randint(0, 2)))
        fault = rng.choice(("", "", "", "", "kill", "kill", "outage", "host", "target"))
        if fault == "kill":
            self.changes_left = rng.randint(1, 7 * len(self.names))
        elif fault == "outage":
            self.target.requests_left = rng.randrange(20 * len(self.names))
        elif fault:
            setattr(self, f"{fault}_error", rng.choice((-400, -40, 40, 400)))
        print("fault:", fault, "failing:", self.failing)

    async def run(self):
        self.wanted[self.day] = defaultdict(set)
        for vdi, name in self.names.items():
            self.wanted[self.day][self.vms[vdi]].add(vdi)
            await self.site.write(name, 0, stamp(vdi, self.day))
        before, ended = {name for name in self.target.objects if name.endswith(".point")}, None
        with trio.CancelScope() as self.scope:
            ended = await running.run_now(self.site.client, "out")
        if self.host_error or self.target_error:
            assert before <= self.target.objects.keys(), "something expired under a wrong clock"
        self.changes_left, self.target.requests_left = -1, float("inf")
        self.host_error = self.target_error = 0
        return ended

    def complete(self, vm):
        """Return the days on which all disks of a VM have arrived."""
        had = ((day, vms[vm]) for day, vms in self.wanted.items())
        return [day for day, disks in had if disks and disks <= self.arrived[day].keys()]

    def disks_since(self, vm, since):
        """Return a VM's disks from a day on. A VMID that keeps none of them is a new guest."""
        found = set(self.wanted[since][vm])
        for day, vms in self.wanted.items():
            if day > since and found & vms[vm]:
                found |= vms[vm]
        return found

    def has_ended(self, vm, day):
        """Return whether a disk of that day has expired, as have all that the VM had last."""
        days = max(pruning.DELETED_S, self.keep.reach_s(DAY)) / DAY
        expired = {vdi for vdi, on in self.deleted_on.items() if self.day - on >= days}
        last = {vdi: on for on in sorted(self.arrived) for vdi in self.arrived[on]}
        own = {vdi for vdi, on in last.items() if vdi in self.wanted[on][vm]}
        own &= self.disks_since(vm, day)
        return self.wanted[day][vm] & expired and own <= expired

    async def check(self):
        repository = self.target.open()
        listed = {point.id: point for point in await repository.points()}
        print("points:", *(f"{point.vdi}@{point.tag[4:14]}" for point in listed.values()))
        choice = await choosing.read(repository)
        chosen = {disk.point.vdi: disk.point.id for disk in choice.catalogue.disks}
        for vm in VMS:
            days = self.complete(vm)[-max(self.keep.last, 1) :]
            for day in days:
                disks = self.wanted[day][vm]
                if self.has_ended(vm, day):
                    self.ended.add((vm, day))
                if (vm, day) in self.ended:
                    continue
                for vdi in disks:
                    point = listed.get(self.arrived[day][vdi])
                    assert point, f"VM {vm} has lost its set of day {day}"
                    assert await restored(repository, point) == {0: stamp(vdi, day)}
                    if day == days[-1] and not self.has_moved(vdi, vm, day):
                        assert chosen[vdi] == point.id, f"VM {vm} would be restored mixed"

    def has_moved(self, vdi, vm, since):
        later = (vms for day, vms in self.wanted.items() if day > since)
        return any(vdi in vms[other] for vms in later for other in VMS if other != vm)


def stamp(vdi, day):
    return f"disk {vdi} on day {day}".encode().ljust(BLOCK)


async def live_through(seed, patch):
    rng = random.Random(seed)
    with target_in_memory() as target:
        async with one_node() as site, one_node() as standby:
            months = Months(rng, site, target, patch)
            local = rng.choice((None, 1))
            options = {"keep": months.keep, "keep_snapshots": local, "verify_every_s": 0}
            await add(site.client, "out", every_s=DAY, backup="nas", **options)
            for vm in 100, 100, 101, 101:
                await months.create(vm)
            for _ in range(RUNS):
                months.day += rng.choice((1, 1, 2, 7, 20, 35))
                print("day", months.day)
                if rng.random() < 0.4:
                    await months.change_a_vm()
                months.choose_faults()
                await months.run()
                await months.check()
            months.day, months.failing = months.day + 1, set()
            assert not (await months.run()).errors
            await months.check()
            await add(standby.client, "dr", every_s=DAY, standby="nas")
            assert not (await manage.promote(standby.client, "dr")).behind
            assert await disks_of(standby) == await disks_of(site)


@pytest.mark.parametrize("seed", always_or_at_full_length([1], range(2, 201)))
async def test_each_vm_keeps_a_complete_set_that_restores(seed, monkeypatch):
    await live_through(seed, monkeypatch)


async def _trust_this_host(repository, listing):
    return time.time()


@pytest.mark.planted
@gate_cases("clock")
@pytest.mark.parametrize(
    ("bug", "symptom"),
    [
        ((sets.Sets, "kept", lambda *_: set()), "has lost its set"),
        ((sets.Sets, "best", lambda _, points: points[-1]), "restored mixed"),
        ((target_clock, "confirmed_time", _trust_this_host), "wrong clock"),
    ],
    ids=["retention", "restore", "clock"],
)
async def test_the_seeds_find_a_planted_bug(bug, symptom, monkeypatch):
    async def search():
        for seed in range(20):
            with monkeypatch.context() as patch:
                await live_through(seed, patch)

    monkeypatch.setattr(*bug)
    with pytest.raises(AssertionError, match=symptom):
        await search()
