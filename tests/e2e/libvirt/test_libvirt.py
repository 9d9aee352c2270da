"""What libvirt's users do with disks in the mount, while the guest commits to its databases."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from e2e import partition
from e2e.committing import BOOT_S, Commits
from e2e.guest import IS_ARM, MEMORY_KIB, OPTIONS, assert_alive, build_guest, missing_for_guest
from e2e.libvirt import hypervisor
from e2e.libvirt.hypervisor import DISKS, FILES, QEMU_USER, Hypervisor
from e2e.mounted_cluster import Mounted, missing_for_mount, run
from e2e.partition import HostsCluster
from e2e.soak import in_soak, slow
from sheepctl.quickstart.processes import wait_for
from unit.sheepfs.admin.backup.targets.mounted_target import mount_command

pytestmark = [slow, pytest.mark.skipif(IS_ARM, reason="not applicable: its domain is a PC")]

COMMITS = 1
DOMAIN = """
<domain type="qemu" xmlns:qemu="http://libvirt.org/schemas/domain/qemu/1.0">
  <name>{name}</name>
  <memory unit="MiB">512</memory>
  <os>
    <type arch="x86_64" machine="pc">hvm</type>
    <kernel>{files}/vmlinuz</kernel>
    <initrd>{files}/initramfs</initrd>
    <cmdline>{options} task={task}</cmdline>
  </os>
  <features><acpi/></features>
  <devices>
    <controller type="scsi" model="virtio-scsi"/>
    <controller type="usb" model="none"/>
    <memballoon model="none"/>
    <disk type="file" device="disk">
      <driver name="qemu" type="{disk_format}" cache="none" io="threads" discard="unmap" {driver}/>
      <source file="{disks}/{disk}"/>
      <target dev="vda" bus="virtio"/>
    </disk>
    <serial type="file"><source path="{files}/{console}" append="on"/></serial>
  </devices>
  <qemu:commandline>
    <qemu:arg value="-object"/>
    <qemu:arg value="memory-backend-ram,id=memory,size={memory_kib}k"/>
    <qemu:arg value="-machine"/>
    <qemu:arg value="memory-backend=memory"/>
    <qemu:arg value="-m"/>
    <qemu:arg value="{memory_kib}k"/>
  </qemu:commandline>
</domain>
"""
"""libvirt rounds the memory's size to MiB, which `MEMORY_KIB` must not be."""


@pytest.fixture(scope="module")
def mounted(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Mounted]:
    """Yield a cluster on hosts of its own, whose logs are in the report of a failed test."""
    for missing in (missing_for_mount, partition.missing, missing_for_guest, hypervisor.missing):
        if reason := missing():
            pytest.skip(reason)
    directory = tmp_path_factory.mktemp("libvirt")
    mounted = Mounted(HostsCluster(directory / "data"), directory / "mnt1")
    try:
        mounted.start()
        yield mounted
    finally:
        mounted.cluster.destroy()


@pytest.fixture(scope="module")
def hosts(mounted: Mounted) -> Iterator[tuple[Hypervisor, Hypervisor]]:
    """Two hosts with libvirt, at which one cluster is mounted at the same path."""
    cluster, directory = mounted.cluster, mounted.path.parent
    assert isinstance(cluster, HostsCluster)
    mounts = (mounted.path, directory / "mnt2")
    one, other = (
        Hypervisor(
            number,
            cluster.hosts.enter(f"client{number}"),
            cluster.hosts.address(f"client{number}"),
            mount,
            directory / f"host{number}",
        )
        for number, mount in enumerate(mounts, 1)
    )
    try:
        cluster.mount(mounts[1])
        guest = build_guest(directory / "guest")
        one.start(guest)
        other.start(guest)
        yield one, other
    finally:
        one.end()
        other.end()


class Domain:
    """A VM of libvirt's, whose guest commits."""

    def __init__(self, name: str, hosts: tuple[Hypervisor, Hypervisor], disk_format: str) -> None:
        self.name = name
        self.here, self.there = hosts
        self.disk = f"images/{name}/disk.{disk_format}"
        self._commits = Commits()
        self._boots = 0
        (self.here.mount / self.disk).parent.mkdir(parents=True)
        run("qemu-img", "create", "-f", disk_format, self.here.mount / self.disk, "128M")

    @property
    def _console(self) -> str:
        return f"{self.name}-{self._boots}"

    def boot(self, driver: str = "") -> None:
        """Define it anew, start it, and wait until it has read what it had committed."""
        self._boots += 1
        definition = self.here.files / f"{self.name}.xml"
        definition.write_text(
            DOMAIN.format(
                name=self.name,
                files=FILES,
                disks=DISKS,
                options=OPTIONS,
                memory_kib=MEMORY_KIB,
                task="commit" if self._boots > 1 else "commit new",
                disk_format=self.disk.rpartition(".")[2],
                driver=driver,
                disk=self.disk,
                console=self._console,
            )
        )
        self.here.virsh("define", FILES / definition.name)
        self.here.virsh("start", self.name)
        wait_for(lambda: self._commits.are_there(self.text()), BOOT_S, "the guest to read its data")

    def text(self) -> str:
        """Return what the guest has said since its start; AssertionError if it gave up."""
        consoles = [host.files / self._console for host in (self.here, self.there)]
        text = "".join(
            console.read_text(errors="replace") for console in consoles if console.exists()
        )
        assert_alive(text)
        return text

    def commits(self) -> None:
        """Wait until it has committed some more."""
        assert not self._commits.wait_more(self.text, COMMITS)

    def migrate(self) -> None:
        """Move it to the other host while it runs, with no option that allows anything unsafe."""
        self.here.virsh(
            *("migrate", "--live", "--persistent", "--undefinesource", self.name),
            f"qemu+tcp://{self.there.address}/system",
            *("--migrateuri", f"tcp://{self.there.address}"),
        )
        self.here, self.there = self.there, self.here
        self.commits()

    def assert_owned(self, *names: str) -> None:
        """Its disks belong to the user of the VMs, as both hosts see it."""
        for host in (self.here, self.there):
            assert [(host.mount / name).stat().st_uid for name in names] == [QEMU_USER] * len(names)

    def stop(self) -> None:
        """End it like a power cut."""
        self._commits.take(self.text())
        self.here.virsh("destroy", self.name)
        self.here.virsh("undefine", self.name)
        self._commits.take(self.text())


def test_a_vm_moves_there_and_back_and_its_snapshots_are_merged(
    hosts: tuple[Hypervisor, Hypervisor], soak: bool
) -> None:
    vm = Domain("moves", hosts, "raw")
    vm.boot()
    for turn in range(10 if soak else 1):
        vm.commits()
        vm.migrate()
        vm.assert_owned(vm.disk)
        overlay = f"images/moves/snapshot-{turn}.qcow2"
        vm.here.virsh(
            *("snapshot-create-as", vm.name, "now", "--disk-only", "--no-metadata"),
            *("--diskspec", f"vda,file={DISKS}/{overlay}"),
        )
        vm.commits()
        vm.migrate()
        vm.assert_owned(overlay)
        vm.here.virsh("blockcommit", vm.name, "vda", "--active", "--pivot", "--wait")
        vm.commits()
        (vm.here.mount / overlay).unlink()
    vm.stop()
    vm.boot()
    vm.stop()


@in_soak
def test_disks_are_plugged_grown_and_copied(
    hosts: tuple[Hypervisor, Hypervisor], soak: bool
) -> None:
    vm = Domain("changes", hosts, "qcow2")
    vm.boot()
    for turn in range(5 if soak else 1):
        more = vm.here.mount / f"more-{turn}.raw"
        run("qemu-img", "create", "-f", "raw", more, "16M")
        vm.here.virsh("attach-disk", vm.name, DISKS / more.name, "sda", "--cache", "none")
        vm.here.virsh("blockresize", vm.name, "sda", "32M")
        assert more.stat().st_size == 32 << 20
        vm.migrate()
        vm.here.virsh("detach-disk", vm.name, "sda")
        copy = f"changes-{turn}.raw"
        vm.here.virsh(
            *("blockcopy", vm.name, "vda", "--dest", DISKS / copy, "--format", "raw"),
            *("--wait", "--pivot", "--transient-job"),
        )
        vm.assert_owned(copy)
        vm.commits()
    vm.stop()


@in_soak
def test_a_vm_starts_from_its_backup_and_moves_into_the_cluster(hosts, mounted) -> None:
    """The steps of docs/operation/runbooks/open-backup.md."""
    vm = Domain("returns", hosts, "raw")
    host, sheepctl = vm.here, mounted.cluster.sheepctl
    vm.boot()
    vm.commits()
    vm.stop()
    location = (f"{host.files}/target", "--key-file", f"{host.files}/key")
    sheepctl("backup", "target", "add", "offsite", *location)
    sheepctl("backup", "run", "offsite", vm.disk)
    point = sheepctl("backup", "list", "offsite", "--ids").stdout.strip()

    # As systemd does. Only then does umount reach the namespace that libvirt gives to QEMU.
    run(*host.enter(), "mount", "--make-shared", "/mnt")
    run(*host.enter(), "mkdir", "/mnt/points")
    words = (FILES / "target", "/mnt/points", "--key-file", FILES / "key", "--owner=libvirt-qemu")
    with mount_command(*words, enter=host.enter()) as command:
        vm.disk = "overlay.qcow2"
        backing = ("-F", "raw", "-b", f"/mnt/points/{point}.raw")
        run(*host.enter(), "qemu-img", "create", "-f", "qcow2", *backing, DISKS / vm.disk)
        vm.boot(driver="detect_zeroes='unmap' error_policy='stop' rerror_policy='stop'")
        vm.commits()
        assert "busy" in run(*host.enter(), "umount", "/mnt/points", check=False)
        vm.disk = "returned.raw"
        host.virsh(
            *("blockcopy", vm.name, "vda", "--dest", DISKS / vm.disk, "--format", "raw"),
            *("--transient-job", "--wait", "--verbose", "--pivot"),
        )
        assert vm.disk in host.virsh("domblklist", vm.name, "--inactive")
        run(*host.enter(), "umount", "/mnt/points")
        assert command.wait(BOOT_S) == 0
    (host.mount / "overlay.qcow2").unlink()
    vm.commits()
    vm.stop()
    moved = (host.mount / vm.disk).stat()
    assert moved.st_blocks * 512 < moved.st_size / 2
    vm.boot()
    vm.stop()
