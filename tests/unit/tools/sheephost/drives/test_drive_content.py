"""What counts as blank on a device, and as a node's in a directory."""

import random
import shutil
import struct
import subprocess
import tarfile

import pytest

from e2e.soak import slow
from harness.paths import REPOSITORY
from sheephost.devices import devices, node_files
from sheephost.drives.drive_content import erase

MIB = 1 << 20
STORED = sorted((REPOSITORY / "tests/unit/storaged/offline").rglob("*.tar.xz"))


@pytest.fixture
def device(tmp_path, monkeypatch):
    monkeypatch.setenv("PATH", "/usr/sbin:/usr/bin:/sbin:/bin")
    with (tmp_path / "sdb").open("wb") as file:
        file.truncate(320 * MIB)
    yield tmp_path / "sdb"
    (tmp_path / "sdb").unlink()


def write_data(device, offset, length):
    with device.open("r+b") as file:
        file.seek(offset)
        file.write(random.Random(1).randbytes(length))


@pytest.mark.parametrize(("offset", "length"), [(0, 9), (99 * MIB, 2 * MIB), (319 * MIB, 9)])
def test_a_device_with_data_is_not_blank(machine, device, offset, length):
    assert devices.formatting(machine, device).is_harmless
    write_data(device, offset, length)
    assert not devices.formatting(machine, device).is_harmless


@slow
@pytest.mark.parametrize("maker", ["mkfs.ext4 -q", "mkfs.xfs -q", "mkswap"])
def test_a_device_that_wipefs_has_cleared_needs_no_consent(machine, device, maker):
    if not shutil.which(maker.split()[0]):
        pytest.skip(f"{maker} is not installed")
    subprocess.run([*maker.split(), device], check=True, capture_output=True)
    write_data(device, 2 * MIB, MIB)
    assert not devices.formatting(machine, device).is_harmless
    subprocess.run(["wipefs", "--all", "--quiet", device], check=True)
    assert devices.formatting(machine, device).is_harmless


UUID = bytes(range(1, 17))
# For formats whose tools are rarely installed: an offset, and the bytes around the magic number.
HEADERS = {
    "bcache": (4096, struct.pack("<3Q", 7, 8, 1), "c68573f64e1a45ca8265f57f48ba6d81", UUID),
    "F2FS": (1024, b"", "1020f5f2", struct.pack("<2H4I", 1, 15, 9, 3, 12, 9)),
    "VMFS": (MIB, b"", "0dd001c0", struct.pack("<I524x", 5) + b"49edf842-dcb35d37-b383-0021"),
    "GFS2": (65536, b"", "01161970", struct.pack(">I8xI4xI", 1, 100, 1801)),
    "RAID": (-65536, b"", "fc4e2ba9", struct.pack("<4I", 0, 90, 0, 0) + UUID),
    "a controller's RAID": (-512, b"", "de11de11", bytes(range(28)) + b"01.02.00"),
    "DRBD": (-4096, bytes(60), "8374026d", struct.pack(">5i", 96, -64, 257, -88, 4096)),
}


@pytest.mark.parametrize("name", HEADERS)
def test_a_header_counts_as_cleared_only_without_its_magic_number(machine, device, name):
    offset, before, digits, after = HEADERS[name]
    magic = bytes.fromhex(digits)
    for written, verdict in (magic, "it has DATA"), (bytes(len(magic)), f"it had {name},"):
        with device.open("r+b") as file:
            file.seek(offset % device.stat().st_size)
            file.write(before + written + after)
        assert verdict in devices.formatting(machine, device).what
    write_data(device, 0, 2 * MIB)
    assert not devices.formatting(machine, device).is_harmless


@slow
@pytest.mark.parametrize("archive", STORED, ids=lambda path: f"{path.parent.name}/{path.name}")
def test_all_files_of_each_format_are_known(machine, tmp_path, archive):
    with tarfile.open(archive) as stored:
        for member in filter(tarfile.TarInfo.isfile, stored):
            (tmp_path / member.name).parent.mkdir(parents=True, exist_ok=True)
            (tmp_path / member.name).touch()
    places = [file.parent for file in tmp_path.rglob("sheepfs.json")]
    assert places
    for place in places:
        erase(machine, place)
        assert list(place.iterdir()) == []


def test_other_files_stay_even_under_a_nodes_names(machine, tmp_path):
    others = ["log/syslog", "index/a", "packs/ab/cd", "tmp/mine/a", "metadata/key", "away/0"]
    for name in (*others, "sheepfs.json", "segments/0"):
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).touch()
    (tmp_path / "tables").symlink_to("away")
    erase(machine, tmp_path)
    assert all((tmp_path / name).exists() for name in others)
    assert not any(path.is_file() for path in node_files.own_entries(machine, tmp_path))
    assert not (tmp_path / "segments").exists()
