"""Scheduled runs, and what the judge notes about each: what every VM read, and every warning."""

from __future__ import annotations

import hashlib
import re
from dataclasses import dataclass

from e2e.libvirt.walk.domains import is_in_cluster


@dataclass(frozen=True)
class Original:
    """A VM at the time of a run."""

    name: str
    uuid: str
    host: object
    devices: dict
    reads: dict
    """What each device read, by target."""
    unknowable: frozenset
    """The targets that have changed since the VM's host last told its VMs, if it was silent."""
    is_invisible: bool
    """It is stopped, and its host is silent and has never told of it."""

    @property
    def files(self):
        return {path for device in self.devices.values() for path in device.files}


@dataclass(frozen=True)
class Night:
    """A scheduled run."""

    number: int
    tag: str
    vms: dict
    """The originals, by UUID."""
    checksums: dict
    """Of the VMs' files in the cluster."""
    warnings: list
    """The run's own, and the findings right after it."""

    def warnings_about(self, original):
        """Return the warnings that name a VM, or a file of it."""
        names = [original.name, *(path.name for path in original.files)]
        return [text for text in self.warnings if mentions(text, *names)]

    def has_warned_of(self, original, target):
        """Return whether a warning of this night named that very device."""
        warnings = self.warnings_about(original)
        if target in original.unknowable:
            warnings += [text for text in self.warnings if mentions(text, original.host.name)]
        return names_device(warnings, original, target)


def mentions(text, *names):
    """Return whether a text has one of these names, and not only as a part of a longer name."""
    return any(re.search(rf"(?<![\w.-]){re.escape(name)}(?![.-]?\w)", text) for name in names)


def names_device(warnings, original, target):
    """Return whether one of these warnings names a device, by its target or by one of its files.

    Nobody can name a device that a silent host has never told of. For such a device alone, the
    name of that host counts too.
    """
    names = [target, *(path.name for path in original.devices[target].files)]
    if target in original.unknowable:
        names.append(original.host.name)
    return any(mentions(text, *names) for text in warnings)


def checksums(site):
    """Return a checksum of each file that a VM has in the cluster."""
    hosts = {path: vm.host for vm in site.vms for path in vm.files if is_in_cluster(path)}
    return {path: checksum(host, path) for path, host in hosts.items()}


def checksum(host, path):
    """Return a checksum of a file; None if it is missing."""
    file = host.reach(path)
    return hashlib.sha256(file.read_bytes()).digest() if file.exists() else None


class Nights:
    """The runs of one walk, oldest first."""

    def __init__(self, site):
        self.all = []
        self._site = site
        self._told = {}
        """By UUID: the devices that a VM had when its host last told of it."""

    def run(self, outage):
        """Run the schedule, perhaps during an outage."""
        site, number = self._site, len(self.all) + 1
        host = outage.choose_host(site)
        site.tell(f"night {number}, run on {host.name}{outage}")
        originals = {vm.uuid: self._original(vm, vm.host is outage.host) for vm in site.vms}
        sums = checksums(site)
        with outage.lasting():
            done = host.sheepctl("schedule", "run", site.schedule, check=False)
            status = host.facts("cluster", "status")
        findings = status.get("health", status)["findings"]
        warnings = done.stderr.splitlines()
        warnings += [each["text"] for each in findings if each["severity"] != "advice"]
        for text in warnings:
            site.tell(f"  warning: {text}")
        tag = re.search(rf"{site.schedule}-[\w-]+", done.stdout)
        self.all.append(Night(number, tag[0] if tag else "", originals, sums, warnings))

    def _original(self, vm, is_silent):
        if not is_silent:
            self._told[vm.uuid] = vm.devices
        told = self._told.get(vm.uuid, {})
        unknowable = {target for target, device in vm.devices.items() if device != told.get(target)}
        is_invisible = vm.uuid not in self._told and not vm.is_running
        return Original(
            vm.name, vm.uuid, vm.host, vm.devices, vm.read(), frozenset(unknowable), is_invisible
        )

    def of_backup(self, backup):
        """Return the night that took a backup which `vm list` shows."""
        return next(night for night in reversed(self.all) if night.tag == backup["tag"])
