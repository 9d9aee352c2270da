"""Weeks of scheduled runs for VMs that share templates and disks, and that grow overlays.

The model notes which files each VM has at each run, and which of them reach the target. The
schedule's pattern matches no overlay.
"""

import random
import time
from collections import defaultdict
from itertools import count

import pytest

from e2e.soak import always_or_at_full_length, in_soak
from fakes.one_node import one_node
from sheepfs.admin.backup.schedules import grouping, manage, running
from sheepfs.admin.backup.targets import sending
from sheepfs.admin.backup.targets.retention import Keep
from sheepfs.admin.backup.vms import listing, saved
from sheepfs.admin.disks import snapshots, vdis
from sheepfs.admin.hypervisor import local_vms
from sheepfs.admin.hypervisor.sightings import DOMAIN, Device, Sighting, Survey
from sheepfs.admin.hypervisor.vm_archive import LIBVIRT, Archive
from sheepfs.core.errors import NoSpaceError
from unit.sheepfs.admin.backup.schedules.scheduling import add
from unit.sheepfs.admin.backup.targets.in_memory import BLOCK
from unit.sheepfs.admin.backup.targets.two_sites import disks_of, target_in_memory

pytestmark = in_soak
DAY = 86400
RUNS = 8
OUTSIDE = "vdz: /dev/sdb is not a disk of this cluster"


def uuid_of(vm):
    return f"00000000-0000-4000-8000-{int(vm[2:]):012}"


class Shop:
    """`vms` has each VM's devices, and a device is a list of names with the topmost first."""

    def __init__(self, rng, site, target, patch):
        self.rng, self.site, self.target = rng, site, target
        self.day, self.numbers, self.vms, self.failing = 0, count(1), {}, set()
        self.is_silent = False
        self.told = {}
        """The VMs as their host has last told them."""
        self.arrived = defaultdict(dict)
        """By day and disk: the id of its point."""
        self.whole = defaultdict(list)
        """By VM: the points of each day on which all its files have arrived."""
        back_up, began = sending.back_up, time.monotonic()

        async def unless_failing(client, repository, snapshot, **options):
            name = (await snapshots.get(client, snapshot)).vdi_name
            if name in self.failing:
                raise NoSpaceError("the target has no room for this disk")
            done = await back_up(client, repository, snapshot, **options)
            self.arrived[self.day][name] = done.point.id
            return done

        patch.setattr(time, "time", lambda: 1.8e9 + time.monotonic() - began + self.day * DAY)
        patch.setattr(sending, "back_up", unless_failing)
        patch.setattr(local_vms, "survey", self._survey)
        if rng.random() < 0.5:  # As if the VMs ran on different hosts.
            patch.setattr(grouping, "_fits", lambda family: len(family) == 1)

    async def _survey(self, _, disks, only=None):
        if self.is_silent:
            return Survey(error="libvirt does not answer")
        ids, found = {disk.name: disk.id for disk in disks}, Survey()
        for vm, devices in self.vms.items():
            seen = Sighting(DOMAIN, vm, uuid_of(vm))
            for letter, files in zip("abcdefghijk", devices, strict=False):
                chain = tuple(ids[name] for name in files)
                seen.add(Device(f"vd{letter}", chain, chain[:1]))
            seen.add(Device("vdz", gap=OUTSIDE))
            xml = f"<domain><name>{vm}</name><uuid>{seen.uuid}</uuid></domain>"
            archive = Archive(LIBVIRT, vm, xml).encode()
            found.packers[seen.uuid] = lambda _, archive=archive: archive
            found.vms.append(seen)
        return found

    async def create(self, suffix):
        name = f"d{next(self.numbers)}.{suffix}"
        await vdis.create(self.site.client, name, BLOCK, copies=1)
        await self.site.write(name, 0, name.encode().ljust(BLOCK))
        return name

    def define(self, *devices):
        self.vms[f"vm{next(self.numbers)}"] = [list(files) for files in devices]

    def files(self):
        return {name for devices in self.vms.values() for files in devices for name in files}

    async def change(self):
        rng, before = self.rng, self.files()
        vm = rng.choice(list(self.vms))
        device = rng.choice(self.vms[vm])
        what = rng.choice(("snapshot", "clone", "attach", "rescue", "flatten", "destroy"))
        print(what, vm, device)
        if what == "snapshot":
            device.insert(0, await self.create("overlay"))
        elif what == "clone":
            linked = [[await self.create("overlay"), *device[1:]]] if device[1:] else []
            self.define(*linked, [await self.create("raw")])
        elif what == "attach":
            self.vms[rng.choice(list(self.vms))].append(list(device))
        elif what == "rescue":
            self.define(*self.vms[vm])
        elif what == "flatten":
            device[:] = [await self.create("raw")]
        elif len(self.vms) > 2:
            del self.vms[vm]
        for name in sorted(before - self.files()):
            await vdis.delete(self.site.client, name)

    async def run(self):
        if not self.is_silent:
            self.told = {vm: set().union(*devices) for vm, devices in self.vms.items()}
        for name in {files[0] for devices in self.vms.values() for files in devices}:
            await self.site.write(name, 0, f"{name} on day {self.day}".encode().ljust(BLOCK))
        ended = await running.run_now(self.site.client, "out")
        arrived = self.arrived[self.day]
        assert self.files() - self.failing <= arrived.keys()
        for vm, files in self.told.items():
            if files <= arrived.keys():
                self.whole[vm].append({name: arrived[name] for name in files})
        return ended

    async def check(self, kept):
        listed = {vm.name: vm for vm in await saved.list_all(self.target.open())}
        ids = [backup.id for vm in listed.values() for backup in vm.backups]
        assert len(ids) == len(set(ids))
        for vm in self.vms:
            backups = listed[vm].backups if vm in listed else ()
            assert all(backup.disks in self.whole[vm] for backup in backups), vm
            assert [backup.disks for backup in backups[-kept:]] == self.whole[vm][-kept:], vm
            assert all(OUTSIDE in backup.uncovered for backup in backups)


@pytest.mark.parametrize("seed", always_or_at_full_length(range(1, 6), range(6, 201)))
async def test_each_vm_keeps_whole_backups_whatever_it_shares(seed, monkeypatch):
    rng = random.Random(seed)
    with target_in_memory() as target:
        async with one_node() as site, one_node() as standby:
            shop, kept = Shop(rng, site, target, monkeypatch), rng.choice((1, 2))
            options = {"keep": Keep(last=kept), "verify_every_s": 0, "patterns": ["*.raw"]}
            await add(site.client, "out", every_s=DAY, backup="nas", **options)
            template = await shop.create("raw")
            for _ in range(2):
                shop.define([await shop.create("overlay"), template])
            for shop.day in range(RUNS):
                shop.is_silent = shop.day > 0 and rng.random() < 0.2
                if shop.day and not shop.is_silent:
                    await shop.change()
                if shop.day and rng.random() < 0.4:
                    shop.failing = set(rng.sample(sorted(shop.files()), rng.randint(0, 1)))
                print("day", shop.day, shop.vms, "silent" * shop.is_silent, shop.failing)
                await shop.run()
                await shop.check(kept)
            shop.day, shop.failing, shop.is_silent = RUNS, set(), False
            assert not (await shop.run()).errors
            await shop.check(kept)
            infos = await listing.list_all(site.client)
            assert {(vm.name, vm.uncovered) for vm in infos} == {(v, (OUTSIDE,)) for v in shop.vms}
            assert all(vm.last_backup > time.time() - DAY / 2 for vm in infos)
            await add(standby.client, "dr", every_s=DAY, standby="nas", patterns=["*.raw"])
            assert not (await manage.promote(standby.client, "dr")).behind
            here, there = await disks_of(site), await disks_of(standby)
            assert {name: there.get(name) for name in shop.files()} == {
                name: here[name] for name in shop.files()
            }
