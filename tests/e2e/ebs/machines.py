"""Virtual machines without a guest, enough for all that QEMU does with disks; and another host."""

from __future__ import annotations

import signal
import subprocess
import sys
import time
import uuid
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from e2e.ebs.conftest import Ebs
from e2e.guest import control
from e2e.mounted_cluster import QuickCluster
from sheepctl.quickstart.processes import ManagedProcess, wait_for

ARGV = (
    *("qemu-system-x86_64", "-accel", "tcg", "-machine", "q35", "-m", "64"),
    *("-nodefaults", "-display", "none", "-S"),
)
CONTROLLER = ("-device", "virtio-scsi-pci,id=sheepfs")


class Machine:
    """A QEMU whose monitor is where `sheepfs-ebs` looks for it."""

    def __init__(self, sockets: Path, name: str, *options: str) -> None:
        self.uuid = uuid.uuid4()
        self.ident = f"i-{self.uuid.hex[:17]}"
        self._monitor = sockets.parent / f"{name}.sock"
        """Another one, for tests."""
        self._process = subprocess.Popen(
            [
                *(*ARGV, "-name", name, "-uuid", str(self.uuid), *options),
                *("-qmp", f"unix:{sockets / name}.sock,server=on,wait=off"),
                *("-qmp", f"unix:{self._monitor},server=on,wait=off"),
            ]
        )

    def disks(self) -> dict[str, Any]:
        """Return what QEMU tells of its disks, by the names of their block nodes."""
        found = [each["inserted"] for each in control(self._monitor, "query-block")]
        return {each["node-name"]: each for each in found}

    def send(self, number: signal.Signals) -> None:
        """Stop it, or let it go on."""
        self._process.send_signal(number)

    def end(self) -> None:
        """Kill it: its socket stays."""
        self._process.kill()
        self._process.wait(30)


def other_service(
    cluster: QuickCluster, mount: Path, *options: str, enter: Sequence[str] = ()
) -> ManagedProcess:
    """Start another service, as another host has it.

    Args:
        enter: words before the command line.
    """
    argv = [*enter, sys.executable, "-m", "ebs", str(mount), *cluster.options, *options]
    service = ManagedProcess("ebs2", cluster.run, [*argv, "--listen", "127.0.0.1:0"])
    service.env = cluster.env
    service.start()
    return service


class OtherHost:
    """A mount and a service beside those of a cluster, as another host has them.

    Attributes:
        monitors: where the service looks for virtual machines.
    """

    def __init__(self, cluster: QuickCluster) -> None:
        self.monitors = cluster.directory / "qmp2"
        self.monitors.mkdir()
        self._cluster = cluster
        self._mount = cluster.directory / "mnt2"
        cluster.mount(self._mount)
        sockets = ("--qmp-sockets", str(self.monitors))
        self._service = other_service(cluster, self._mount, *sockets)

    def die(self) -> None:
        """End all at once, as without power."""
        self._service.kill()
        self._cluster.kill_mount(self._mount)


@contextmanager
def running(ebs: Ebs, name: str, *options: str, monitors: Path | None = None) -> Iterator[Machine]:
    """Run a virtual machine that the service finds, and forgets when it is killed.

    Args:
        monitors: those of another host.
    """
    machine = Machine(monitors or ebs.mounted.cluster.monitors, name, *options)
    try:
        eventually(lambda: machine.ident in instances(ebs), f"{name} to be found")
        yield machine
    finally:
        machine.end()
    eventually(lambda: machine.ident not in instances(ebs), f"{name} to be forgotten")


def eventually(condition: Callable[[], object], what: str) -> None:
    """Wait for what takes seconds; to ask all the time would take most of the processor time."""

    def ask() -> object:
        time.sleep(0.3)
        return condition()

    wait_for(ask, 60, what)


def instances(ebs: Ebs) -> dict[str, Any]:
    found = ebs.client().describe_instances()["Reservations"]
    return {each["InstanceId"]: each for one in found for each in one["Instances"]}
