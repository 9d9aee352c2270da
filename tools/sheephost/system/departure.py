"""Steps that undo `sheepctl join` on this host.

Always holds:
- The data disk, the metadata exports and the operator's own settings are left untouched.
"""

from __future__ import annotations

import shutil
from pathlib import Path

from sheepfs.core.errors import TerminalError
from sheepfs.mount import openers
from sheepfs.mount.mountpoint import connections
from sheepfs.mount.worker_paths import front_of
from sheepfs.runtime.host_settings import CLUSTER_SETTINGS
from sheepfs.runtime.service import SETTINGS_FILE
from sheephost.devices.node_files import erasure_of
from sheephost.machine import config_files
from sheephost.plan.guard import Erasure
from sheephost.plan.steps import Step, run, sync
from sheephost.system import host_etcd
from sheephost.system.enrollment import NEW
from sheephost.system.host_plan import DISK, EXPORT, FOLLOW, IDENTITY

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
ENABLED = Path("/etc/systemd/system")


def programs_with_disks() -> str:
    """Describe the programs that have disks open on this host; empty if there are none."""
    mounts = dict.fromkeys(map(front_of, connections()))
    return "; ".join(filter(None, map(openers.describe, mounts)))


def etcd_erasure() -> Erasure:
    """Describe the erasure of this host's member of etcd."""
    return erasure_of(host_etcd.DATA, "etcd's data, with the names of all disks and the keys")


def end_mounts() -> Step:
    """Return the step that ends all use of disks on this host."""
    return Step(
        "this host's mounts end", _end_mounts, lambda: not (services(*USERS) or connections())
    )


def end_services() -> Step:
    """Return the step that stops the services that other hosts needed."""
    return Step("its services stop", _end_services, lambda: not services(*KEEPERS, FOLLOW))


def forget_cluster() -> Step:
    """Return the step that removes this host's certificate and cluster settings."""
    return Step(f"{IDENTITY} and settings in {SETTINGS_FILE} are removed", _forget)


def left_data() -> list[Path]:
    """Return directories of storage daemons that are not empty."""
    return sorted({file.parent for file in DISK.parent.glob("*/*") if file.name != "lost+found"})


def services(*patterns: str) -> list[str]:
    """Return the services that are running or enabled."""
    enabled = [link.name for pattern in patterns for link in ENABLED.glob(f"*.wants/{pattern}")]
    states = "--state=active,activating,deactivating"
    running = run("systemctl", "list-units", "--plain", "--no-legend", states, *patterns)
    return sorted({*enabled, *(line.split()[0] for line in running.splitlines() if line.strip())})


def _stop(*patterns: str) -> None:
    for service in services(*patterns):
        run("systemctl", "disable", "--now", service)


def _end_services() -> None:
    _stop(*KEEPERS)
    _stop("sheepfs-export.service", FOLLOW, "sheepfs-upkeep.service", "sheepfs-restart.service")
    # No later run would clear a failure. Patterns, because the units may not be loaded.
    run("systemctl", "reset-failed", "sheepfs-export.*", "sheepfs-follow.*", "sheepfs-upkeep.*")


def _end_mounts() -> None:
    _stop(*USERS)
    if left := ", ".join(connections()):
        who = programs_with_disks() or "its log says why (journalctl -u 'sheepfs-mount@*')"
        raise TerminalError(f"{left} is still mounted: {who}")


def _forget() -> None:
    path = Path(SETTINGS_FILE)
    if path.exists():
        ours = (*CLUSTER_SETTINGS, "SHEEPFS_RACK", "SHEEPFS_NETWORK")
        config_files.save(path, config_files.without_settings(config_files.read(path), ours))
    # Last, because these directories show that `sheepctl leave` still has work to do.
    for directory in filter(Path.exists, (NEW, IDENTITY)):
        shutil.rmtree(directory)
        sync(directory.parent)
