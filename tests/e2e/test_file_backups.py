"""Tools that trust `stat` copy changed disks and their snapshots on another host."""

import os
import shutil
import subprocess
from contextlib import suppress
from random import Random

import pytest

from e2e.soak import in_soak
from sheepctl.quickstart.processes import wait_for

MIB = 1 << 20
SIZE = 16 * MIB
DEADLINE_S = 120
BACKUPS = {
    # A disk's time may take a second step soon after a change. If tar sees that, it exits with 1.
    "tar": "tar -C $FROM --sparse -g state -cf $RUN.tar . || test $? = 1;"
    " tar -C out -G -xf $RUN.tar",
    "rsync": "rsync -a --sparse $FROM/ out/",
    "cp": "cp -au $FROM/. out/",
    "restic": "test -d repo || restic init; top=$PWD; (cd $FROM && restic -r $top/repo backup .)"
    " && rm -r out && restic restore latest --target out",
    "borg": "test -d repo || borg init -e none repo; top=$PWD;"
    " (cd $FROM && borg create --sparse $top/repo::$RUN .)"
    " && rm -r out && mkdir out && cd out && borg extract ../repo::$RUN",
}
"""Each brings `out` up to date with `$FROM`, and skips the files that look unchanged."""
SETTINGS = {"RESTIC_PASSWORD": "x", "RESTIC_REPOSITORY": "repo"}


class Disk:
    """A disk that stays open, as under a VM, and the bytes that each file must have."""

    def __init__(self, path):
        self.fd = os.open(path, os.O_RDWR | os.O_CREAT | os.O_EXCL)
        os.ftruncate(self.fd, SIZE)
        self.data = bytearray(SIZE)
        self._random = Random(0)

    def write(self, offset, size):
        self.data[offset : offset + size] = piece = self._random.randbytes(size)
        os.pwrite(self.fd, piece, offset)
        os.fsync(self.fd)


def back_up(tools, source, directory, run, expected):
    for tool in tools:
        (directory / tool / "out").mkdir(parents=True, exist_ok=True)
        env = os.environ | SETTINGS | {"FROM": str(source), "RUN": run, "HOME": str(directory)}
        subprocess.run(["sh", "-ec", BACKUPS[tool]], cwd=directory / tool, env=env, check=True)
        found = {path.name: path.read_bytes() for path in (directory / tool / "out").iterdir()}
        wrong = [name for name, data in expected.items() if found.get(name) != data]
        assert not wrong, f"{tool}, {run} run"


def wait_same_time(here, there):
    def is_same():
        return there.exists() and there.stat().st_mtime_ns == here.stat().st_mtime_ns

    wait_for(is_same, DEADLINE_S, "the other host to show the holder's time")


@in_soak
@pytest.mark.parametrize("tools", ["tar,rsync,cp", "restic,borg"])
def test_changed_disks_and_snapshots_are_copied_whole(mounted, tmp_path, tools):
    folder, tools = tools.replace(",", "-"), tools.split(",")
    if missing := [tool for tool in tools if not shutil.which(tool)]:
        pytest.skip(f"needs {' and '.join(missing)}")
    cluster, holder = mounted.cluster, tmp_path / "holder"
    cluster.mount(holder)
    (holder / folder).mkdir()
    here, source = holder / folder / "vm.raw", mounted.path / folder
    disk = Disk(here)
    expected = {"vm.raw": disk.data}

    def snapshot(tag):
        cluster.sheepctl("vdi", "snapshot", f"{folder}/vm@{tag}")
        expected[f"vm@{tag}.raw"] = bytes(disk.data)
        wait_for((source / f"vm@{tag}.raw").exists, DEADLINE_S, "the snapshot")

    try:
        for offset in (0, 4 * MIB, 8 * MIB):
            disk.write(offset, 64 << 10)
        snapshot("first")
        wait_same_time(here, source / "vm.raw")
        back_up(tools, source, tmp_path, "first", expected)

        subprocess.run(["fallocate", "--punch-hole", "--length", "8MiB", here], check=True)
        disk.data[: 8 * MIB] = bytes(8 * MIB)
        disk.write(8 * MIB, 4096)
        snapshot("trimmed")
        wait_same_time(here, source / "vm.raw")
        back_up(tools, source, tmp_path, "second", expected)

        if "restic" in tools:  # Only one case waits for a lock to expire.
            before = (source / "vm.raw").stat().st_mtime
            disk.write(8 * MIB, 4096)
            cluster.kill_mount(holder)
            wait_for(lambda: (source / "vm.raw").stat().st_mtime > before, DEADLINE_S, "a new time")
            back_up(tools, source, tmp_path, "third", expected)
    finally:
        cluster.kill_mount(holder)
        with suppress(OSError):
            os.close(disk.fd)
