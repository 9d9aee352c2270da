"""Steps that undo `sheepctl join` on this host.

Always holds:
- The data disk, the metadata exports and the operator's own settings are left untouched.
"""

from __future__ import annotations

import shutil
from functools import partial
from pathlib import Path

from sheepfs.core.errors import TerminalError
from sheepfs.mount.worker_paths import front_of
from sheepfs.runtime.host_settings import CLUSTER_SETTINGS
from sheephost.devices.node_files import erasure_of
from sheephost.machine import config_files
from sheephost.machine.files import sync
from sheephost.machine.machine import Machine
from sheephost.plan.plan import Erasure
from sheephost.plan.steps import Step
from sheephost.system import host_etcd
from sheephost.system.host_plan import EXPORT, FOLLOW

USERS = (
    "sheepfs-alerts.service",
    "sheepfs-console.service",
    "sheepfs-csi.service",
    "sheepfs-ebs.service",
    "sheepfs-mount@*.service",
    "sheepfs-scheduler.service",
)
"""Services that use the cluster."""
KEEPERS = ("sheepfs-storaged@*.service", "sheepfs-upkeep.timer", "sheepfs-linger.service", EXPORT)
"""Services that others need."""


def programs_with_disks(machine: Machine) -> str:
    """Describe the programs that have disks open on this host; empty if there are none."""
    mounts = dict.fromkeys(map(front_of, machine.disk_mounts()))
    return "; ".join(filter(None, map(machine.describe_openers, mounts)))


def etcd_erasure(machine: Machine) -> Erasure:
    """Describe the erasure of this host's member of etcd."""
    what = "etcd's data, with the names of all disks and the keys"
    return erasure_of(machine, machine.etcd_data, what)


def end_mounts(machine: Machine) -> Step:
    """Return the step that ends all use of disks on this host."""
    return Step(
        "this host's mounts end",
        partial(_end_mounts, machine),
        lambda: not (services(machine, *USERS) or machine.disk_mounts()),
    )


def end_services(machine: Machine) -> Step:
    """Return the step that stops the services that other hosts needed."""
    stop = partial(_end_services, machine)
    return Step("its services stop", stop, lambda: not services(machine, *KEEPERS, FOLLOW))


def end_etcd(machine: Machine) -> Step:
    """Return the step that ends this host's member of etcd, without telling the other members."""
    end = partial(host_etcd.end, machine)
    return Step("etcd on this host ends", end, lambda: not host_etcd.is_ours(machine))


def forget_cluster(machine: Machine) -> Step:
    """Return the step that removes this host's certificate and cluster settings."""
    what = f"{machine.identity_dir} and settings in {machine.settings_file} are removed"
    return Step(what, partial(_forget, machine))


def left_data(machine: Machine) -> list[Path]:
    """Return directories of storage daemons that are not empty."""
    files = machine.first_place.parent.glob("*/*")
    return sorted({file.parent for file in files if file.name != "lost+found"})


def services(machine: Machine, *patterns: str) -> list[str]:
    """Return the services that are running or enabled."""
    enabled = machine.enabled_units(*patterns)
    states = "--state=active,activating,deactivating"
    running = machine.run("systemctl", "list-units", "--plain", "--no-legend", states, *patterns)
    return sorted({*enabled, *(line.split()[0] for line in running.splitlines() if line.strip())})


def _stop(machine: Machine, *patterns: str) -> None:
    for service in services(machine, *patterns):
        machine.run("systemctl", "disable", "--now", service)


def _end_services(machine: Machine) -> None:
    _stop(machine, *KEEPERS)
    jobs = "sheepfs-export.service", FOLLOW, "sheepfs-upkeep.service", "sheepfs-restart.service"
    _stop(machine, *jobs)
    # No later run would clear a failure. Patterns, because the units may not be loaded.
    patterns = "sheepfs-export.*", "sheepfs-follow.*", "sheepfs-upkeep.*"
    machine.run("systemctl", "reset-failed", *patterns)


def _end_mounts(machine: Machine) -> None:
    _stop(machine, *USERS)
    if left := ", ".join(machine.disk_mounts()):
        who = programs_with_disks(machine) or "its log says why (journalctl -u 'sheepfs-mount@*')"
        raise TerminalError(f"{left} is still mounted: {who}")


def _forget(machine: Machine) -> None:
    path = machine.settings_file
    if path.exists():
        ours = (*CLUSTER_SETTINGS, "SHEEPFS_RACK", "SHEEPFS_NETWORK")
        config_files.save(path, config_files.without_settings(config_files.read(path), ours))
    # Last, because these directories show that `sheepctl leave` still has work to do.
    for directory in filter(Path.exists, (machine.new_authority, machine.identity_dir)):
        shutil.rmtree(directory)
        sync(directory.parent)
