"""A data directory's device class, from a sysfs that the test makes."""

import os

import pytest

from storaged.membership.device_class import detect_class
from storaged.membership.drive_report import identify_drive


class Host:
    def __init__(self, root):
        self.root, self.sysfs = root, root / "sys"
        self.data = root / "my disk" / "data"
        for folder in (self.data, self.sysfs / "class/block", self.sysfs / "dev/block"):
            folder.mkdir(parents=True)

    def device(self, path, files, below=()):
        device = self.sysfs / "devices" / path
        (device / "slaves").mkdir(parents=True)
        (self.sysfs / "class/block" / device.name).symlink_to(device)
        for name, content in files.items():
            (device / name).parent.mkdir(exist_ok=True)
            (device / name).write_text(f"{content}\n")
        for other in below:
            (device / "slaves" / other).symlink_to(self.sysfs / "class/block" / other)

    def detect(self, device=None, source="tmpfs"):
        if device:
            number = self.data.stat().st_dev
            link = self.sysfs / f"dev/block/{os.major(number)}:{os.minor(number)}"
            link.symlink_to(self.sysfs / "class/block" / device)
        mounts = self.root / "mounts"
        mounts.write_text(
            "1 0 8:1 / / rw - ext4 /dev/sda1 rw\n"
            f"2 1 0:9 / {self.root}/my\\040disk rw - x {source} rw\n"
        )
        return detect_class(self.data, self.sysfs, mounts)


@pytest.fixture
def host(tmp_path):
    host = Host(tmp_path)
    host.device("sda", {"queue/rotational": 1})
    host.device("sda/sda1", {"partition": 1})
    host.device("nvme0n1", {"queue/rotational": 0})
    host.device("md0", {"queue/rotational": 0}, ["nvme0n1", "sda1"])
    host.device("dm-0", {"queue/rotational": 0, "dm/name": "slow"}, ["md0"])
    host.device("dm-1", {"queue/rotational": 1, "dm/name": "fast"}, ["nvme0n1"])
    host.device("odd", {})
    return host


@pytest.mark.parametrize("device", ["sda", "sda1", "md0", "dm-0"])
def test_one_rotating_drive_makes_a_hard_disk(host, device):
    assert host.detect(device) == "hdd"


@pytest.mark.parametrize("device", ["nvme0n1", "dm-1", "odd", None])
def test_all_else_is_an_ssd(host, device):
    assert host.detect(device) == "ssd"


def test_a_file_system_without_a_device_number_is_found_among_the_mounts(host):
    assert host.detect(source="/dev/sda1") == host.detect(source="/dev/mapper/slow") == "hdd"
    assert host.detect(source="/dev/mapper/fast") == "ssd"


def test_each_drive_below_a_directory_is_identified(host):
    host.device("sdb", {"device/model": "Big   Drive ", "device/vpd_pg80": "\0X\0$  ZA12"})
    host.device("sdb/sdb1", {"partition": 1})
    host.device("vda", {"serial": "V1"})
    host.device("md1", {}, ["sdb1", "vda"])
    host.detect()
    assert identify_drive(host.data, host.sysfs, host.root / "mounts") == {}
    host.detect("md1")
    found = identify_drive(host.data, host.sysfs)
    assert found == {"device": "/dev/sdb, /dev/vda", "model": "Big Drive, ?", "serial": "ZA12, V1"}
