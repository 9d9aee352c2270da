"""The cluster of `tools/bench cold`: disks that get packed, and what the daemons spend on them."""

from __future__ import annotations

import ctypes
import os
import struct
import subprocess
import time
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager, suppress
from itertools import count
from math import inf
from pathlib import Path
from typing import Any, TypeVar

import trio

from benchmarks.machine_counters import processor_s
from benchmarks.workloads import Testbed
from sheepctl.quickstart.processes import StartError, wait_for
from sheepfs.admin.base.connection import connect_async
from sheepfs.admin.base.session import Session
from sheepfs.core.clustermap import ClusterMap, NodeState
from sheepfs.core.cold_records import ColdPolicy, PackingRecord
from sheepfs.core.kv import Put, Transaction
from sheepfs.core.records import RecoveryRecord
from sheepfs.core.stripes import COLD_POOLS, Code

POOL = COLD_POOLS[0]
COPIES = 3
PATIENCE_S = 300.0
LOOK_EVERY_S = 0.25
"""The daemons' answers to a look count as their processor time, so looks are rare."""
CALM_CORES = 0.1
HALF_COMPRESSIBLE = ("--buffer_compress_percentage=50", "--refill_buffers")
_IN_ACCESS, _IN_ISDIR = 0x1, 0x4000_0000
_EVENT = struct.Struct("iIII")
"""Source: inotify(7)."""
_T = TypeVar("_T")


class ColdTestbed(Testbed):
    """A node for each shard of a code and a spare one, each in a zone of its own.

    Attributes:
        due_bytes: of all disks that were given to the packers.
    """

    def __init__(
        self,
        directory: Path,
        size_bytes: int,
        code: Code,
        nodes: int = 0,
        groups: int = 0,
        encrypted: bool = False,
    ) -> None:
        self._options = ["--pgs", str(groups)] if groups else []
        super().__init__(
            directory, size_bytes, 0, encrypted=encrypted, node_count=nodes or code.shards + 1
        )
        self.code = code
        self.due_bytes = 0
        self._due: list[Path] = []
        self._disks = count()

    def _describe(self) -> None:
        super()._describe()
        for number, node in self.nodes.items():
            node.argv = [*node.argv, "--zone", f"zone{number}", *self._options]

    def _ask(self, question: Callable[[Session], Awaitable[_T]]) -> _T:
        async def ask() -> _T:
            identity = self.identity if self.secure else None
            async with connect_async(self.etcd_address, self.cluster, identity=identity) as client:
                return await question(client.session)

        return trio.run(ask)

    def _map(self) -> ClusterMap:
        return self._ask(Session.cluster_map)

    def statuses(self) -> list[dict[str, Any]]:
        """Return the STATUS of each daemon that answers."""

        async def ask(session: Session) -> list[dict[str, Any]]:
            answers = await session.statuses(await session.cluster_map())
            return [each for each in answers.values() if not isinstance(each, str)]

        return self._ask(ask)

    def total(self, counter: str) -> int:
        """Return the sum of one of the daemons' counters of packing."""
        return sum(status.get("packing", {}).get(counter, 0) for status in self.statuses())

    def daemons_s(self) -> float:
        """Return the processor time of the running daemons."""
        return sum(processor_s(pid) for node in self.nodes.values() if (pid := node.pid))

    def create_pool(self) -> None:
        """Create a cold pool that every disk follows, at the usual age of a day."""
        self.sheepctl("cold", "create", "bench", "--code", str(self.code), "--default", "--yes")
        wait_for(self.is_whole, PATIENCE_S, "the cold pool")

    def pause_packing(self, paused: bool) -> None:
        """Pause or resume."""
        self._ask(lambda s: s.change_setting("packing", PackingRecord(), paused=paused))

    def filled(self, mount: Path | None = None, size_bytes: int = 0) -> Path:
        """Return a new disk that is full of half-compressible data."""
        path = (mount or self.near) / f"disk{next(self._disks)}.raw"
        with path.open("wb") as file:
            file.truncate(size_bytes or self.size_bytes)
        line = [
            *("fio", "--name=fill", f"--filename={path}", "--ioengine=libaio", "--direct=1"),
            *("--rw=write", "--bs=1M", "--iodepth=4", "--end_fsync=1", *HALF_COMPRESSIBLE),
        ]
        subprocess.run(line, check=True, stdout=subprocess.DEVNULL)
        return path

    def _set_policy(self, disk: Path, policy: ColdPolicy) -> None:
        async def put(session: Session) -> None:
            record, _ = await session.catalog.vdis.get(disk.name)
            key = session.keys.cold_policy(record.id)
            await session.store.commit(Transaction([], [Put(key, policy.encode())]))

        self._ask(put)

    def make_due(self, disk: Path) -> None:
        """Have a full disk packed."""
        # Not `vdi cold --now`: its survey and its looks would count as the cost of packing.
        # Not an age of 0: with that, daemons look at all groups every second while clients work.
        self._set_policy(disk, ColdPolicy(POOL, before=time.time() + 86_400))
        self._due.append(disk)
        self.due_bytes += disk.stat().st_size

    def backlog_bytes(self) -> int:
        """Return how much is due and not packed yet."""
        return self.due_bytes - self.total("packed_bytes")

    def wait_packed(self) -> None:
        """Wait until all that is due is packed, and the daemons have come to rest."""
        wait_slowly(lambda: self.backlog_bytes() <= 0, "packing")
        self.settle()

    def end_packing(self) -> None:
        """Keep what is written to the packed disks from being packed at once."""
        while self._due:
            self._set_policy(self._due.pop(), ColdPolicy(POOL))
        self.settle()

    def packed(self, mount: Path | None = None, size_bytes: int = 0) -> Path:
        """Return a new, full disk whose data is all in packs."""
        disk = self.filled(mount, size_bytes)
        self.make_due(disk)
        self.wait_packed()
        self.end_packing()
        return disk

    def settle(self) -> None:
        """Wait until no pass is due, and the daemons are nearly idle."""
        last_s = -inf

        def is_calm() -> bool:
            nonlocal last_s
            is_idle = self.daemons_s() - last_s < CALM_CORES * LOOK_EVERY_S
            if is_idle and not self.total("groups_due"):
                return True
            last_s = self.daemons_s()
            return False

        wait_slowly(is_calm, "idle daemons")

    def kill(self, numbers: list[int]) -> None:
        """Kill nodes, and wait until the map has them down; they are not given up."""

        def are_missed() -> bool:
            states = [node.state for node in self._map().nodes.values()]
            return states.count(NodeState.DOWN) >= len(numbers)

        for number in numbers:
            self.nodes[number].kill()
        wait_for(are_missed, 60, "dead nodes to be missed")
        self.settle()

    def give_up_dead(self) -> None:
        """Have the share of dead nodes rebuilt."""
        self._ask(lambda s: s.change_setting("recovery", RecoveryRecord(), out_after_s=1.0))

    def is_whole(self) -> bool:
        """Return whether all slots of the cold pool are filled, on running nodes."""
        found = self._map()
        up = {n for n, node in found.nodes.items() if node.state is not NodeState.DOWN}
        return POOL in found.cold and all(
            slot.is_filled and slot.node in up
            for stripe in found.cold[POOL].stripes
            for slot in stripe.slots
        )

    def shards(self, number: int) -> list[Path]:
        """Return a node's shard files."""
        return list(self.node_directory(number).glob("packs/*/*/*"))

    @contextmanager
    def shard_reads(self) -> Iterator[Callable[[], int]]:
        """Yield a function that returns how many shard files were read since its last call.

        The kernel tells, because the daemons have no such counter.
        """
        libc = ctypes.CDLL(None, use_errno=True)
        if (fd := libc.inotify_init1(os.O_NONBLOCK | os.O_CLOEXEC)) < 0:
            raise StartError(f"inotify: {os.strerror(ctypes.get_errno())}")
        try:
            for folder in {shard.parent for n in self.nodes for shard in self.shards(n)}:
                if libc.inotify_add_watch(fd, os.fsencode(folder), _IN_ACCESS) < 0:
                    raise StartError(f"inotify: {folder}: {os.strerror(ctypes.get_errno())}")
            yield lambda: len(_files_read(fd))
        finally:
            os.close(fd)


def _files_read(inotify: int) -> set[bytes]:
    names = set()
    with suppress(BlockingIOError):
        while events := os.read(inotify, 1 << 16):
            at = 0
            while at < len(events):
                _, mask, _, length = _EVENT.unpack_from(events, at)
                at += _EVENT.size + length
                if not mask & _IN_ISDIR:
                    names.add(events[at - length : at])
    return names


def wait_slowly(condition: Callable[[], bool], what: str, patience_s: float = PATIENCE_S) -> None:
    """Wait with few looks. Raises StartError."""
    deadline = time.monotonic() + patience_s
    while not condition():
        if time.monotonic() > deadline:
            raise StartError(f"{what}: not within {patience_s:g} s")
        time.sleep(LOOK_EVERY_S)
