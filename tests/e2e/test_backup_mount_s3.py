"""A mounted backup of an ext4 disk with 2 GiB of data, on a real S3 server."""

import os
import re
import struct
import subprocess
import threading
from contextlib import closing
from pathlib import Path
from random import Random
from types import SimpleNamespace

import pytest
import trio

from e2e.mounted_cluster import run, seconds
from e2e.soak import in_soak
from fakes.s3_proxy import S3Proxy
from fakes.waiting import BLOCKED_S
from harness.prerequisites import needs
from sheepfs.admin.backup.targets.repository import Repository
from sheepfs.admin.backup.targets.s3 import S3Store
from sheepfs.admin.backup.targets.sealing import Key
from unit.sheepfs.admin.backup.targets.in_memory import back_up
from unit.sheepfs.admin.backup.targets.mounted_target import SHEEPCTL, mount_command, needs_fuse

pytestmark = [in_soak, needs_fuse, needs("mkfs.ext4", "debugfs", "partx")]

RUNBOOK = Path(__file__).parents[2] / "docs/operation/runbooks/open-backup.md"
MIB = 1 << 20
DATA_MIB, DISK_MIB = 2048, 2560
FSTAB = "/dev/vda1 / ext4 defaults 0 1\n"
LONG_S = 1200


class RawFile:
    """As much of an `Image` as a full backup needs."""

    def __init__(self, file):
        self._fd = file.fileno()
        self.size = os.fstat(self._fd).st_size

    async def read(self, offset, length):
        return os.pread(self._fd, length, offset)

    async def extents(self):
        zeros = bytes(MIB)
        for start in range(0, self.size, MIB):
            if await self.read(start, MIB) != zeros:
                yield start, start + MIB


def make_disk(folder):
    """Return a disk with one partition, whose files do not compress."""
    root, image, random = folder / "root", folder / "disk.raw", Random(0)
    (root / "etc").mkdir(parents=True)
    (root / "etc/fstab").write_text(FSTAB)
    noise = random.randbytes(17 * MIB)
    for number in range(DATA_MIB // 16):
        (root / f"file{number}").write_bytes(noise[number : number + 16 * MIB])
    partition = struct.pack("<4xB3xII", 0x83, MIB // 512, (DISK_MIB - 1) * MIB // 512)
    image.write_bytes((bytes(446) + partition).ljust(510, b"\0") + b"\x55\xaa")
    os.truncate(image, DISK_MIB * MIB)
    options = ("-q", "-F", "-d", root, "-E", f"offset={MIB},nodiscard")
    run("mkfs.ext4", *options, image, f"{DISK_MIB - 1}M", timeout_s=LONG_S)
    run("rm", "-r", root)
    return image


@pytest.fixture(scope="module")
def backup(s3_server, tmp_path_factory):
    folder, url, key = tmp_path_factory.mktemp("ext4"), s3_server.new_url(), Key.generate()
    image = make_disk(folder)
    (folder / "key").write_text(key.text)
    (folder / "points").mkdir()
    with closing(S3Store(url, s3_server.admin)) as store, pytest.MonkeyPatch.context() as patch:
        repository = Repository(store, key)
        trio.run(repository.create)
        with image.open("rb") as file:
            point, _ = trio.run(back_up, repository, RawFile(file))
        patch.setenv("AWS_ACCESS_KEY_ID", s3_server.admin.access_key)
        patch.setenv("AWS_SECRET_ACCESS_KEY", s3_server.admin.secret_key)
        options = ("--key-file", folder / "key", "--endpoint", s3_server.admin.endpoint)
        yield SimpleNamespace(
            image=image,
            file=folder / "points" / f"{point.id}.raw",
            mount=(url, folder / "points", *options),
            restore=(*SHEEPCTL, "backup", "restore", url, point.id, *options),
        )
        store.delete([each.name for each in store.list("")])


@pytest.fixture
def proxy(s3_server):
    with S3Proxy(s3_server.port) as proxy:
        yield proxy


def test_the_runbook_fetches_under_5_percent_for_one_file(backup, proxy, tmp_path):
    script = re.search(r"    point=.*\n((?:    .*\n)+)", RUNBOOK.read_text())[1]
    with mount_command(*backup.mount, "--endpoint", proxy.endpoint):
        subprocess.run(["sh", "-ec", f"point={backup.file}\n{script}"], cwd=tmp_path, check=True)
    assert (tmp_path / "fstab").read_text() == FSTAB
    print(f"fetched {proxy.moved_bytes / MIB:.1f} MiB")
    assert proxy.moved_bytes < 0.05 * DATA_MIB * MIB


def test_a_whole_read_is_identical_in_bounded_memory(backup, tmp_path, record_stall):
    copy = tmp_path / "copy.raw"

    def mount_and_copy():
        with mount_command(*backup.mount) as command:
            files = f"if={backup.file}", f"of={copy}"
            run("dd", *files, "bs=1M", "conv=sparse,fsync", timeout_s=LONG_S)
            status = Path(f"/proc/{command.pid}/status").read_text()
        peak_mib = int(re.search(r"VmHWM:\s*(\d+)", status)[1]) >> 10
        print(f"peak memory: {peak_mib} MiB")
        assert peak_mib < 600

    copy_s = seconds(mount_and_copy)
    run("cmp", backup.image, copy, timeout_s=LONG_S)
    copy.unlink()
    restore_s = seconds(lambda: run(*backup.restore, "--file", copy, timeout_s=LONG_S))
    copy.unlink()
    record_stall("copying a mounted point, beside twice its restore", copy_s, 2 * restore_s)


def test_a_silent_server_fails_the_read_and_does_not_hold_up_the_end(backup, proxy, capfd):
    is_over = threading.Event()

    def hang(_request):
        is_over.wait(BLOCKED_S)

    with (
        mount_command(*backup.mount, "--endpoint", proxy.endpoint, "--timeout=10") as command,
        backup.file.open("rb") as file,
    ):
        proxy.rule = hang
        with pytest.raises(OSError, match="Input/output error"):
            file.read(MIB)
    is_over.set()
    assert command.returncode == 0
    assert capfd.readouterr().err.count("has not answered within 10 s") == 1
