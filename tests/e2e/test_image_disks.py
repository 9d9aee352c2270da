"""sheepctl on qcow2 disks in a real mount: each advised command is pasted, and qemu-img judges."""

from __future__ import annotations

import json
import re
import shlex
import subprocess
from pathlib import Path

import pytest

from e2e.mounted_cluster import Mounted, run
from e2e.soak import in_soak
from fakes.waiting import DEADLINE_S
from sheepctl.quickstart.processes import wait_for

pytestmark = in_soak

MIB = 1 << 20
_ADVICE = re.compile(r": ((?:qemu-img|mkdir|\(cd) .*)")


class Admin:
    def __init__(self, mounted: Mounted, scratch: Path) -> None:
        self.sheepctl = mounted.cluster.sheepctl
        self.mount = mounted.path
        self.scratch = scratch
        self.own_folders = str(mounted.path), str(scratch)

    def shell(self, line: str) -> None:
        subprocess.run(line, shell=True, check=True, cwd=self.mount)

    def create(self, name: str, image_format: str = "qcow2", options: str = "") -> None:
        self.shell(f"qemu-img create -q -f {image_format} {options} {name} 8M")
        if "-b" not in options:
            self.shell(f"qemu-io -f {image_format} -c 'write -q -P 7 0 1M' {name}")

    def follow(self, *words: object, choice: int = 0) -> None:
        """Run a command that must be refused, and paste one of the commands that it advises."""
        done = self.sheepctl(*map(str, words), check=False)
        assert done.returncode == 2, done
        advice = _ADVICE.findall(done.stderr)[choice]
        paths = [word for word in shlex.split(advice) if word.startswith("/")]
        assert all(path.startswith(self.own_folders) for path in paths), advice
        subprocess.run(advice, shell=True, check=True, cwd=self.scratch)

    def check(self, file: str | Path, image_format: str, mib: int = 8) -> None:
        path = self.mount / file
        wait_for(path.exists, DEADLINE_S, f"the mount to show {file}")
        run("qemu-io", "-r", "-f", image_format, "-c", "read -q -P 7 0 1M", path)
        info = subprocess.check_output(
            ["qemu-img", "info", "--output=json", "-f", image_format, path]
        )
        assert json.loads(info)["virtual-size"] == mib * MIB


@pytest.fixture
def admin(mounted: Mounted, tmp_path: Path) -> Admin:
    made = Admin(mounted, tmp_path)
    made.create("web.qcow2")
    return made


def test_the_advised_commands_give_the_guest_what_was_asked(admin: Admin, tmp_path: Path) -> None:
    admin.create("top.qcow2", options="-b web.qcow2 -F qcow2")
    admin.create("split.qcow2", options="-o data_file=data.img")
    admin.create("old.vmdk", "vmdk")
    admin.sheepctl("vdi", "snapshot", "top.qcow2@a")
    admin.follow("vdi", "export", "top.qcow2@a", tmp_path / "a b.vmdk")
    admin.check(tmp_path / "a b.vmdk", "vmdk")
    admin.follow("vdi", "clone", "top.qcow2", "a/top")
    admin.check("a/top.qcow2", "qcow2")
    admin.follow("vdi", "clone", "split.qcow2", "whole")
    admin.check("whole.qcow2", "qcow2")
    admin.follow("vdi", "rename", "top.qcow2", "b/")
    admin.sheepctl("vdi", "rename", "top.qcow2", "b/")
    admin.check("b/top.qcow2", "qcow2")
    admin.follow("vdi", "rename", "whole.qcow2", "c/whole.raw")
    admin.check("c/whole.raw", "raw")
    admin.follow("vdi", "resize", "web.qcow2", "+8M")
    admin.check("web.qcow2", "qcow2", 16)
    assert "its guest sees 16 MiB" in admin.sheepctl("vdi", "info", "web.qcow2").stdout
    admin.follow("vdi", "resize", "web.qcow2", "12M", "--shrink")
    admin.check("web.qcow2", "qcow2", 12)
    admin.follow("vdi", "resize", "old.vmdk", "16M")
    admin.check("old.vmdk.raw", "raw")
    admin.sheepctl("vdi", "import", str(tmp_path / "a b.vmdk"), "imported")
    admin.follow("vdi", "import", tmp_path / "a b.vmdk", "imported.qcow2", "--exact")
    admin.check("imported.qcow2", "qcow2")
    admin.follow("vdi", "create", "d/new.qcow2", "8M", "--exact")
    run("qemu-img", "check", "-f", "qcow2", admin.mount / "d/new.qcow2")


def test_a_raw_disk_with_a_forged_header_is_resized_and_exported(
    admin: Admin, tmp_path: Path
) -> None:
    admin.create("vm.img", options="-b web.qcow2 -F qcow2")
    admin.follow("vdi", "resize", "vm.img", "16M", choice=1)
    assert (admin.mount / "vm.img").stat().st_size == 16 * MIB
    admin.sheepctl("vdi", "snapshot", "vm.img@a")
    admin.follow("vdi", "export", "vm.img@a", tmp_path / "out.qcow2", choice=1)
    run("qemu-img", "compare", "-f", "raw", admin.mount / "vm.img", tmp_path / "out.qcow2")


def test_a_restored_qcow2_disk_is_named_as_one(admin: Admin, tmp_path: Path) -> None:
    admin.sheepctl(
        "backup", "target", "add", "far", str(tmp_path / "far"), "--key-file", str(tmp_path / "key")
    )
    admin.sheepctl("backup", "run", "far", "web.qcow2")
    restore = "backup", "restore", "far", "web.qcow2"
    admin.sheepctl(*restore, "--name", "restored")
    admin.check("restored.qcow2", "qcow2")
    admin.sheepctl(*restore, "--file", str(tmp_path / "out.raw.qcow2"))
    admin.follow(*restore, "--file", tmp_path / "out.raw")
    admin.check(tmp_path / "out.raw", "raw")
    admin.sheepctl("vdi", "snapshot", "web.qcow2@a")
    admin.sheepctl("vdi", "backup", "web.qcow2@a", str(tmp_path / "full"))
    admin.sheepctl("vdi", "restore", str(tmp_path / "full"), "again.qcow2")
    admin.check("again.qcow2", "qcow2")
    admin.sheepctl("vdi", "delete", "again.qcow2")
    admin.sheepctl("trash", "restore", "again.qcow2", "--name", "back.qcow2")
    admin.check("back.qcow2", "qcow2")
