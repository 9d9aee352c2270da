"""Disks in folders, as Proxmox VE and others lay them out: everything works for them, too."""

from __future__ import annotations

import json
import os
from pathlib import Path

import pytest

from e2e.mounted_cluster import Mounted, run
from e2e.soak import slow
from harness.prerequisites import needs

pytestmark = [slow, needs("qemu-img", "qemu-io")]

DISK = "images/100/vm-100-disk-0.raw"


@pytest.fixture
def disk(mounted: Mounted) -> Path:
    """A disk with some data, three levels deep."""
    run("mkdir", "-p", mounted.path / "images/100")
    path = mounted.path / DISK
    run("qemu-img", "create", path, "8G")
    run("qemu-io", "-f", "raw", "-c", "write -P 7 1M 64k", path)
    return path


def test_disks_in_use_get_snapshots_of_one_moment(mounted: Mounted) -> None:
    paths = [mounted.create(name, "1M") for name in ("db", "db-log")]
    with paths[0].open("r+b", buffering=0) as one, paths[1].open("r+b", buffering=0) as other:
        one.write(b"a")
        other.write(b"b")
        names = [path.name for path in paths]
        said = mounted.cluster.sheepctl("vdi", "snapshot", *names, "--tag", "both", "--json")
        one.write(b"later")
    made = [mounted.path / each["name"] for each in json.loads(said.stdout)["snapshots"]]
    assert [path.name for path in made] == ["db@both.raw", "db-log@both.raw"]
    assert [path.read_bytes().rstrip(b"\0") for path in made] == [b"a", b"b"]


def test_a_disk_in_a_folder_has_snapshots_clones_backups_and_a_trash(
    mounted: Mounted, disk: Path, tmp_path: Path
) -> None:
    ctl = mounted.cluster.sheepctl
    backup = tmp_path / "backup"
    ctl("vdi", "snapshot", DISK, "--tag", "daily")
    ctl("vdi", "clone", "images/100/vm-100-disk-0@daily", "images/101/vm-101-disk-0")
    ctl("vdi", "backup", "images/100/vm-100-disk-0@daily", str(backup))
    ctl("vdi", "restore", str(backup), "images/restored/disk")
    snapshot = disk.with_name("vm-100-disk-0@daily.raw")
    copies = ["images/101/vm-101-disk-0.raw", "images/restored/disk.raw"]
    for copy in copies:
        run("qemu-io", "-r", "-f", "raw", "-c", "read -P 7 1M 64k", mounted.path / copy)
    listed = json.loads(ctl("vdi", "list", "images/", "--json").stdout)
    assert sorted(each["name"] for each in listed) == [DISK, *copies]

    disk.unlink()
    snapshot.unlink()
    disk.parent.rmdir()
    ctl("trash", "restore", DISK)
    run("qemu-io", "-r", "-f", "raw", "-c", "read -P 7 1M 64k", disk)
    ctl("vdi", "rename", "images/", "old/images")
    assert (mounted.path / "old" / DISK).stat().st_size == 8 << 30
    assert os.listdir(mounted.path / "old") == ["images"]
    mounted.wait_healthy()
    ctl("cluster", "check", timeout_s=120)
    mounted.assert_replicas_agree("old/images/100/vm-100-disk-0")
