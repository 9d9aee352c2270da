"""The busy neighbours of `tools/bench neighbours`, and the cluster that they run on."""

from __future__ import annotations

import ctypes
import json
import os
import shutil
import subprocess
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, suppress
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, NamedTuple

import sheepfs
from benchmarks.machine_counters import read_counters
from benchmarks.quiet_disk import Span
from benchmarks.workloads import Testbed
from sheepctl.quickstart.local_cluster import LocalCluster
from sheepctl.quickstart.processes import StartError, wait_for
from sheepfs.core.geometry import OBJECT_SIZE

GIB = 1 << 30
THIN_BYTES = 100 * GIB
PIECES, PIECE_BYTES = 1600, 32 << 10
"""The data of the thin disk. The pieces are evenly spread, so each is in another object."""
WARM_UP = 0.25
"""For this share of a run's length, a writer first fills the queues. The median leaves it out."""
POLL_S = 0.05
PATIENCE_S = 300.0
MOUNT_NICE = -10
"""About ten times a node's weight, which systemd/sheepfs-mount@.service gives a mount."""


class Host(Testbed):
    """A cluster with one node in each of the directories `drives`.

    Attributes:
        busy_mount: where the neighbour's disks are. The quiet disk is always in `near`.
    """

    def __init__(
        self, directory: Path, drives: Sequence[Path], size_bytes: int, second_mount: bool = False
    ) -> None:
        self._drives = drives
        self._connection: sheepfs.Connection | None = None
        super().__init__(directory, size_bytes, THIN_BYTES, node_count=len(drives))
        self.busy_mount = self.far if second_mount else self.near

    def enter(self, name: str) -> list[str]:
        return []

    def node_directory(self, number: int) -> Path:
        return self._drives[number - 1] / f"node{number}"

    def start(self) -> None:
        LocalCluster.start(self)
        self.sheepctl("scrub", "pause")
        self.mount(self.near)
        self.mount(self.busy_mount)
        for mount in self.mounts.values():
            assert mount.pid, "the mount has just started"
            raise_weight(mount.pid)
        self._connection = sheepfs.connect(self.etcd_address, self.cluster)

    def disconnect(self) -> None:
        """Release the disks and close the connection, before the cluster is destroyed."""
        self.detach_all()
        if self._connection:
            self._connection.close()

    @property
    def api(self) -> sheepfs.Connection:
        """For work that is timed, because the start of sheepctl would count as part of it."""
        assert self._connection, "the cluster has not been started"
        return self._connection

    @property
    def slow_drives(self) -> list[Path]:
        """The drives that are emulated."""
        return [drive for drive in self._drives if drive.is_mount()]

    @contextmanager
    def temporary(self, size_bytes: int, how: str) -> Iterator[sheepfs.Vdi]:
        """Yield a new disk that fio has filled with the options `how`, and that a VM holds."""
        objects = self.total("objects")
        path = self.make(self.busy_mount / f"temporary{next(self._numbers)}.raw", size_bytes)
        self.attach(path)
        _fio(path, f"{how} --refill_buffers --end_fsync=1")
        yield self.api.vdi(path.name)
        self.detach_all()
        wait_for(lambda: not self.api.vdi(path.name).held_by, PATIENCE_S, "the disk to be released")
        self.api.delete_vdi(path.name, now=True, with_snapshots=True)
        wait_for(lambda: self.total("objects") <= objects, PATIENCE_S, "the space to be freed")

    def busy(self, name: str = "busy") -> Path:
        """Return a full disk of the neighbour."""
        return self.full(name, mount=self.busy_mount)

    def total(self, field: str) -> int:
        """Return the sum of a field of `NodeStatus`. The metrics would be up to a second old."""
        nodes = self._connection.nodes() if self._connection else []
        return sum(getattr(node, field) or 0 for node in nodes)

    def settle(self) -> None:
        """Let the last run's backlog drain, and empty the caches, so that all runs begin alike."""
        self.wait_idle()
        for drive in set(self._drives):
            subprocess.run(["sync", "--file-system", drive], check=True)
        # The machine's own drive may never be idle: other programs use it too.
        slow = self.slow_drives

        def is_idle() -> bool:
            before = [read_counters(drive).written_bytes for drive in slow]
            time.sleep(2 * POLL_S)
            return before == [read_counters(drive).written_bytes for drive in slow]

        wait_for(is_idle, PATIENCE_S, "the drives to become idle")
        self.evict()


def raise_weight(pid: int) -> None:
    """Give a mount or etcd its share of the processors under systemd. It needs root."""
    with suppress(PermissionError, FileNotFoundError):
        os.setpriority(os.PRIO_PROCESS, pid, MOUNT_NICE)
        # Where Linux groups processes by session, only the session's value counts; see sched(7).
        Path(f"/proc/{pid}/autogroup").write_text(str(MOUNT_NICE))


class PlainFiles(Host):
    """The reference: the disks are files on one drive."""

    def start(self) -> None:
        self.nodes.clear()
        self.near.mkdir(parents=True)


class Work(NamedTuple):
    """What a neighbour did: its rate in its own unit, and when it was at work."""

    rate: float
    spans: list[Span]


Job = Callable[[float], Work]
"""Works for so many seconds, or as long as it needs if its amount of work is fixed."""


def _fio(path: Path, options: str) -> dict[str, Any]:
    line = ["fio", "--name=busy", f"--filename={path}", "--ioengine=libaio", "--direct=1"]
    line += ["--thread", "--randrepeat=0", "--output-format=json", *options.split()]
    output = subprocess.run(line, check=True, stdout=subprocess.PIPE, text=True).stdout
    return dict(json.loads(output[output.index("{") :])["jobs"][0])


def _timed_fio(path: Path, side: str, options: str, seconds: float) -> tuple[float, Span]:
    """Return the megabytes that fio has moved, and when."""
    report = _fio(path, f"{options} --runtime={max(1, 1000 * seconds):.0f}ms")[side]
    ended = time.monotonic()
    return report["io_bytes"] / 1e6, (ended - report["runtime"] / 1000, ended)


def _in_rounds(host: Host, once: Callable[[float], tuple[float, Span]], seconds: float) -> Work:
    """Repeat a pass over a disk until the time is used up, each time with empty caches."""
    amount, elapsed_s, spans = 0.0, 0.0, []
    while elapsed_s < 0.9 * seconds:
        host.evict()
        moved, (began, ended) = once(seconds - elapsed_s)
        amount += moved
        elapsed_s += ended - began
        spans.append((began, ended))
    return Work(amount / elapsed_s, spans)


@contextmanager
def _writer(options: str, host: Host) -> Iterator[Job]:
    path = host.busy()

    def job(seconds: float) -> Work:
        # The rate counts all writes until they are durable. The mount's cache holds seconds of a
        # slow drive's work, so a rate without the flush would mostly show how that cache fills.
        durably = f"{options} --time_based --norandommap --end_fsync=1"
        warm_up_s = WARM_UP * seconds
        moved, (began, ended) = _timed_fio(path, "write", durably, warm_up_s + seconds)
        return Work(moved / (ended - began), [(began + warm_up_s, began + warm_up_s + seconds)])

    yield job


@contextmanager
def _reader(host: Host) -> Iterator[Job]:
    host.attach(path := host.busy())
    once = partial(_timed_fio, path, "read", "--rw=randread --bs=4k --iodepth=256")
    yield partial(_in_rounds, host, once)
    host.detach_all()


def _ask(qemu: subprocess.Popen[bytes], command: str, arguments: object = None) -> Any:
    """Run a QMP command. There is no timeout, because a slow disk can freeze QEMU's monitor."""
    assert qemu.stdin is not None
    assert qemu.stdout is not None
    qemu.stdin.write(json.dumps({"execute": command, "arguments": arguments or {}}).encode())
    qemu.stdin.flush()
    for reply in map(json.loads, qemu.stdout):
        if "error" in reply:
            raise StartError(f"QEMU refuses {command}: {reply['error']['desc']}")
        if "return" in reply:
            return reply["return"]
    raise StartError("QEMU has ended")


def _copy_once(qemu: subprocess.Popen[bytes], kind: str, seconds: float) -> tuple[float, Span]:
    """Run a block job until it has copied the disk, or the time is over."""
    began = time.monotonic()
    options = {"device": "source", "target": "target", "sync": "full", "auto-dismiss": False}
    _ask(qemu, f"blockdev-{kind}", {"job-id": "job", **options})
    while True:
        time.sleep(POLL_S / 2)
        (job,), ended = _ask(qemu, "query-jobs"), time.monotonic()
        if "error" in job:
            raise StartError(f"QEMU's {kind} job failed: {job['error']}")
        is_over = ended - began >= seconds and job["current-progress"]
        if is_over or job["status"] in ("ready", "concluded"):
            break
    with suppress(StartError):  # QEMU refuses if the job has ended by itself.
        _ask(qemu, "job-cancel", {"id": "job"})
    wait_for(lambda: _ask(qemu, "query-jobs")[0]["status"] == "concluded", PATIENCE_S, kind)
    _ask(qemu, "job-dismiss", {"id": "job"})
    return job["current-progress"] / 1e6, (began, ended)


@contextmanager
def _block_job(kind: str, host: Host) -> Iterator[Job]:
    """A backup's data leaves the host, so it is dropped. A mirror writes to another disk."""

    def disk(name: str) -> dict[str, Any]:
        return {"driver": "file", "filename": str(host.busy(name)), "cache": {"direct": True}}

    source = disk("busy")
    target = disk("mirror") if kind == "mirror" else {"driver": "null-co", "size": host.size_bytes}
    line = ["qemu-storage-daemon", "--chardev", "stdio,id=qmp", "--monitor", "chardev=qmp"]
    # Errors come through the monitor. Standard error has a warning about each backup's target.
    pipe = subprocess.PIPE
    with subprocess.Popen(line, stdin=pipe, stdout=pipe, stderr=subprocess.DEVNULL) as qemu:
        try:
            _ask(qemu, "qmp_capabilities")
            _ask(qemu, "blockdev-add", {"node-name": "source", **source})
            _ask(qemu, "blockdev-add", {"node-name": "target", **target})
            yield partial(_in_rounds, host, partial(_copy_once, qemu, kind))
        finally:
            qemu.kill()


def _write_thin(path: Path) -> Path:
    path.touch()
    os.truncate(path, THIN_BYTES)
    pieces = f"--rw=write:{THIN_BYTES // PIECES - PIECE_BYTES} --bs={PIECE_BYTES}"
    _fio(path, f"{pieces} --io_size={PIECES * PIECE_BYTES} --iodepth=32 --end_fsync=1")
    return path


def _wait_freed(host: Host, objects_before: float) -> float:
    """Wait until the nodes have removed the thin disk's objects, and return the time."""
    left = objects_before - 0.95 * PIECES * min(3, len(host.nodes))
    deadline = time.monotonic() + PATIENCE_S
    while host.total("objects") > left:
        if time.monotonic() > deadline:
            raise StartError(f"the nodes have not freed the space within {PATIENCE_S:.0f} s")
        time.sleep(2 * POLL_S)
    return time.monotonic()


def _discard(file: int, offset: int, length: int) -> None:
    libc, punch_hole = ctypes.CDLL(None, use_errno=True), 3
    if libc.fallocate(file, punch_hole, ctypes.c_int64(offset), ctypes.c_int64(length)):
        raise StartError(f"a discard failed: {os.strerror(ctypes.get_errno())}")


@contextmanager
def _trim(host: Host) -> Iterator[Job]:
    path = _write_thin(host.busy_mount / "trimmed.raw")

    def job(seconds: float) -> Work:
        objects = host.total("objects")
        with path.open("r+b") as file:
            began = time.monotonic()
            for offset in range(0, THIN_BYTES, GIB):
                _discard(file.fileno(), offset, GIB)
            os.fsync(file.fileno())
            ended = _wait_freed(host, objects)
        return Work(THIN_BYTES / GIB / (ended - began), [(began, ended)])

    yield job


@contextmanager
def _deletion(host: Host) -> Iterator[Job]:
    path = host.busy_mount / "snapshotted.raw"
    if not path.exists():
        _write_thin(path)
    host.sheepctl("vdi", "snapshot", path.name, "--tag", "old")
    _write_thin(path)

    def job(seconds: float) -> Work:
        objects, asked = host.total("objects"), time.monotonic()
        host.sheepctl("snapshot", "delete", "--now", f"{path.stem}@old")
        began, ended = time.monotonic(), _wait_freed(host, objects)
        return Work(PIECES / (ended - asked), [(began, ended)])

    yield job


def _whole(work: Callable[[], object], size_bytes: int, seconds: float) -> Work:
    """Time work that moves so many bytes, however long it takes."""
    began = time.monotonic()
    work()
    ended = time.monotonic()
    return Work(size_bytes / 1e6 / (ended - began), [(began, ended)])


@contextmanager
def _scattered_backup(host: Host) -> Iterator[Job]:
    """Each run needs a new disk, because the nodes defragment what a backup has read."""
    size_bytes = max(host.size_bytes // 4, OBJECT_SIZE)
    with (
        # A backup's data leaves the host, so it must not load the machine's drive.
        TemporaryDirectory(dir="/dev/shm") as far,
        host.temporary(size_bytes, "--rw=randwrite --bs=8k --iodepth=32") as disk,
    ):
        host.sheepctl("backup", "target", "add", "far", f"{far}/data", "--key-file", f"{far}/key")
        yield partial(_whole, partial(disk.back_up, "far"), size_bytes)
        host.sheepctl("backup", "target", "remove", "far")


@contextmanager
def _move(host: Host) -> Iterator[Job]:
    """From the class `any` to `ssd`, so that the quiet disk's drives both read and write."""
    for node in host.api.nodes():
        host.api.set_node_class(node.node, "ssd")
    # The first disk of a class creates its pool, which is no part of a move.
    host.api.create_vdi("first.raw", OBJECT_SIZE, device_class="ssd").delete(now=True)
    with host.temporary(host.size_bytes, "--rw=write --bs=1M --iodepth=8") as disk:
        yield partial(_whole, partial(disk.set_class, "ssd"), host.size_bytes)


@contextmanager
def _rebuild(host: Host) -> Iterator[Job]:
    """Replace the last node by an empty one. The cluster is left degraded."""
    host.busy()
    last = host.node_count

    def newest() -> dict[str, Any]:
        status = json.loads(host.sheepctl("cluster", "status", "--json", check=False).stdout)
        return dict(max(status["nodes"], key=lambda row: row["node"]))

    host.sheepctl("cluster", "recovery", "--pause")
    host.nodes[last].stop()
    wait_for(lambda: newest()["state"] == "down", PATIENCE_S, "the stopped node to be missed")
    host.sheepctl("node", "remove", str(newest()["node"]))
    shutil.rmtree(host.node_directory(last))
    host.start_node(last)

    def job(seconds: float) -> Work:
        pulled = partial(host.total, "pulled_bytes")
        before = pulled()
        host.sheepctl("cluster", "recovery", "--resume")
        wait_for(lambda: pulled() > before, PATIENCE_S, "the rebuild to begin")
        began = time.monotonic()
        while time.monotonic() - began < seconds and host.total("joining"):
            time.sleep(2 * POLL_S)
        moved, ended = pulled() - before, time.monotonic()
        return Work(moved / 1e6 / (ended - began), [(began, ended)])

    yield job


class Neighbour(NamedTuple):
    """One kind of load.

    Attributes:
        prepare: makes all that one run needs, and yields the job.
        needs_cluster: it cannot run on plain files.
    """

    prepare: Callable[[Host], AbstractContextManager[Job]]
    unit: str = "MB/s"
    needs_cluster: bool = False


NEIGHBOURS = {
    "random-writes": Neighbour(partial(_writer, "--rw=randwrite --bs=4k --iodepth=32")),
    "deep-writes": Neighbour(partial(_writer, "--rw=randwrite --bs=32k --iodepth=256")),
    "stream": Neighbour(partial(_writer, "--rw=write --bs=1M --iodepth=8")),
    "deep-reads": Neighbour(_reader),
    "backup": Neighbour(partial(_block_job, "backup")),
    "mirror": Neighbour(partial(_block_job, "mirror")),
    "trim": Neighbour(_trim, "GiB/s"),
    "deletion": Neighbour(_deletion, "objects/s", needs_cluster=True),
    "scattered-backup": Neighbour(_scattered_backup, needs_cluster=True),
    "move": Neighbour(_move, needs_cluster=True),
    "rebuild": Neighbour(_rebuild, needs_cluster=True),
}
"""In the order in which they run. The rebuild has to be the last."""
