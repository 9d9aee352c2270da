"""`--ageing`: the workload of tests/ageing on real processes and file systems.

Real clocks cannot jump, so retention keeps the last snapshots, not those of hours, days and weeks.
"""

from __future__ import annotations

import mmap
import os
import shutil
import time
from collections import Counter
from contextlib import asynccontextmanager, nullcontext
from functools import partial
from pathlib import Path

import trio
from ageing import growth
from ageing.drives import du
from ageing.model import KIB
from ageing.oracle import until
from ageing.workload import Workload

from e2e.mounted_cluster import QuickCluster
from sheepfs.admin.backup.targets.retention import Keep
from sheepfs.admin.base.connection import connect_async
from sheepfs.runtime.tasks import plain_errors
from torture.direct_file import PUNCH_HOLE, fallocate
from torture.disk_model import Violation
from torture.layout import SEPARATE
from torture.recorder import Recorder
from torture.testbed import Remote, Testbed

NODES, MOUNTS = SEPARATE.nodes, SEPARATE.mounts
LASTING, RESTARTED, REPLACED = NODES
SAMPLE_S = 0.01
DAEMON = (
    "from storaged.store.segments import store; store._CHECKPOINT_TICKS = 2;"
    " from storaged.__main__ import run; run()"
)
"""Usage shows only after a checkpoint, and each deletion waits for several. With the usual 5 s
before an idle store takes one, a week would last over five minutes."""
LAG_S = 0.8
"""Within this time, such a daemon's checkpoint shows a change."""


class _Cluster(QuickCluster):
    def _describe(self) -> None:
        super()._describe()
        for node in self.nodes.values():
            at = node.argv.index("-m")
            node.argv = [*node.argv[:at], "-c", DAEMON, *node.argv[at + 2 :]]


class AgeingTestbed(Testbed):
    """On the loopback interface, where the workload's API client reaches it."""

    @staticmethod
    def make_cluster(directory, _layout):
        return _Cluster(directory, has_zones=True)

    def pid(self, name: str) -> int | None:
        """Return a process's id."""
        return self._process(name).pid

    def replace_drive(self, name: str) -> None:
        """Start a node anew on an empty directory."""
        self.kill(name)
        shutil.rmtree(data := self._disks[name].path / "data")
        data.mkdir()
        self._cluster.start_node(NODES.index(name) + 1)


class _File:
    """See `ageing.site.File`. Direct I/O, in threads: the API's connection must stay alive."""

    def __init__(self, fd):
        self._fd = fd

    async def read(self, offset, size):
        with mmap.mmap(-1, size) as buffer:
            return buffer[: await trio.to_thread.run_sync(os.preadv, self._fd, [buffer], offset)]

    async def write(self, offset, data):
        with mmap.mmap(-1, len(data)) as buffer:
            buffer[:] = data
            assert await trio.to_thread.run_sync(os.pwrite, self._fd, buffer, offset) == len(data)

    async def punch(self, offset, size):
        await trio.to_thread.run_sync(fallocate, self._fd, PUNCH_HOLE, offset, size)

    async def fsync(self):
        await trio.to_thread.run_sync(os.fdatasync, self._fd)

    async def close(self):
        await trio.to_thread.run_sync(os.close, self._fd)


class RealSite:
    """See `ageing.site.Site`. Requests are counted only in the simulation."""

    keep = Keep(last=6)
    fixed_bytes = (1024 + 128) * KIB

    def __init__(self, client, directory, remote, recorder):
        self.client = client
        self.directory = directory
        self._recorder = recorder
        self._remote = remote
        self._do = partial(trio.to_thread.run_sync, remote)

    def say(self, text):
        self._recorder.note(text)
        # A whole week may take longer than a run may go without progress.
        self._recorder.last_step = time.monotonic()

    def set_clock(self, day, hour):
        pass

    def requests(self):
        return nullcontext(Counter())

    async def open(self, name, flags):
        path = self.directory / MOUNTS[0] / name
        await until(f"{name} does not appear", trio.Path(path).exists)
        return _File(await trio.to_thread.run_sync(os.open, path, flags | os.O_DIRECT))

    def usage(self):
        return {name: du(self.directory / name / "data")._replace(lag_s=LAG_S) for name in NODES}

    @asynccontextmanager
    async def peaks(self):
        peaks = Counter()

        async def sample():
            while True:
                for name, usage in self.usage().items():
                    peaks[name] = max(peaks[name], usage.bytes)
                await trio.sleep(SAMPLE_S)

        with plain_errors():
            async with trio.open_nursery() as nursery:
                nursery.start_soon(sample)
                yield peaks
                nursery.cancel_scope.cancel()

    def memory(self):
        figures = Counter()
        for name in LASTING, MOUNTS[0]:
            process = Path(f"/proc/{self._remote(AgeingTestbed.pid, name)}")
            resident = (process / "status").read_text().partition("RssAnon:")[2]
            figures["KiB of memory", name] = int(resident.split()[0])
            figures["files", f"open in {name}"] = len(os.listdir(process / "fd"))
        self.say(str(figures))
        return figures

    async def replace_drive(self):
        address = await self._do(AgeingTestbed.address, REPLACED)
        nodes = (await self.client.session.cluster_map()).nodes.values()
        await self._do(AgeingTestbed.replace_drive, REPLACED)

        async def has_joined():
            return len((await self.client.session.cluster_map()).nodes) > len(nodes)

        # Until then, a drain of the former node finds no place for its data.
        await until("the new node does not join", has_joined)
        return next(node.id for node in nodes if node.address == address)

    @asynccontextmanager
    async def outage(self):
        await self._do(Testbed.cut_power, RESTARTED)
        yield
        await self._do(Testbed.start, RESTARTED)

    async def wait_whole(self):
        await until("the cluster does not heal", partial(self._do, Testbed.is_healthy), 0.5)


def age(directory: Path, remote: Remote, recorder: Recorder, seed: int, seconds: float) -> None:
    """Age a testbed that is built, for at least as many weeks as show a trend."""

    async def main():
        end = time.monotonic() + seconds
        async with connect_async(remote(AgeingTestbed.address, "etcd"), "default") as client:
            workload = Workload(RealSite(client, directory, remote, recorder), seed)
            oracle = workload.oracle
            await workload.start()
            while len(oracle.weeks) < growth.LEAST_WEEKS or time.monotonic() < end:
                recorder.step(f"week {len(oracle.weeks) + 1}: {oracle.live}")
                await workload.week()
            for line in oracle.report():
                recorder.step(line)
            await workload.finish()
            recorder.faults.update(oracle.faults)
            recorder.add(oracle.counts)

    try:
        trio.run(main)
    except AssertionError as problem:
        raise Violation(str(problem)) from problem
