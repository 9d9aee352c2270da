"""A VM with two disks, UEFI and a TPM comes back after its site was lost during a backup."""

from __future__ import annotations

import json
import os
import re
import shutil
import subprocess
import sys
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest

from e2e import partition
from e2e.guest import OPTIONS, assert_alive, build_guest, missing_for_guest
from e2e.libvirt import hypervisor
from e2e.libvirt.hypervisor import COMMAND_S, DISKS, FILES, QEMU_USER, Hypervisor
from e2e.mounted_cluster import Mounted, missing_for_mount, run
from e2e.partition import HostsCluster
from e2e.soak import in_soak
from e2e.tpm import missing_for_tpm
from sheepctl.quickstart.processes import wait_for

FIRMWARE = Path("/usr/share/OVMF/OVMF_CODE_4M.fd")
BOOT_S = 600
LOCATION = (f"{FILES}/target", "--key-file", f"{FILES}/key")
DISK = """
    <disk type="file" device="disk">
      <driver name="qemu" type="raw" cache="none" io="threads"/>
      <source file="{}"/>
      <target dev="{}" bus="virtio"/>
    </disk>
"""
DOMAIN = f"""
<domain type="qemu">
  <name>db</name>
  <memory unit="MiB">512</memory>
  <genid/>
  <os>
    <type arch="x86_64" machine="q35">hvm</type>
    <loader readonly="yes" type="pflash">{FIRMWARE}</loader>
    <nvram template="{FIRMWARE.with_name("OVMF_VARS_4M.fd")}"/>
    <kernel>{FILES}/vmlinuz</kernel>
    <initrd>{FILES}/initramfs</initrd>
    <cmdline>{OPTIONS} task=whole</cmdline>
  </os>
  <features><acpi/></features>
  <devices>
    <controller type="usb" model="none"/>
    <memballoon model="none"/>
    {DISK.format(DISKS / "db.raw", "vda")}
    {DISK.format(DISKS / "db_data.raw", "vdb")}
    <tpm model="tpm-tis"><backend type="emulator" version="2.0"/></tpm>
    <serial type="file"><source path="{FILES}/console" append="on"/></serial>
  </devices>
</domain>
"""


class Site:
    """A cluster with one host of libvirt."""

    def __init__(self, cluster, host):
        self.host = host
        program = (sys.executable, "-m", "sheepctl", *cluster.options)
        self.command = (*host.enter(), "--net", "--uts", *program)

    def sheepctl(self, *words, succeeds=True):
        done = subprocess.run(
            [*self.command, *words], capture_output=True, text=True, timeout=COMMAND_S, check=False
        )
        print("$ sheepctl", *words, f"\n{done.stderr}{done.stdout}")
        assert (done.returncode == 0) == succeeds, done.stderr
        return done.stdout if succeeds else done.stderr

    def said(self, word):
        """Wait until the guest has said a word, and return what followed it the last time."""

        def lines():
            text = (self.host.files / "console").read_text(errors="replace")
            assert_alive(text)
            return re.findall(rf"{word} (.*) \.", text)

        wait_for(lines, BOOT_S, f"the guest to say {word}")
        return lines()[-1].split()

    def stamp(self):
        return int(self.said("STAMPED")[0])


@contextmanager
def site(directory, number, guest):
    """Run a site. At the end its processes are killed, and its drives and libvirt's files go."""
    directory.mkdir()
    with ExitStack() as stack:
        cluster = HostsCluster(directory / "data")
        stack.callback(cluster.destroy)
        Mounted(cluster, directory / "mnt").start()
        network = cluster.hosts.enter("client1"), cluster.hosts.address("client1")
        host = Hypervisor(number, *network, directory / "mnt", directory / "host")
        stack.callback(host.end)
        host.start(guest)
        # The package swtpm-tools makes this directory, but the host has an empty /var/lib.
        run(*host.enter(), "mkdir", "-m777", "/var/lib/swtpm-localca")
        yield Site(cluster, host)


def fill(disk):
    with disk.open("r+b") as file:
        file.seek(1 << 20)
        file.write(os.urandom(120 << 20))


@in_soak
def test_two_commands_bring_back_a_vm_whose_site_was_lost_during_a_backup(tmp_path):
    needs = missing_for_mount, partition.missing, missing_for_guest, missing_for_tpm
    for missing in (*needs, hypervisor.missing):
        if reason := missing():
            pytest.skip(reason)
    if not (FIRMWARE.exists() and shutil.which("swtpm_setup")):
        pytest.skip("ovmf and swtpm-tools are not installed")
    guest = build_guest(tmp_path / "guest", uefi=True)

    with site(tmp_path / "old", 1, guest) as old:
        start_scheduled_vm(old)
        secrets, before = old.said("SECRETS"), old.stamp()
        assert secrets[0] == secrets[1]
        old.sheepctl("schedule", "run", "nightly")
        after = old.stamp()
        (listed,) = json.loads(old.sheepctl("vm", "list", "--json"))
        assert (listed["host"], listed["target"], listed["uncovered"]) == ("host1", "offsite", [])
        kill_second_run(old, after)

    with site(tmp_path / "new", 2, guest) as new:
        for name in ("target", "key"):
            (old.host.files / name).rename(new.host.files / name)
        run(*new.host.enter(), "mount", "--move", "--mkdir", DISKS, "/mnt/elsewhere")
        assert "db.raw, db_data.raw" in new.sheepctl("vm", "list", *LOCATION)
        restored = json.loads(
            new.sheepctl("vm", "restore", LOCATION[0], "db", *LOCATION[1:], "--json")
        )
        assert "db_data.raw" in restored["warnings"][0]
        new.sheepctl("vm", "define", "db")

        variables = "/var/lib/libvirt/qemu/nvram/db_VARS.fd"
        assert run(*new.host.enter(), "stat", "-c%u:%a", variables).strip() == f"{QEMU_USER}:600"
        new.sheepctl("vm", "define", "db")  # As after a kill at its very end.
        new.host.virsh("start", "db")
        assert new.said("SECRETS") == secrets
        first, second = map(int, new.said("STAMPS"))
        assert first - second in (0, 1)
        assert before <= second <= after + 1
        check_copy_beside_original(new)
        check_overwrite(new, first)


def start_scheduled_vm(old):
    run("truncate", "-s", "256M", old.host.mount / "db.raw", old.host.mount / "db_data.raw")
    (old.host.files / "db.xml").write_text(DOMAIN)
    old.host.virsh("define", FILES / "db.xml")
    old.host.virsh("start", "db")
    old.sheepctl("backup", "target", "add", "offsite", *LOCATION)
    old.sheepctl(
        "schedule", "add", "nightly", "*", "--at=2:00", "--keep-last=7", "--backup=offsite"
    )


def kill_second_run(old, after):
    # The site is lost when the first small disk has arrived, but not yet the large one.
    fill(old.host.mount / "db_data.raw")
    wait_for(lambda: old.stamp() > after + 2, BOOT_S, "the guest to write")
    points = old.host.files / "target/backups"
    with subprocess.Popen([*old.command, "schedule", "run", "nightly"]) as second_run:
        try:
            wait_for(lambda: len([*points.glob("*.point")]) > 3, BOOT_S, "another point")
        finally:
            second_run.kill()


def check_copy_beside_original(new):
    new.host.virsh("suspend", "db")
    assert "is running" in new.sheepctl("vm", "define", "db", "--overwrite", succeeds=False)
    new.sheepctl("vm", "restore", LOCATION[0], "db", *LOCATION[1:], "--name=test")
    new.sheepctl("vm", "define", "test")
    new.host.virsh("start", "test", "--paused")
    disks = re.findall(r"[\w-]+\.raw", new.host.virsh("domblklist", "test"))
    assert disks == ["test.raw", "test_data.raw"]
    assert "no schedule backs up test" in new.sheepctl("vm", "list")


def check_overwrite(new, first):
    new.host.virsh("destroy", "db")
    said = new.sheepctl("vm", "restore", LOCATION[0], "db", *LOCATION[1:], "--overwrite")
    new.sheepctl(*said.partition(": sheepctl ")[2].split())
    assert int(run("head", "-c12", new.host.mount / "db.raw")) == first
