"""Booted hosts that shut down or lose power under guests, and come back by themselves.

A guest here is a program that commits to a disk, in the place of libvirt's or Proxmox's service.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial

from e2e.debian_hosts import System
from sheepctl.quickstart.processes import wait_for

PATIENCE_S = 240.0
"""Less than a host waits for guests: one that waits without need fails the test."""
COMMITS = 3

_PROGRAM = """
import itertools, os, pathlib, signal
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
files = pathlib.Path("/root/guest")
disk = os.open(f"/mnt/vdis/{os.uname().nodename}.raw", os.O_RDWR)
def block(number):
    return str(number).encode().ljust(4096)
def tell(name, text):
    (files / "new").write_text(text)
    (files / "new").replace(files / name)
committed = int((files / "committed").read_text())
lost = [n for n in range(committed) if os.pread(disk, 4096, n * 4096) != block(n)]
assert not lost, f"lost commits: {lost}"
is_stopping = False
for number in itertools.count(committed):
    is_last = is_stopping and not (files / "slow").exists()
    os.pwrite(disk, block(number), number * 4096)
    os.fsync(disk)
    tell("committed", str(number + 1))
    if is_last:
        break
    is_stopping |= signal.sigtimedwait([signal.SIGTERM], 0.5) is not None
tell("ended", "")
"""
_UNIT = """
[Unit]
After=network.target remote-fs.target
[Service]
ExecStart=/usr/bin/python3 /root/guest/program
TimeoutStopSec=infinity
[Install]
WantedBy=multi-user.target
"""


class Writer:
    """A guest that starts with its host, and first checks all that it has committed.

    Args:
        unit: the service that stands for it.
    """

    def __init__(
        self, system: System, unit: str, copies: int = 3, mount: str = "/mnt/vdis"
    ) -> None:
        self.system = system
        self._unit = unit
        self._files = system.root / "root/guest"
        self._files.mkdir()
        (self._files / "program").write_text(_PROGRAM.replace("/mnt/vdis", mount))
        (self._files / "committed").write_text("0")
        (system.root / f"etc/systemd/system/{unit}.service").write_text(_UNIT)
        system.type(f"sheepctl vdi create {system.name} 64M --copies {copies}")
        system.type(f"systemctl enable --now {unit}")

    def wait_commits(self) -> None:
        """Wait until it has committed some more."""
        enough = self._committed() + COMMITS
        try:
            wait_for(lambda: self._committed() >= enough, PATIENCE_S, f"{self.system.name}'s guest")
        except Exception as error:
            error.add_note(self.system.journal())
            raise

    def hold(self) -> None:
        """Have it go on committing when it is told to shut down, until `release`."""
        (self._files / "ended").unlink(missing_ok=True)
        (self._files / "slow").touch()

    def release(self) -> None:
        """Let it shut down."""
        (self._files / "slow").unlink()

    def has_ended(self) -> bool:
        """Return whether the last flush of its shutdown has returned."""
        return (self._files / "ended").exists()

    def remove(self) -> None:
        """End it for good, with its disk."""
        self.system.type(
            f"systemctl disable --now {self._unit}; rm /mnt/vdis/{self.system.name}.raw"
        )

    def _committed(self) -> int:
        return int((self._files / "committed").read_text())


def power_off_in_order(systems: Sequence[System], writers: Sequence[Writer]) -> None:
    """Tell all hosts at once to power off, as a UPS does; the last guest takes long."""
    *quick, slow = writers
    for writer in writers:
        writer.hold()
    for writer in quick:
        writer.release()
    for system in systems:
        system.shut_down()
    for system in systems:
        if system is not slow.system:
            wait_for(partial(_waits_or_is_off, system), PATIENCE_S, f"{system.name} to shut down")
    slow.wait_commits()
    slow.release()
    for system in systems:
        wait_for(system.has_ended, PATIENCE_S, f"{system.name} to power off")
        system.switch_off()
    assert [writer.has_ended() for writer in writers] == [True] * len(writers)


def _waits_or_is_off(system: System) -> bool:
    return system.has_ended() or "waiting for the users of" in system.journal("sheepfs-linger")


def power_on(systems: Sequence[System], meanwhile: Callable[[], None] = lambda: None) -> None:
    """Boot hosts together: none finishes before most members of etcd are there."""
    for system in systems:
        system.switch_on()
    meanwhile()
    for system in systems:
        system.wait_booted()


def lose_power(systems: Sequence[System]) -> None:
    """Cut the power of all hosts; when it returns, they get their addresses after etcd started."""
    for system in systems:
        system.unplug()
    for system in systems:
        system.switch_off()
    addresses = [system.take_address() for system in systems]

    def give_addresses() -> None:
        for system in systems:
            wait_for(partial(_etcd_has_failed, system), PATIENCE_S, f"etcd on {system.name}")
        for system, address in zip(systems, addresses, strict=True):
            system.give_address(address)

    power_on(systems, give_addresses)


def _etcd_has_failed(system: System) -> bool:
    return "cannot assign requested address" in system.journal("etcd")
