"""Volumes that come and go in running virtual machines."""

from __future__ import annotations

import signal
from collections.abc import Iterator

import pytest
from botocore.exceptions import ClientError

from e2e.ebs.conftest import Ebs
from e2e.ebs.machines import (
    CONTROLLER,
    Machine,
    OtherHost,
    eventually,
    instances,
    other_service,
    running,
)
from e2e.libvirt import hypervisor
from e2e.libvirt.hypervisor import DISKS, Hypervisor
from e2e.soak import in_soak, slow

pytestmark = slow

DOMAIN_UUID = "6f0c2c1e-0000-4000-8000-000000000001"
DOMAIN_ID = "i-6f0c2c1e000040008"
DOMAIN = f"""
<domain type="qemu">
  <name>vm1</name>
  <uuid>{DOMAIN_UUID}</uuid>
  <memory unit="MiB">64</memory>
  <os><type arch="x86_64" machine="q35">hvm</type></os>
  <devices>
    <controller type="scsi" model="virtio-scsi"/>
    <controller type="usb" model="none"/>
    <memballoon model="none"/>
  </devices>
</domain>
"""


@pytest.fixture(scope="module")
def vm1(ebs: Ebs) -> Iterator[Machine]:
    """A virtual machine that the service knows."""
    with running(ebs, "vm1", *CONTROLLER) as machine:
        yield machine


def new_volume(ebs: Ebs) -> str:
    made = ebs.client().create_volume(AvailabilityZone="us-east-1a", Size=1)
    return str(made["VolumeId"])


def test_a_volume_is_attached_and_detached(ebs: Ebs, vm1: Machine) -> None:
    ec2, volume = ebs.client(), new_volume(ebs)
    where = {"VolumeId": volume, "InstanceId": vm1.ident, "Device": "/dev/sdf"}
    assert ec2.attach_volume(**where)["State"] == "attached"
    (shown,) = ec2.describe_volumes(VolumeIds=[volume])["Volumes"]
    assert (shown["State"], shown["Attachments"][0]["Device"]) == ("in-use", "/dev/sdf")
    with pytest.raises(ClientError, match=f"VolumeInUse.*{vm1.ident}"):
        ec2.delete_volume(VolumeId=volume)
    for _ in range(2):
        assert ec2.detach_volume(VolumeId=volume)["State"] == "detached"
        (shown,) = ec2.describe_volumes(VolumeIds=[volume])["Volumes"]
        assert (shown["State"], shown["Attachments"]) == ("available", [])
        ec2.attach_volume(**where)
    ec2.detach_volume(VolumeId=volume)
    ec2.delete_volume(VolumeId=volume)


def test_a_disk_in_use_grows_and_gets_the_limits_of_its_volume(ebs: Ebs, vm1: Machine) -> None:
    ec2 = ebs.client()

    def seen() -> tuple[int, int, int]:
        disk = vm1.disks()[volume]
        return disk["image"]["virtual-size"] >> 30, disk["iops"], disk["bps"] >> 20

    volume = ec2.create_volume(
        AvailabilityZone="us-east-1a", Size=1, VolumeType="gp3", Iops=500, Throughput=20
    )["VolumeId"]
    ec2.attach_volume(VolumeId=volume, InstanceId=vm1.ident, Device="/dev/sdf")
    assert seen() == (1, 500, 20)
    ec2.modify_volume(VolumeId=volume, Size=2, Iops=1000)
    assert seen() == (2, 1000, 20)
    ec2.modify_volume(VolumeId=volume, VolumeType="gp2")
    assert seen() == (2, 0, 0)
    assert (ebs.mounted.path / f"{volume}.raw").stat().st_size == 2 << 30
    ec2.detach_volume(VolumeId=volume)


def test_a_disk_that_its_user_gave_counts_as_attached(ebs: Ebs, vm1: Machine) -> None:
    ec2, volume = ebs.client(), new_volume(ebs)
    disk = f"file={ebs.mounted.path}/{volume}.raw,format=raw,if=virtio,cache=none"
    with running(ebs, "vm2", "-drive", disk) as vm2:
        (shown,) = ec2.describe_volumes(VolumeIds=[volume])["Volumes"]
        (found,) = shown["Attachments"]
        assert (found["InstanceId"], found["Device"]) == (vm2.ident, "virtio0")
        with pytest.raises(ClientError, match=f"VolumeInUse.*{vm2.ident}"):
            ec2.attach_volume(VolumeId=volume, InstanceId=vm1.ident, Device="/dev/sdf")
        with pytest.raises(ClientError, match="does not support hot"):
            ec2.detach_volume(VolumeId=volume)
        with pytest.raises(ClientError, match="-device virtio-scsi-pci,id=sheepfs"):
            ec2.attach_volume(VolumeId=new_volume(ebs), InstanceId=vm2.ident, Device="/dev/sdf")


@in_soak
def test_a_qemu_that_hangs_keeps_nobody_from_the_others(ebs: Ebs, vm1: Machine) -> None:
    ec2, volume = ebs.client(), new_volume(ebs)

    def status() -> str:
        found = ec2.describe_instance_status(InstanceIds=[vm2.ident], IncludeAllInstances=True)
        return str(found["InstanceStatuses"][0]["InstanceStatus"]["Status"])

    with running(ebs, "vm2", *CONTROLLER) as vm2:
        vm2.send(signal.SIGSTOP)
        eventually(lambda: status() == "impaired", "the silence to be seen")
        ec2.attach_volume(VolumeId=volume, InstanceId=vm1.ident, Device="/dev/sdf")
        vm2.send(signal.SIGCONT)
        eventually(lambda: status() == "ok", "QEMU to answer again")
    ebs.mounted.cluster.ebs.kill()
    ebs.start()
    eventually(lambda: instances(ebs), "the new service to find it")
    (disk,) = instances(ebs)[vm1.ident]["BlockDeviceMappings"]
    assert (disk["DeviceName"], disk["Ebs"]["VolumeId"]) == ("/dev/sdf", volume)
    ec2.detach_volume(VolumeId=volume)


@in_soak
def test_a_volume_goes_to_another_host_and_is_taken_back_when_that_dies(
    ebs: Ebs, vm1: Machine
) -> None:
    ec2, volume = ebs.client(), new_volume(ebs)
    other = OtherHost(ebs.mounted.cluster)
    with running(ebs, "far", *CONTROLLER, monitors=other.monitors) as far:
        where = {"VolumeId": volume, "InstanceId": far.ident, "Device": "/dev/sdf"}
        ec2.attach_volume(**where)
        ec2.modify_volume(VolumeId=volume, Size=2)
        assert far.disks()[volume]["image"]["virtual-size"] == 2 << 30
        with pytest.raises(ClientError, match=f"VolumeInUse.*{far.ident}"):
            ec2.attach_volume(VolumeId=volume, InstanceId=vm1.ident, Device="/dev/sdf")
        assert ec2.detach_volume(VolumeId=volume)["State"] == "detached"
        ec2.attach_volume(**where)
        far.end()
        other.die()
        assert ec2.detach_volume(**where, Force=True)["State"] == "detached"
        ec2.attach_volume(VolumeId=volume, InstanceId=vm1.ident, Device="/dev/sdf")
        ec2.detach_volume(VolumeId=volume)


@pytest.fixture(scope="module")
def libvirt(ebs: Ebs) -> Iterator[Hypervisor]:
    """A libvirt, in namespaces of its own, that has a virtual machine."""
    if reason := hypervisor.missing():
        pytest.skip(reason)
    mounted = ebs.mounted
    directory = mounted.path.parent
    host = Hypervisor(1, ["unshare", "--net"], "127.0.0.1", mounted.path, directory / "host1")
    try:
        host.start()
        (host.files / "vm1.xml").write_text(DOMAIN)
        host.virsh("define", "/mnt/host/vm1.xml")
        host.virsh("start", "--paused", "vm1")
        service = other_service(
            mounted.cluster, DISKS, "--libvirt", "qemu:///system", enter=host.enter()
        )
        yield host
        service.stop()
        host.virsh("destroy", "vm1")
    finally:
        host.end()


@in_soak
def test_libvirt_keeps_what_is_attached_to_its_machines(ebs: Ebs, libvirt: Hypervisor) -> None:
    ec2 = ebs.client()
    eventually(lambda: DOMAIN_ID in instances(ebs), "the machine to be found")
    volume = ec2.create_volume(AvailabilityZone="us-east-1a", Size=1, VolumeType="gp3", Iops=500)[
        "VolumeId"
    ]
    ec2.attach_volume(VolumeId=volume, InstanceId=DOMAIN_ID, Device="/dev/sdf")
    (shown,) = ec2.describe_volumes(VolumeIds=[volume])["Volumes"]
    assert (shown["State"], shown["Attachments"][0]["Device"]) == ("in-use", "/dev/sdf")
    assert f"{DISKS}/{volume}.raw" in libvirt.virsh("domblklist", "vm1", "--inactive")
    assert "total_iops_sec : 500" in libvirt.virsh("blkdeviotune", "vm1", "sda")
    with pytest.raises(ClientError, match=f"VolumeInUse.*{DOMAIN_ID}"):
        ec2.delete_volume(VolumeId=volume)
    ec2.modify_volume(VolumeId=volume, Size=2)
    assert str(2 << 30) in libvirt.virsh("domblkinfo", "vm1", "sda")
    assert ec2.detach_volume(VolumeId=volume)["State"] == "detached"
    assert "sda" not in libvirt.virsh("domblklist", "vm1", "--inactive")
    libvirt.virsh("destroy", "vm1")
    ec2.attach_volume(VolumeId=volume, InstanceId=DOMAIN_ID, Device="/dev/sdf")
    libvirt.virsh("start", "--paused", "vm1")
    assert f"{DISKS}/{volume}.raw" in libvirt.virsh("domblklist", "vm1")
    assert ec2.detach_volume(VolumeId=volume)["State"] == "detached"
    ec2.delete_volume(VolumeId=volume)
