"""Which VMs use the cluster's disks: from the hosts' answers, the disks' names and their last sets.

Always holds:
- A host that does not answer takes no disk out of its VM.
- A disk that several VMs use belongs to none of them.
Source: docs/internals/finding-vms.md.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace

from sheepfs.admin.backup.schedules import host_requests, proxmox_history, proxmox_keys, state_disks
from sheepfs.admin.backup.schedules.proxmox_guests import Guest, GuestFinder, holder_of
from sheepfs.admin.backup.schedules.proxmox_keys import History
from sheepfs.admin.base.client import Client
from sheepfs.admin.base.names import is_data_disk
from sheepfs.admin.base.records import SnapshotInfo, VdiInfo
from sheepfs.admin.disks import snapshots, vdis
from sheepfs.admin.hypervisor.sightings import AGENT, DOMAIN, PROXMOX, Device, Sighting, Survey
from sheepfs.admin.transfer.access import image_info
from sheepfs.core.errors import SheepError
from sheepfs.metadata.vm_sets import VmSet, proxmox_vm

_NOT_REPORTED = "no host described it, so it may have had more disks than these"


@dataclass(frozen=True, slots=True)
class Vm:
    """A VM that has disks in the cluster."""

    name: str
    """The domain's name, or Proxmox's VMID."""
    uuid: str
    """Of a Proxmox guest, see `proxmox_keys`: it may be made up, or empty since release 0.6."""
    host: str
    """Empty if it is unknown."""
    disks: tuple[VdiInfo, ...]
    """All files of its devices that are in the cluster; without the state disk."""
    state: VdiInfo | None = None
    uncovered: tuple[str, ...] = ()
    """What a backup of all these disks would still lack."""
    shared: frozenset[int] = frozenset()
    """The ids of those of `disks` that another VM uses too. They belong to no VM."""
    local_id: str = ""
    """By which `host` can save its state; empty if it cannot."""
    unsaved: str = ""
    """Why it has state that cannot be saved now."""
    devices: tuple[Device, ...] = ()
    gaps: tuple[str, ...] = ()
    """Those of `uncovered` that concern the guest's data. Its sets record them."""
    is_reported: bool = False
    """Its host has just described it. Otherwise it is known by its last set, or by names."""
    is_running: bool = False
    guest_uuid: str = ""
    """See `Sighting.guest_uuid`. Unlike `uuid`, two guests can have the same."""

    @property
    def key(self) -> str:
        """See `VmSet.vm_key`."""
        return self.uuid or self.name

    @property
    def written(self) -> set[int]:
        """The ids of the disks that it writes to."""
        return {vdi for device in self.devices for vdi in device.written}

    @property
    def gaps_to_record(self) -> tuple[str, ...]:
        """The value of `VmSet.gaps`."""
        return self.gaps if self.is_reported else (*self.gaps, _NOT_REPORTED)


@dataclass(frozen=True, slots=True)
class Found:
    """The result of a search."""

    vms: Sequence[Vm] = ()
    last_sets: Mapping[int, VmSet] = field(default_factory=dict)
    """By the id of a disk."""
    answered: frozenset[str] = frozenset()
    """The hosts that have told all their VMs."""
    silent: Mapping[str, str] = field(default_factory=dict)
    """The other hosts that have a service, hold a disk or last had a VM; and why they did not."""
    outside: Sequence[Vm] = ()
    """The VMs that hosts report, but that have no disk in the cluster."""
    restored: Collection[int] = ()
    """The ids of the disks that a restore has written."""
    second_definitions: Sequence[Vm] = ()
    """Domains as their other hosts define them, with the disks that only this definition names."""
    unclaimed: Sequence[VdiInfo] = ()
    """The disks of no known VM."""


async def find_vms(client: Client) -> list[Vm]:
    """Return the VMs of all hosts, also stopped ones, by name."""
    return list((await search(client, await snapshots.list_all(client))).vms)


async def search(client: Client, taken: Sequence[SnapshotInfo]) -> Found:
    """Find all VMs. `taken` has the snapshots of at least the disks that matter to the caller."""
    surveys = await host_requests.survey_hosts(client)
    disks = await vdis.list_all(client)
    states = await state_disks.among(client, disks)
    last = last_sets(taken)
    history = proxmox_history.of_snapshots(taken, last)
    finder, restored = Finder(disks, states, surveys, last, history), history.restored
    if doubtful := finder.doubtful_states():
        saved = await proxmox_history.read_saved(client, doubtful, taken)
        finder = Finder(disks, states, surveys, last, replace(history, saved=saved))
    # Until a restored domain is defined, only its archive knows its disks.
    if waiting := {disk.name: disk.id for disk in finder.unclaimed() if disk.id in restored}:
        used = {vm.state.id for vm in finder.vms.values() if vm.state}
        for state in (each for each in states.values() if each.id not in used):
            with suppress(SheepError):
                archive = await state_disks.read(client, state)
                ids = [waiting[e.name] for e in archive.disks.values() if e.name in waiting]
                if archive.uuid:
                    finder.add(Vm(archive.name, archive.uuid, "", ()), ids)
    vms = sorted(finder.vms.values(), key=lambda vm: (vm.name, vm.uuid))
    answered = frozenset(host for host, survey in surveys.items() if not survey.error)
    hosts = {*surveys, *map(_holder, disks), *(vm.host for vm in vms)} - answered - {""}
    silent = {host: finder.silence(host) for host in sorted(hosts)}
    return Found(
        vms,
        finder.last,
        answered,
        silent,
        finder.outside,
        restored,
        finder.seconds,
        finder.unclaimed(),
    )


def last_sets(taken: Iterable[SnapshotInfo]) -> dict[int, VmSet]:
    """Return the set that each disk's snapshots have last recorded, the newest first."""
    found: dict[int, VmSet] = {}
    for each in sorted(taken, key=lambda each: -each.id):
        vm_set = None if each.vdi_id in found else VmSet.of(each.record.attributes)
        if vm_set and each.vdi_id in vm_set.disks and not image_info(each).is_restored:
            found[each.vdi_id] = vm_set
    return found


def _holder(disk: VdiInfo) -> str:
    return holder_of([disk])


class Finder:
    """Assigns disks to VMs, by the best evidence first. Pure.

    Args:
        states: the state disks, by name.
        surveys: by host.
        last: see `last_sets`.
    """

    def __init__(
        self,
        disks: Sequence[VdiInfo],
        states: Mapping[str, VdiInfo],
        surveys: Mapping[str, Survey],
        last: Mapping[int, VmSet],
        history: History | None = None,
    ) -> None:
        self.vms: dict[str, Vm] = {}
        self.outside: list[Vm] = []
        self.seconds: list[Vm] = []
        """See `Found.second_definitions`."""
        self.last = last
        self._disks = {disk.id: disk for disk in disks if is_data_disk(disk.name, disk.record)}
        self._states = states
        self._surveys = surveys
        self._history = history or History()
        self._guests: dict[str, Guest] = {}
        """Those of Proxmox VE, by key."""
        self._users: dict[int, list[str]] = {}
        """By disk: the keys of the VMs that use it."""
        self._former: dict[str, VmSet] = {}
        """Each VM's newest set."""
        for vm_set in last.values():
            self._former.setdefault(vm_set.vm_key, vm_set)
        self._add_domains()
        self._add_remembered(each for each in self._former.values() if _is_of_domain(each))
        self._add_proxmox()
        self._add_agents()
        self._add_remembered(each for each in self._former.values() if each.vm)

    def unclaimed(self) -> list[VdiInfo]:
        """Return the disks of no VM so far."""
        return [disk for vdi, disk in self._disks.items() if vdi not in self._users]

    def doubtful_states(self) -> list[VdiInfo]:
        """Return the state disks whose archives could change the key of a Proxmox guest."""
        states = {state_disks.key_of(name): disk for name, disk in self._states.items()}
        keys = {key for key in states if key in self._guests or key not in self.vms}
        return [states[key] for key in proxmox_keys.in_doubt(self._guests, keys, self._history)]

    def add(self, vm: Vm, ids: Iterable[int]) -> None:
        """Add a VM with these disks, unless it is known already or none of them exists."""
        disks = sorted(self._existing(ids), key=lambda disk: disk.name)
        if vm.key in self.vms:
            return
        gaps = [device.gap for device in vm.devices if device.gap and not device.is_excluded]
        gaps = list(dict.fromkeys([*gaps, *vm.gaps]))
        if not disks:
            if vm.is_reported:
                self.outside.append(replace(vm, gaps=tuple(gaps)))
            return
        unsaved = [f"its definition cannot be saved: {vm.unsaved}"] if vm.unsaved else []
        self.vms[vm.key] = replace(
            vm,
            disks=tuple(disks),
            state=self._states.get(state_disks.name_of(vm.key)),
            uncovered=(*gaps, *vm.uncovered, *unsaved),
            gaps=tuple(gaps),
        )
        for disk in disks:
            users = self._users.setdefault(disk.id, [])
            users.append(vm.key)
            for key in (users[0], vm.key) if users[1:] else ():
                self.vms[key] = replace(self.vms[key], shared=self.vms[key].shared | {disk.id})

    def _existing(self, ids: Iterable[int]) -> list[VdiInfo]:
        return [self._disks[vdi] for vdi in sorted(set(ids)) if vdi in self._disks]

    def _holder_of(self, ids: Iterable[int]) -> str:
        return holder_of(self._existing(ids))

    def _sightings(self, kind: str) -> dict[str, dict[str, Sighting]]:
        """Return the VMs of one kind, by UUID or name, and then by host."""
        found: dict[str, dict[str, Sighting]] = defaultdict(dict)
        for host, survey in self._surveys.items():
            for vm in survey.vms:
                if vm.kind == kind:
                    found[vm.uuid or vm.name][host] = vm
        return found

    def silence(self, host: str) -> str:
        """Return why a host's VMs are unknown; empty if they are known."""
        if host not in self._surveys:
            return host and host_requests.no_service(host)
        error = self._surveys[host].error
        return error and f"{host} does not tell its VMs: {error}"

    def _former_disks(self, key: str) -> list[int]:
        former = self._former.get(key, VmSet(()))
        return [disk.id for disk in self._existing((*former.disks, *former.left_out))]

    def _was_of(self, vdi: int, key: str) -> bool:
        return vdi in self.last and self.last[vdi].vm_key == key

    def _add_domains(self) -> None:
        for uuid, hosts in self._sightings(DOMAIN).items():
            vm, seen = self._choose(uuid, hosts)
            ids = [*seen.written, *seen.read]
            if vm.unsaved and (former := self._former.get(uuid)):
                vm = replace(vm, devices=(*vm.devices, *_devices_of(former)))
                ids += self._former_disks(uuid)
            self.add(vm, ids)
            for host, other in hosts.items():
                if more := self._existing({*other.written, *other.read}.difference(ids)):
                    self.seconds.append(_described(Vm(other.name, uuid, host, tuple(more)), other))

    def _choose(self, uuid: str, hosts: Mapping[str, Sighting]) -> tuple[Vm, Sighting]:
        """Choose among a domain's hosts. Only the one where it ran last has its current state."""
        former = self._former.get(uuid, VmSet(()))
        holder = self._holder_of(vdi for seen in hosts.values() for vdi in seen.written)

        def rank(host: str) -> tuple[bool, bool, float, bool]:
            return hosts[host].is_running, host == holder, hosts[host].last_run, host == former.host

        host = max(hosts, key=rank)
        seen, unsaved = hosts[host], ""
        if not seen.is_running and (unsaved := self.silence(holder or former.host)):
            host = holder or former.host
        elif set(self._former_disks(uuid)).difference(seen.written, seen.read):
            unsaved = seen.error
        gaps = (seen.error,) if seen.error and seen.error != unsaved else ()
        vm = Vm(seen.name, uuid, host, (), gaps=gaps, unsaved=unsaved)
        return replace(_described(vm, seen), local_id="" if unsaved else uuid), seen

    def _add_remembered(self, sets: Iterable[VmSet]) -> None:
        """Add VMs that no host reports. Pacemaker's domains, for example, vanish when they stop."""
        vmids = self._sightings(PROXMOX)
        # A disk that a Proxmox guest has now no longer belongs to its former VM.
        moved = {vdi for vdi, disk in self._disks.items() if proxmox_vm(disk.name) in vmids}
        # Its old disks would pass for a new backup of a VM that has left the cluster.
        outside = {vm.key for vm in self.outside}
        for former in (each for each in sets if each.vm_key not in outside):
            ids = [vdi for vdi in self._former_disks(former.vm_key) if vdi not in moved]
            own = [v for v in ids if v not in self._users and self._was_of(v, former.vm_key)]
            host = self._holder_of(own) or former.host
            has_only_shared = bool(former.shared) and set(former.data_disks) <= set(former.shared)
            if own or (has_only_shared and self.silence(host)):
                if not self.silence(host):
                    ids = [vdi for vdi in ids if vdi in former.shared or not self._is_written(vdi)]
                vm = Vm(former.vm, former.uuid, host, (), devices=_devices_of(former))
                has_state = bool(former.uuid or former.state)
                self.add(self._unreported(vm, own, has_state=has_state), ids)

    def _is_written(self, vdi: int) -> bool:
        return any(vdi in self.vms[key].written for key in self._users.get(vdi, ()))

    def _add_proxmox(self) -> None:
        finder = GuestFinder(self._disks, self.last, self.silence)
        guests = finder.find(self._sightings(PROXMOX), self._users)
        self._guests = proxmox_keys.assign(guests, self._history, self.vms)
        for key, guest in self._guests.items():
            vm = Vm(guest.vmid, "" if key == guest.vmid else key, guest.host, ())
            ids, seen = [disk.id for disk in guest.disks], guest.seen
            if seen:
                vm = replace(vm, local_id=guest.vmid, gaps=(seen.error,) if seen.error else ())
                vm = _described(vm, seen)
            else:
                vm = self._unreported(vm, ids, has_state=True)
            if guest.former and (not seen or seen.error):
                vm = replace(vm, devices=(*vm.devices, *_devices_of(guest.former)))
                ids += self._kept_disks(guest.former)
            self.add(vm, ids)
        with_disks = {(guest.vmid, guest.uuid) for guest in guests}
        for vmid, hosts in self._sightings(PROXMOX).items():
            for host, seen in hosts.items():
                if (vmid, seen.guest_uuid) not in with_disks:
                    self.add(_described(Vm(vmid, seen.guest_uuid, host, ()), seen), ())

    def _kept_disks(self, former: VmSet) -> list[int]:
        """Return the disks of a guest's last set. Proxmox VE renames one that it gives away."""
        return [
            disk.id
            for disk in self._existing((*former.disks, *former.left_out))
            if disk.id in former.shared or former.name_of(disk.id) == disk.name
        ]

    def _unreported(self, vm: Vm, ids: Sequence[int], *, has_state: bool) -> Vm:
        """Describe a VM that no host reports. That is a fault only if its state may be changing."""
        unsaved = self.silence(vm.host) if has_state else ""
        if self._holder_of(ids) and state_disks.name_of(vm.key) in self._states:
            unsaved = unsaved or f"{vm.host} uses its disks, but does not know the VM"
        texts = () if unsaved else ("no host reports its definition",)
        return replace(vm, unsaved=unsaved, uncovered=texts)

    def _add_agents(self) -> None:
        for name, hosts in self._sightings(AGENT).items():
            holder = self._holder_of(vdi for seen in hosts.values() for vdi in seen.written)
            host = holder if holder in hosts else min(hosts)
            disks = self._existing(vdi for vdi in hosts[host].written if vdi not in self._users)
            texts = ("its definition is not saved, as neither libvirt nor Proxmox VE runs it",)
            ids = [disk.id for disk in disks if _holder(disk) in ("", host)]
            self.add(Vm(name, "", host, (), uncovered=texts), ids)


def _described(vm: Vm, seen: Sighting) -> Vm:
    """Return a VM with what its host has told."""
    return replace(
        vm,
        devices=tuple(seen.all_devices()),
        is_reported=not vm.unsaved,
        is_running=seen.is_running,
        guest_uuid=seen.guest_uuid,
    )


def _devices_of(former: VmSet) -> tuple[Device, ...]:
    """Return a VM's devices as far as its last set shows them."""
    chained = {vdi for chain in former.chains for vdi in chain}
    single = [(vdi,) for vdi in (*former.data_disks, *former.left_out) if vdi not in chained]
    only_read = set(former.shared).difference(former.shared_written)
    chains = filter(None, (*former.chains, *single))
    return (
        *(Device("", its, () if its[0] in only_read else its[:1]) for its in chains),
        *(Device("", gap=text) for text in former.gaps if text != _NOT_REPORTED),
        *(Device("", gap=text, is_excluded=True) for text in former.excluded),
    )


def _is_of_domain(vm_set: VmSet) -> bool:
    return bool(vm_set.uuid) and not vm_set.vm.isdecimal()
