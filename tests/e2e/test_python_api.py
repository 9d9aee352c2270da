"""`sheepfs.connect()` on a real cluster, beside a mount."""

from __future__ import annotations

import gc
import io
import os
import random
import re
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

import sheepfs
from e2e.mounted_cluster import Mounted
from e2e.soak import in_soak, slow
from sheepctl.quickstart.processes import wait_for
from sheepfs.metadata.catalog import Catalog
from sheepfs.net.router import Router

pytestmark = slow

REPOSITORY = Path(__file__).parents[2]
EXAMPLES = re.findall(
    r"```python\n(.*?)```", (REPOSITORY / "docs/reference/python.md").read_text(), re.S
)
MIB = 1 << 20


@pytest.fixture
def cluster(mounted: Mounted, monkeypatch: pytest.MonkeyPatch) -> Iterator[sheepfs.Connection]:
    options = mounted.cluster.options
    for option, value in zip(options[::2], options[1::2], strict=True):
        monkeypatch.setenv(f"SHEEPFS_{option[2:].upper()}", value)
    with sheepfs.connect() as connection:
        yield connection


def python(program: str, directory: Path | None = None) -> subprocess.CompletedProcess[str]:
    line = [sys.executable, "-c", program]
    return subprocess.run(
        line, cwd=directory, capture_output=True, text=True, timeout=120, check=False
    )


def test_the_examples_of_the_manual_run(
    cluster: sheepfs.Connection, mounted: Mounted, tmp_path: Path
) -> None:
    assert len(EXAMPLES) >= 6
    outputs = []
    for example in EXAMPLES:
        done = python(example, tmp_path)
        assert (done.returncode, done.stderr) == (0, ""), f"{done.stderr[-400:]!r}\n{example}"
        outputs.append(done.stdout)
    assert outputs[0].startswith(f"['vm1.raw', 'vm2.raw'] {20 << 30} Health(verdict=")
    for name in ("vm2.raw", "copy.raw", "vm3@first.raw"):
        with (mounted.path / name).open("rb") as file:
            assert file.read(6) == b"hello\0"
    assert cluster.vdi("data-copy.img").size == 64 * MIB


@in_soak
def test_mypy_sees_the_types_of_the_examples(tmp_path: Path) -> None:
    wrong = "import sheepfs\nsheepfs.connect().vdi('a').snapshot().clone('b').size.upper()\n"
    for number, example in enumerate([wrong, *EXAMPLES]):
        (tmp_path / f"example{number}.py").write_text(example)
    line = [sys.executable, "-m", "mypy", *map(str, tmp_path.iterdir())]
    done = subprocess.run(line, cwd=REPOSITORY, capture_output=True, text=True, check=False)
    (error,) = [line for line in done.stdout.splitlines() if ": error: " in line]
    assert '"int" has no attribute "upper"' in error


def test_a_disk_behaves_as_a_file_in_memory_does(
    cluster: sheepfs.Connection, mounted: Mounted
) -> None:
    chance, model = random.Random(0), io.BytesIO(bytes(MIB))
    with cluster.create_vdi("model", MIB).open("r+b") as file:
        for _ in range(60):
            position, length = chance.randrange(10 * MIB), chance.choice([0, 1, 5000, 3 * MIB + 1])
            assert file.seek(position) == model.seek(position)
            match chance.choice(["write", "write", "read", "readinto", "truncate", "line"]):
                case "write":
                    data = chance.randbytes(length)
                    assert file.write(memoryview(data)) == model.write(data)
                case "read":
                    assert file.read(length) == model.read(length)
                case "readinto":
                    ours, theirs = bytearray(length), bytearray(length)
                    assert (file.readinto(ours), ours) == (model.readinto(theirs), theirs)
                case "line":
                    assert file.readline(20_000) == model.readline(20_000)
                case _:
                    assert file.truncate() == position
                    model = io.BytesIO(model.getvalue()[:position].ljust(position, b"\0"))
                    model.seek(position)
            assert file.tell() == model.tell()
            assert file.seek(0, os.SEEK_END) == model.seek(0, os.SEEK_END)
    with pytest.raises(ValueError, match="closed file"):
        file.read(1)
    with cluster.vdi("model").open() as file:
        assert file.read() == model.getvalue()
        with pytest.raises(io.UnsupportedOperation):
            file.write(b"x")
    assert (mounted.path / "model").read_bytes() == model.getvalue()


@in_soak
def test_a_closed_connection_is_freed(cluster):
    """A program that connects for each job must not grow."""

    def job(name):
        with sheepfs.connect() as connection:
            disk = connection.create_vdi(name, MIB)
            with disk.open("r+b") as file:
                file.write(b"hello")
            with disk.open() as file:
                assert file.read(5) == b"hello"
            connection.quotas()
            connection.health()

    def count_clients():
        gc.collect()
        return sum(type(each) in (Catalog, Router) for each in gc.get_objects())

    job("first-job")
    clients = count_clients()
    job("second-job")
    assert count_clients() <= clients


def test_a_disk_has_one_writer_among_mounts_and_connections(
    cluster: sheepfs.Connection, mounted: Mounted
) -> None:
    path = mounted.create("shared", "1G")
    disk = cluster.vdi(path.name)
    with path.open("r+b", buffering=0) as mounts:
        mounts.write(b"mount")
        with pytest.raises(sheepfs.SheepError) as raised:
            disk.open("r+b")
        assert (raised.value.code, raised.value.holder) == ("in_use", mounted.holder("shared"))
    wait_for(lambda: disk.refresh().held_by is None, 30, "the mount to release it")
    file = disk.open("r+b")
    file.write(b"first")
    with path.open("r+b", buffering=0) as mounts, pytest.raises(OSError, match="busy"):
        mounts.write(b"mount")
    with sheepfs.connect() as other:
        with pytest.raises(sheepfs.SheepError, match="python-"):
            other.vdi(disk.id).open("r+b")
        assert other.vdi(disk.id).snapshot("meanwhile").open().read(5) == b"first"
        assert other.vdi(disk.id).unlock(holder=os.uname().nodename).taken_from
    for call in (lambda: file.write(b"late"), file.flush, file.close):
        with pytest.raises(sheepfs.FileError) as raised:
            call()
        assert raised.value.code == "fenced"
    assert file.closed


def test_a_program_that_forks_and_closes_nothing_loses_nothing(cluster: sheepfs.Connection) -> None:
    done = python("""
import os, sys, sheepfs
disk = sheepfs.connect().create_vdi("left", "1G")
file = disk.open("r+b")
file.write(b"before")
if not os.fork():
    for call in (disk.refresh, sheepfs.connect):
        try:
            call()
        except sheepfs.SheepError as error:
            print(error.code, file.closed, flush=True)
    sys.exit()
os.wait()
file.write(b" after")
""")
    assert (done.returncode, done.stdout) == (0, "closed True\ninvalid True\n"), done.stderr
    assert "Traceback" not in done.stderr
    disk = cluster.vdi("left")
    assert (disk.held_by, disk.record.clean) == (None, True)
    assert disk.open().read(12) == b"before after"


@in_soak
def test_many_snapshots_go_with_their_disk(cluster: sheepfs.Connection) -> None:
    """A real etcd limits the size of a transaction, and refuses one that names a key twice."""
    for now, count in ((True, 2), (False, 52)):
        disk = cluster.create_vdi("many", MIB)
        with disk.open("r+b"):
            for number in range(count):
                disk.snapshot(str(number))
        assert len(disk.delete(now=now, with_snapshots=True).deleted_snapshots) == count
    assert cluster.create_vdi("many", MIB).snapshots() == []


def test_a_connection_outlives_an_etcd_outage(
    cluster: sheepfs.Connection, mounted: Mounted
) -> None:
    def answers() -> bool:
        try:
            return bool(disk.refresh().held_by)
        except sheepfs.SheepError:
            return False

    disk = cluster.create_vdi("outage", "1G")
    with disk.open("r+b") as file:
        file.write(b"1")
        file.flush()
        mounted.cluster.etcd.kill()
        with pytest.raises(sheepfs.SheepError) as raised:
            cluster.vdis()
        assert (raised.value.code, raised.value.retry) == ("unavailable", True)
        file.write(b"2")
        file.flush()
        mounted.cluster.start_etcd()
        wait_for(answers, 60, "the connection to work again")
        file.write(b"3")
    assert disk.snapshot().open().read(3) == b"123"


def test_ctrl_c_ends_a_program_that_waits_for_frozen_nodes(
    cluster: sheepfs.Connection, mounted: Mounted
) -> None:
    program = """
import sheepfs
with sheepfs.connect() as cluster, cluster.create_vdi("stuck", "1G").open("r+b") as file:
    print(flush=True)
    input()
    try:
        print(flush=True)
        file.write(b"x")
    finally:
        print(flush=True)
"""
    pipes = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
    with subprocess.Popen([sys.executable, "-c", program], text=True, **pipes) as child:

        def has_ended() -> bool:
            child.send_signal(signal.SIGINT)
            return child.poll() is not None

        try:
            assert child.stdout.readline()
            for node in mounted.cluster.nodes.values():
                node.signal(signal.SIGSTOP)
            print(file=child.stdin, flush=True)
            assert child.stdout.readline()
            child.send_signal(signal.SIGINT)
            assert child.stdout.readline()
            wait_for(has_ended, 60, "the program to end")
            assert "KeyboardInterrupt" in child.stderr.read()
        finally:
            child.kill()
            for node in mounted.cluster.nodes.values():
                node.signal(signal.SIGCONT)
