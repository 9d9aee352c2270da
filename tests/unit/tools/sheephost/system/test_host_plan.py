"""The steps that make a host a member, and the disks that they may use."""

import os
import shutil
import subprocess
from pathlib import Path
from uuid import uuid4

import pytest

from fakes.machine import FakeMachine
from sheepfs.core.errors import UsageError
from sheepfs.identity.files import KEY
from sheephost.machine.machine import Machine
from sheephost.plan.steps import do_pending
from sheephost.system import enrollment, host_etcd, host_plan
from sheephost.system.host_plan import check_address, own_address


class WithDiskTools(FakeMachine):
    """Lets the real programs read and format its disks, which are plain files."""

    def execute(self, line, environment=None):
        if line[0] in ("wipefs", "mkfs.ext4", "blkid"):
            return Machine.execute(self, line)
        return super().execute(line)

    def execute_apart(self, line, given, patience_s):
        if line[:2] == ["cryptsetup", "luksDump"]:
            return Machine.execute_apart(self, line, given, patience_s)
        return super().execute(line)


@pytest.fixture
def machine(tmp_path):
    return WithDiskTools(tmp_path / "host")


@pytest.fixture
def disk(machine, monkeypatch):
    monkeypatch.setenv("PATH", "/usr/sbin:/usr/bin:/sbin:/bin")
    if shutil.which("wipefs") is None:
        pytest.skip("wipefs is not installed")
    return machine.add_device("sdb")


@pytest.mark.parametrize("text", ["host1", "127.0.0.1", "0.0.0.0", "::1", "10.0.0", ""])
def test_an_address_at_which_nobody_else_reaches_a_host_is_refused(text: str) -> None:
    with pytest.raises(UsageError):
        check_address(text)


def test_a_host_knows_its_own_address(machine):
    assert own_address(machine, ["10.0.0.7", "10.0.0.1"]) == "10.0.0.1"
    assert own_address(machine, ["10.0.0.7"]) is None
    assert own_address(Machine(machine.root), ["127.0.0.2", "127.0.0.1"]) == "127.0.0.1"


def label(disk: Path) -> str:
    found = subprocess.run(["e2label", disk], capture_output=True, text=True, check=False)
    return found.stdout.strip()


def test_an_empty_disk_is_formatted_once(machine, disk):
    for _ in range(2):
        host_plan.use_disk(machine, disk)
        assert label(disk) == host_plan.LABEL
    assert machine.fstab.read_text().count("ext4") == 1


def test_a_disk_with_signatures_of_two_kinds_is_left_alone(machine, disk):
    """What blkid says of it is nothing."""
    subprocess.run(["mkfs.ext4", "-q", "-L", "photos", disk], check=True)
    with disk.open("r+b") as file:
        # Of this kind, every version of blkid checks only the magic.
        file.seek(64 << 10)
        file.write(b"ReIsEr4")
    assert not subprocess.run(["blkid", "-p", disk], capture_output=True, check=False).stdout
    with pytest.raises(UsageError, match="ext4 photos"):
        host_plan.use_disk(machine, disk)
    assert label(disk) == "photos"


def test_a_locked_disk_is_told_to_be_unlocked(machine, disk):
    if shutil.which("cryptsetup") is None:
        pytest.skip("cryptsetup is not installed")
    line = "cryptsetup luksFormat -q --pbkdf pbkdf2 --pbkdf-force-iterations 1000 --key-file -"
    subprocess.run([*line.split(), disk], input=b"the administrator's", check=True)
    with pytest.raises(UsageError, match=r"is encrypted.*cryptsetup open"):
        host_plan.use_disk(machine, disk)


def test_the_data_of_a_node_is_not_covered_by_a_disk(machine, disk):
    machine.write(machine.first_place / "sheepfs.json", "{}")
    with pytest.raises(UsageError, match="joined without --drive"):
        host_plan.use_disk(machine, disk)
    assert label(disk) == ""


def test_another_disk_than_the_one_in_use_is_not_taken_for_it(machine, disk):
    """After `sheepctl leave` the old disk is still mounted, and the new one is to be used."""
    old = machine.device_number(machine.add_device("sda"))
    machine.mounted_device = {machine.first_place: old}.get
    step, _ = host_plan.storage_steps(machine, disk, machine.first_place)
    assert not step.is_done()
    with pytest.raises(UsageError, match=f"another drive is mounted at {machine.first_place}"):
        host_plan.use_disk(machine, disk)
    link = machine.root / "link"
    link.symlink_to(machine.first_place)
    with pytest.raises(UsageError, match=f"another drive is mounted at {link}"):
        host_plan.use_disk(machine, disk, link)
    assert label(disk) == ""


def test_an_unlocked_disk_whose_mapping_has_no_device_file_is_not_in_use(machine, disk):
    number = machine.device_number(disk)
    holder = machine.sysfs / f"dev/block/{os.major(number)}:{os.minor(number)}/holders/dm-0"
    machine.write(holder / "dm/uuid", "CRYPT-LUKS2")
    machine.write(holder / "dm/name", f"sheepfs-{uuid4()}")
    assert not host_plan.is_used(machine, disk, machine.first_place)


def test_a_disk_does_not_take_the_place_of_one_that_is_away(machine, disk):
    machine.write(machine.fstab, f"UUID=other {machine.first_place} ext4 nofail 0 2\n")
    with pytest.raises(UsageError, match="has another drive at"):
        host_plan.use_disk(machine, disk)
    assert label(disk) == ""


def step_of(machine, what, mount=Path("/mnt/vdis")):
    """Return one step of a host that keeps metadata, and has its certificate."""
    plan = host_plan.HostPlan("default", ["10.0.0.1"], None, mount)
    steps = host_plan.steps(machine, plan, "10.0.0.1", None, [])
    return next(step for step in steps if what in step.what)


def test_without_the_package_etcd_gets_its_drop_in_until_it_ends(machine):
    drop_in = machine.local_units / host_etcd.DROP_IN
    do_pending([step_of(machine, "at boot")])
    assert "Restart=on-failure" in drop_in.read_text()
    host_etcd.end(machine)
    assert not drop_in.exists()


@pytest.mark.parametrize("whose", [0, 1], ids=["operator", "package"])
def test_a_drop_in_of_others_is_neither_hidden_nor_removed(machine, whose):
    drop_ins = [directory / host_etcd.DROP_IN for directory in machine.unit_dirs]
    machine.write(drop_ins[whose], "theirs")
    do_pending([step_of(machine, "at boot")])
    assert not drop_ins[1 - whose].exists()
    host_etcd.end(machine)
    assert drop_ins[whose].read_text() == "theirs"


@pytest.mark.parametrize("address", ["10.0.0.1", None])
def test_only_a_host_that_keeps_metadata_exports_it(machine, address):
    plan = host_plan.HostPlan("default", ["10.0.0.1"], None, Path("/mnt"), is_witness=True)
    planned = [step.what for step in host_plan.steps(machine, plan, address, None, [])]
    assert ("hourly metadata exports" in planned) == bool(address)


def test_the_mount_is_at_the_real_path(machine, tmp_path, monkeypatch):
    (tmp_path / "link").symlink_to(tmp_path / "real")
    monkeypatch.chdir(tmp_path)
    step = step_of(machine, "the mount", Path("link/vdis"))
    assert step.what == f"the mount at {tmp_path}/real/vdis"


def test_a_key_that_was_written_but_not_shared_is_shared_by_the_next_try(machine):
    enrollment.make_authority(machine, "default", "10.0.0.1")
    step = step_of(machine, "certificate")
    (machine.identity_dir / KEY).chmod(0o600)
    assert not step.is_done()
    step.do()
    assert step.is_done()
