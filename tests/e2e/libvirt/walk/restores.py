"""One restore, from the command to the running VM, and the verdict on it.

Always holds, or a fault is recorded:
- A restored VM reads what the original read at that backup. A device is exempt only if a warning
  named it at that time, and `vm restore` or the target's list names it too.
- No restore changes what another VM reads, not even once the restored VM writes.
- No UUID runs twice.
- A refused restore has changed nothing, and has a reason that the judge can see too.
"""

from __future__ import annotations

import json
import shlex

from e2e.libvirt.hypervisor import DISKS
from e2e.libvirt.walk import administration
from e2e.libvirt.walk.domains import Vm, is_in_cluster
from e2e.libvirt.walk.hosts import VirshError
from e2e.libvirt.walk.nights import checksum, mentions, names_device


class FaultError(AssertionError):
    """The product has broken a rule."""

    def __init__(self, kind, text):
        super().__init__(f"{kind}: {text}")


def _opened_by(vm):
    return vm.files.union(*(device.declared for device in vm.devices.values()))


class Restore:
    """Restores one backup, defines and starts its VM, and judges each of these steps.

    Args:
        backup: as `vm list TARGET VM` shows it.
        which: how the command names it.
        host: where the commands run.
        copy: the name of a copy; None to restore in place.
    """

    def __init__(self, site, night, backup, which, host, copy, outage):
        self._site = site
        self._night = night
        self._backup = backup
        self._which = which
        self._host = host
        self._copy = copy
        self._outage = outage
        self._original = night.vms[backup["uuid"]]
        self._name = copy or backup["name"]
        self._present = next((vm for vm in site.vms if vm.uuid == backup["uuid"]), None)
        is_replaced = self._present and not copy and not self._present.is_running
        self._replaced = self._present if is_replaced else None
        self._others = [vm for vm in site.vms if vm is not self._replaced]
        self._would_be_twin = not copy and self._present in self._others
        self._warnings = list(backup["uncovered"])
        self._define_words = []
        self._reads_given_up = {}

    def run(self):
        """Return how it has ended: "verified", "warned" or "refused". Raises FaultError."""
        before = {vm: vm.read() for vm in self._site.vms}
        files, reason = self._cluster_files(), self._reason_to_refuse()
        with self._outage.lasting():
            restored = self._restore()
            defined = self._define(restored)
        if restored.returncode:
            self._check_refusal(restored.stderr, reason, before, files)
            if defined:
                self._check_no_twin(defined)
            return "refused"
        self._check_others(before, "after the restore")
        if defined is None:
            return self._without_definition()
        if self._would_be_twin:
            self._check_no_twin(defined)
            return "refused"
        vm = self._start(defined)
        outcome = self._check_reads(vm)
        self._site.write(vm, [each.target for each in vm.devices.values() if self._is_own(each)])
        self._check_others(before, f"once the restored {vm} has written")
        return outcome

    def _is_own(self, device):
        return self._copy or not device.is_shareable

    def _cluster_files(self):
        """Return the checksum of every disk, whether or not a VM has it."""
        paths = [DISKS / file.name for file in self._host.mount.glob("[!.]*")]
        return {path.name: checksum(self._host, path) for path in paths if "@" not in path.name}

    def _sheepctl(self, *words):
        self._site.tell(f"  {self._host.name}$ sheepctl {' '.join(words)}")
        done = self._host.sheepctl(*words, check=False)
        for line in done.stderr.splitlines():
            self._site.tell(f"    {line}")
        return done

    def _restore(self):
        if self._copy:
            options = ["--name", self._copy]
        else:
            files = filter(is_in_cluster, self._original.files)
            is_gone = not any(self._host.reach(path).exists() for path in files)
            options = [] if is_gone else ["--overwrite"]
        return self._sheepctl("vm", "restore", self._site.target, self._which, *options, "--json")

    def _define(self, done):
        """Run the command that the restore has printed, if there is one."""
        if done.returncode:
            # An administrator who takes the VM's host for dead would try the saved definition.
            is_tried = self._would_be_twin and self._present.host is not self._host
            return self._sheepctl("vm", "define", self._original.uuid) if is_tried else None
        restored = json.loads(done.stdout)
        if restored["backup"]["id"] != self._backup["id"]:
            raise FaultError("another backup", f"{restored['backup']['tag']} was restored")
        self._warnings += restored["warnings"]
        self._define_words = shlex.split(restored["define_command"])[1:]
        return self._sheepctl(*self._define_words) if self._define_words else None

    # Refusals ----------------------------------------------------------------------------------

    def _reason_to_refuse(self):
        """Return why the product may refuse this restore; empty if it must not."""
        devices = self._original.devices.values()
        if self._copy:
            if any(layer[1:] for each in devices for layer in each.layers):
                return "an image names its data file or extent, which a copy must not write"
            if any(each.layers[1:] and self._is_exempt(each.target) for each in devices):
                return "the backup lacks a part of a chain"
            if not self._backup["state"] and any(each.layers[1:] for each in devices):
                return "without a definition, a path in a header may mean any file"
            return ""
        if self._would_be_twin:
            return "the VM runs"
        if self._outage.host:
            return "a silent host may have VMs that read these disks"
        abandoned = [vm for vm in self._site.abandoned if vm.uuid != self._original.uuid]
        for other in [*self._others, *abandoned]:
            for path in filter(is_in_cluster, _opened_by(other) & _opened_by(self._original)):
                if self._is_contested(path, other):
                    return f"{other} uses {path}"
        return ""

    def _is_contested(self, path, other):
        """Return whether a file of two VMs is more than a template that has not changed."""
        devices = [*self._original.devices.values(), *other.devices.values()]
        is_written = any(path in device.layers[0] for device in devices)
        return is_written or checksum(self._host, path) != self._night.checksums.get(path)

    def _check_refusal(self, said, reason, before, files):
        self._check_others(before, "after a refused restore")
        now = self._cluster_files()
        if changed := sorted(name for name in {*files, *now} if files.get(name) != now.get(name)):
            raise FaultError("refused, but changed", ", ".join(changed))
        if not (reason := reason or self._stray_overlay(said)):
            raise FaultError("needless refusal", said.strip())
        self._site.tell(f"  a good refusal: {reason}")

    def _stray_overlay(self, said):
        """Describe an overlay that a refusal names, and that no VM uses.

        The product cannot tell it from the disk of a stopped VM on a host without a scheduler.
        """
        used = {path for vm in self._site.vms for path in vm.files}
        named = [DISKS / name for name in self._cluster_files() if mentions(said, name)]
        for path in (each for each in named if each not in used and not self._copy):
            info = self._host.run("qemu-img", "info", "-U", "--backing-chain", path, check=False)
            for base in filter(is_in_cluster, self._original.files - {path}):
                if mentions(info.stdout, base.name) and mentions(said, base.name):
                    return f"{path} is an overlay on {base}"
        return ""

    def _check_no_twin(self, defined):
        if defined.returncode:
            return
        if self._host is not self._present.host:
            try:
                self._host.virsh("start", self._original.uuid, "--paused")
            except VirshError:
                raise FaultError("twin", f"{self._name} is defined while its UUID runs") from None
            raise FaultError("twin", f"the UUID of {self._name} runs on both hosts")
        raise FaultError("twin", f"{self._name} was defined anew while it runs")

    def _without_definition(self):
        if not any(mentions(text, "definition") for text in self._warnings):
            raise FaultError("no definition", f"nothing says that {self._name} has none")
        if self._replaced:
            administration.remove(self._site, self._replaced, keeps_disks=True)
        return "warned"

    # Starting ----------------------------------------------------------------------------------

    def _start(self, defined):
        """Get the VM running, as its administrator would, and return it."""
        site = self._site
        if defined.returncode:
            self._define_again(defined.stderr.strip())
        if self._replaced:
            site.vms.remove(self._replaced)
            if self._replaced.host is not self._host:
                self._replaced.virsh("undefine")
        vm = Vm(self._host, self._name)
        site.vms.append(vm)
        site.abandoned = [each for each in site.abandoned if each.uuid != vm.uuid]
        # Only one host can write a disk, so a VM that has changed hosts gives up a shared one.
        given_up = [each for each in vm.devices.values() if self._is_shared_with_other_host(each)]
        reads = vm.read() if given_up else {}
        self._reads_given_up = {each.target: reads[each.target] for each in given_up}
        for device in vm.devices.values():
            if not device.can_open or device in given_up:
                site.tell(f"  detach {device.target}, which {self._host.name} cannot open")
                vm.virsh("detach-disk", device.target, "--config")
        vm.inspect()
        try:
            vm.start()
        except VirshError as error:
            raise FaultError("cannot start", str(error)) from None
        return vm

    def _is_shared_with_other_host(self, device):
        elsewhere = [vm for vm in self._others if vm.host is not self._host]
        return device.is_shareable and any(device.top in vm.files for vm in elsewhere)

    def _define_again(self, refusal):
        """Apply the documented remedies that fit, and repeat `vm define`."""
        has_renamed = self._free_name()
        is_incomplete = any(map(self._is_exempt, self._original.devices))
        # It cannot know that the holder of a shareable disk is not this VM.
        is_shared = any(each.is_shareable for each in self._original.devices.values())
        if not (has_renamed or is_incomplete or is_shared or self._outage.host):
            raise FaultError("needless refusal", refusal)
        done = self._sheepctl(*self._define_words)
        if done.returncode and (is_incomplete or is_shared):
            done = self._sheepctl(*self._define_words, "--force")
        if done.returncode:
            raise FaultError("needless refusal", done.stderr.strip())

    def _free_name(self):
        """Settle conflicts between names and UUIDs. Return whether there was one."""
        namesakes = [vm for vm in self._others if vm.name == self._name]
        for vm in namesakes:
            administration.rename(self._site, vm)
        replaced = self._replaced
        if replaced and replaced.host is self._host and replaced.name != self._name:
            self._site.tell(f"  rename {replaced} back to {self._name}")
            replaced.virsh("domrename", self._name)
            return True
        return bool(namesakes)

    # Verdicts ----------------------------------------------------------------------------------

    def _is_exempt(self, target):
        is_told_now = names_device(self._warnings, self._original, target)
        return is_told_now and self._night.has_warned_of(self._original, target)

    def _check_reads(self, vm):
        reads, wanted = vm.read() | self._reads_given_up, self._original.reads
        wrong = [target for target in wanted if reads.get(target) != wanted[target]]
        for target in wrong:
            if not self._is_exempt(target):
                files = " + ".join(path.name for path in self._original.devices[target].files)
                was_told = self._night.has_warned_of(self._original, target)
                raise FaultError(
                    "wrong data",
                    f"{target} of {vm} ({files}) reads {reads.get(target)}, but read"
                    f" {wanted[target]} in night {self._night.number}."
                    f" {'Only that night' if was_told else 'Nothing at that time'} warned of it",
                )
        return "warned" if wrong else "verified"

    def _check_others(self, before, when):
        for vm in self._others:
            if (now := vm.read()) != before[vm]:
                raise FaultError("harm", f"{vm} read {before[vm]}, and reads {now} {when}")
