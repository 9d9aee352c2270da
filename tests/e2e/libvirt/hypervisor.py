"""Hosts with libvirt on one machine: each has a libvirtd, a network and directories of its own.

Always holds:
- Nothing of it is seen by the machine: what libvirtd writes to /etc, /run and /var is in a mount
  namespace that goes with its processes.
- libvirt's settings are Debian's, but for what tells two hosts apart and for the programs that do
  not run here (virtlogd, whoever manages control groups). The VMs' user is Debian's, too.
"""

from __future__ import annotations

import os
import shutil
import subprocess
from collections.abc import Sequence
from pathlib import Path

from e2e.guest import Guest
from sheepctl.quickstart.processes import wait_for

QEMU_USER = 64055
"""libvirt-qemu, as Debian's package numbers it."""
START_S = 120.0
COMMAND_S = 300.0
DISKS = Path("/mnt/vdis")
"""The mount, as both hosts see it."""
FILES = Path("/mnt/host")
"""What a host has for itself: kernel, initramfs, consoles."""

SCRIPT = f"""
set -e
hostname "$1"
for directory in /run /mnt /etc/libvirt /var/lib /var/log /var/cache; do
    mount -t tmpfs -o mode=755 tmpfs $directory
done
mount -t sysfs sysfs /sys
# With a KVM that only root may open, libvirt probes QEMU anew for each command.
if test -e /dev/kvm; then
    install -m 600 /dev/null /run/no-kvm
    mount --bind /run/no-kvm /dev/kvm
fi
mkdir {DISKS} {FILES}
mount --bind "$2" {DISKS}
mount --bind "$3" {FILES}
# A copy of another test's mount would keep its file system alive after that test unmounts it.
cut -d ' ' -f 2 /proc/mounts | grep /pytest | grep -vxF "$2" | tac |
    xargs -r umount --lazy --no-canonicalize --internal-only || true
cp /etc/passwd /etc/group /run
echo libvirt-qemu:x:{QEMU_USER}:{QEMU_USER}::/var/lib/libvirt:/usr/sbin/nologin >>/run/passwd
echo libvirt-qemu:x:{QEMU_USER}: >>/run/group
mount --bind /run/passwd /etc/passwd
mount --bind /run/group /etc/group
echo "$5 $1" >/run/hosts
mount --bind /run/hosts /etc/hosts
cat >/etc/libvirt/libvirtd.conf <<END
listen_tls = 0
listen_tcp = 1
auth_tcp = "none"
host_uuid = "$4"
END
cat >/etc/libvirt/qemu.conf <<END
stdio_handler = "file"
cgroup_controllers = []
cgroup_device_acl = ["/dev/null", "/dev/zero", "/dev/random", "/dev/urandom", "/dev/ptmx"]
$6
END
exec libvirtd --listen
"""


def missing() -> str:
    """Say why libvirt cannot run here; empty when it can."""
    if os.geteuid() != 0:
        return "needs root for namespaces"
    for program in ("libvirtd", "virsh", "unshare"):
        if shutil.which(program, path="/usr/sbin:/usr/bin:/sbin:/bin") is None:
            return f"{program} is not installed"
    return "" if Path("/etc/libvirt").is_dir() else "there is no /etc/libvirt"


class Hypervisor:
    """One host's libvirtd.

    Args:
        number: of the host, from 1.
        enter: words before a command line that make it run in the host's network.
        address: of the host.
        mount: where the cluster is mounted for this host.
        directory: for the host's own files.
    """

    qemu_settings = ""
    """More lines for libvirt's qemu.conf."""

    def __init__(
        self, number: int, enter: Sequence[str], address: str, mount: Path, directory: Path
    ) -> None:
        self.address = address
        self.mount = mount
        self.files = directory
        self._number = number
        self._enter = enter
        self._process: subprocess.Popen[bytes] | None = None

    def start(self, guest: Guest | None = None) -> None:
        """Start libvirtd, and have the guest's kernel, if any, where its VMs may read it."""
        self.files.mkdir()
        self.files.chmod(0o777)
        if guest is not None:
            shutil.copy(guest.kernel, self.files / "vmlinuz")
            shutil.copy(guest.initramfs, self.files / "initramfs")
        name = f"host{self._number}"
        uuid = f"00000000-0000-4000-8000-{self._number:012}"
        with (self.files / "libvirtd.log").open("wb") as log:
            self._process = subprocess.Popen(
                [
                    *(*self._enter, "unshare", "--mount", "--uts", "--propagation", "private"),
                    *("sh", "-c", SCRIPT, "sh", name, str(self.mount), str(self.files), uuid),
                    *(self.address, self.qemu_settings),
                ],
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
            )

        def answers() -> bool:
            assert self._process is not None
            assert self._process.poll() is None, self.log()
            return self._virsh("list").returncode == 0

        wait_for(answers, START_S, f"libvirtd of {name}")

    def enter(self) -> list[str]:
        """Words before a command line that make it see the files of this host."""
        assert self._process is not None
        return ["nsenter", "--target", str(self._process.pid), "--mount"]

    def log(self) -> str:
        """Return the last of what libvirtd has logged."""
        return (self.files / "libvirtd.log").read_text(errors="replace")[-5000:]

    def virsh(self, *arguments: str | Path) -> str:
        """Run a command of virsh, which must succeed; give what it prints."""
        done = self._virsh(*arguments)
        assert done.returncode == 0, f"virsh {arguments}: {done.stdout}\n{self.log()}"
        return done.stdout.strip()

    def _virsh(self, *arguments: str | Path) -> subprocess.CompletedProcess[str]:
        assert self._process is not None
        return subprocess.run(
            [
                *("nsenter", "--target", str(self._process.pid), "--mount", "--net", "--uts"),
                *("virsh", "--connect", "qemu:///system", *map(str, arguments)),
            ],
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            timeout=COMMAND_S,
            check=False,
        )

    def end(self) -> None:
        """End libvirtd; its VMs go with the host's network."""
        if self._process is not None:
            self._process.kill()
            self._process.wait(30)
