"""One walk: days of changes and writes, each followed by a scheduled run and perhaps restores."""

from __future__ import annotations

import textwrap
from collections import Counter

from e2e.libvirt.walk import administration
from e2e.libvirt.walk.nights import Nights
from e2e.libvirt.walk.outages import Outage
from e2e.libvirt.walk.restores import FaultError, Restore
from e2e.libvirt.walk.site import Site

OUTAGE_CHANCE = 0.12


def walk(hosts, seed, days):
    """Walk one seed, and return how often restores had each outcome.

    Raises:
        AssertionError: it has failed. The message has the seed and the steps so far.
    """
    site = Site(hosts, seed)
    site.open()
    try:
        return _Walk(site).run(days)
    except Exception as error:
        steps = textwrap.indent("\n".join(site.steps), "    ")
        raise AssertionError(f"seed {seed}: {error}\n{steps}") from error
    finally:
        site.close()


class _Walk:
    def __init__(self, site):
        self._site = site
        self._random = site.random
        self._nights = Nights(site)
        self._outcomes = Counter()

    def run(self, days):
        site = self._site
        for _ in range(2):
            administration.create(site, self._random.choice(site.hosts))
        for day in range(days):
            self._work(changes=self._random.randint(1, 3))
            self._nights.run(Outage.choose(site, OUTAGE_CHANCE, site.hosts))
            if day:
                self._work(changes=self._random.randint(0, 2))
                for _ in range(self._random.randint(1, 2)):
                    self._restore_something()
        for uuid in sorted({uuid for night in self._nights.all for uuid in night.vms}):
            self._backups_of(uuid)
        return self._outcomes

    def _work(self, changes):
        """Change VMs, and let each running VM write through each device."""
        site = self._site
        for _ in range(changes):
            administration.change_something(site)
        running = [vm for vm in site.vms if vm.is_running]
        site.tell(f"write in {', '.join(map(str, running)) or 'no VM'}")
        for vm in running:
            site.write(vm, vm.devices)

    def _restore_something(self):
        uuid = self._choose_vm()
        listed = self._backups_of(uuid)
        # The disks of an undefined VM are still backed up, but there is no original to compare.
        backups = [backup for backup in listed if uuid in self._nights.of_backup(backup).vms]
        if not backups:
            return
        is_newest = self._random.random() < 0.5
        backup = backups[-1] if is_newest else self._random.choice(backups)
        self._restore(backup, uuid if is_newest and backup is listed[-1] else backup["id"])
        self._tidy_up()

    def _choose_vm(self):
        """Return a UUID that some night has seen. Prefer one whose files another VM now reads."""
        weights = {}
        for night in self._nights.all:
            for uuid, original in night.vms.items():
                is_shared = any(
                    vm.files & original.files for vm in self._site.vms if vm.uuid != uuid
                )
                weights[uuid] = max(weights.get(uuid, 1), 3 if is_shared else 1)
        return self._random.choices([*weights], [*weights.values()])[0]

    def _backups_of(self, uuid):
        """Return a VM's backups, having checked that no night has left it out in silence."""
        site = self._site
        listed = site.hosts[0].facts("vm", "list", site.target, uuid)
        backups = [] if "error" in listed else listed
        tags = {backup["tag"] for backup in backups}
        for night in self._nights.all:
            original = night.vms.get(uuid)
            if original and night.tag not in tags and self._was_promised(night, original):
                raise FaultError("no backup", f"night {night.number} is silent on {original.name}")
        return backups

    def _was_promised(self, night, original):
        """Return whether the administrator had every reason to count on a backup of a VM."""
        is_warned = night.warnings_about(original) or any(
            night.has_warned_of(original, target) for target in original.devices
        )
        # A silent host is noticed by the disks that it holds, or by the VMs that it has told of.
        if original.is_invisible:
            return False
        return not is_warned and any(map(self._site.is_named_by_schedule, original.files))

    def _restore(self, backup, which):
        site, night = self._site, self._nights.of_backup(backup)
        present = next((vm for vm in site.vms if vm.uuid == backup["uuid"]), None)
        copy = site.new_name("copy") if self._random.random() < 0.25 else None
        host = present.host if present else night.vms[backup["uuid"]].host
        # As if the administrator believed that the VM's host is dead.
        is_left_running = present and present.is_running and self._random.random() < 0.25
        if is_left_running or self._random.random() < 0.15:
            host = site.other_host(host)
        if present and not copy and not is_left_running:
            site.tell(f"stop {present}")
            present.stop()
        chance = 0.5 if is_left_running and not copy else OUTAGE_CHANCE
        outage = Outage.choose(site, chance, [site.other_host(host)])
        site.tell(f"restore {backup['name']} of night {night.number}{outage}")
        outcome = Restore(site, night, backup, which, host, copy, outage).run()
        site.tell(f"  {outcome}")
        self._outcomes[outcome] += 1

    def _tidy_up(self):
        """Keep the number of VMs within bounds, and remove those that have no disk left."""
        site = self._site
        for index, vm in enumerate([*site.vms]):
            if index >= administration.MAX_VMS or not vm.devices:
                administration.remove(site, vm, keeps_disks=False)
        if not site.vms:
            administration.create(site, self._random.choice(site.hosts))
