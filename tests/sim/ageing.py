"""Ageing seeds: the workload of tests/ageing on a simulated cluster.

Idle hours are not simulated: the wall clock jumps from one run of a schedule to the next.
"""

from __future__ import annotations

import tempfile
import time
from collections import Counter
from contextlib import asynccontextmanager, contextmanager
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest
import trio
from ageing.model import KIB
from ageing.site import Usage
from ageing.workload import RUNS_PER_WEEK, Workload

from sheepfs.admin.backup.targets.retention import Keep
from sheepfs.admin.base.client import Client
from sheepfs.cluster import accounts, lookups
from sheepfs.cluster.connecting import join
from sheepfs.core import map_delta
from sheepfs.metadata import snapshot_records, vdi_records
from sheepfs.net.transport import TCP
from sim import meters
from sim import world as worlds
from sim.backup_dates import simulated_dates
from sim.kernel import SimMount
from sim.machine import HOST
from sim.packed_cluster import within
from sim.scenario import Outcome, Size
from sim.world import CLUSTER, PORT, World, down
from storaged.cold import policies
from storaged.monitoring import reports
from storaged.net import presence
from storaged.space import ledger
from storaged.store import streams, token_log
from storaged.store.segments import kin, store

MONDAY = datetime(2024, 1, 1, tzinfo=UTC)
WEEK_S = 600.0
RECLAIM_S = 0.1
"""About as long as the work that follows a deletion."""
LIMITS = {
    (token_log, "_SLACK"): 32,
    (streams, "_MOST_STREAMS"): 8,
    (accounts, "KEPT"): 16,
    (presence, "REMEMBERED"): 16,
    (reports, "MAX_VDIS"): 1,
    (policies, "REMEMBERED"): 32,
    (kin, "REMEMBERED"): 32,
    (store, "_CHECKPOINT_TICKS"): 2,
}
"""What grows up to a limit gets one that it reaches in the first weeks."""
AGEING_LIMITS = {
    (lookups, "REMEMBERED"): 4,
    (snapshot_records, "REMEMBERED"): 16,
    (vdi_records, "_REMEMBERED"): 8,
    (map_delta, "KEPT_DELTAS"): 8,
    (ledger, "ROUTINE_S"): 300,
}
"""The same for what only this workload fills. Other tests share `LIMITS`."""
ROOT_INDEX = "sheepfs.metadata.root_index."
EXEMPT = (
    # The fences of deleted disks are merged only once there are hundreds.
    *("FenceTable._keys", ".tokens", "._tokens", "Fences.holders"),
    # A removed node is never forgotten.
    *(".NodeWish", "EtcdState.wishes", "Inputs.wishes"),
    # Instances in the fake etcd, and in `lru_cache`s. Attributes that hold them still count.
    *(".KeyValue", ".Candidate", ".AliveRecord"),
)


class SimSite:
    """See `ageing.site.Site`."""

    keep = Keep(hourly=3, daily=3, weekly=3)
    fixed_bytes = 256 * KIB

    def __init__(self, world, client, directory, put):
        self.client = client
        self.directory = directory
        self.mount = SimMount(world, "mount")
        self.open = self.mount.open
        self.wait_whole = world.wait_whole
        self._world = world
        self._replaced, self._restarted = (n for n in world.nodes if n is not world.leader())
        self._requests = Counter()
        meters.count_requests(put, self._requests)

    def say(self, what):
        self._world.history.say("-", what)

    def set_clock(self, day, hour):
        jump_s = (MONDAY + timedelta(days=day, hours=hour)).timestamp() - time.time()
        for host in self._world.network.hosts.values():
            host.clock_s += jump_s

    def usage(self):
        return {node.name: Usage(*node.disk.usage()) for node in self._world.nodes}

    @asynccontextmanager
    async def peaks(self):
        peaks = Counter()
        for node in self._world.nodes:
            node.disk.peak_bytes = 0
        yield peaks
        for node in self._world.nodes:
            peaks[node.name], node.disk.peak_bytes = node.disk.peak_bytes, None

    @contextmanager
    def requests(self):
        counts = Counter()
        self._requests.clear()
        for node in self._world.nodes:
            node.disk.calls.clear()
        yield counts
        counts.update(self._requests)
        counts["system calls"] = sum(len(node.disk.calls) for node in self._world.nodes)

    def memory(self):
        found = meters.items_in_memory()
        # Which nodes need an index changes with the placement, so compare the average index.
        indexes = f"{ROOT_INDEX}RootIndex"
        for name in found:
            if name.startswith(ROOT_INDEX) and name != indexes:
                found[name] //= max(1, found[indexes])
        return Counter({("items in memory", n): found[n] for n in found if not n.endswith(EXEMPT)})

    async def replace_drive(self):
        address = f"{self._replaced.name}:{PORT}"
        (former,) = (n.id for n in self._world.map().nodes.values() if n.address == address)
        with down(self._replaced):
            await self._replaced.replace_disk()
        while len(self._world.map().nodes.keys() - self._world.gone) < len(self._world.nodes):
            await trio.sleep(0.1)
        return former

    @asynccontextmanager
    async def outage(self):
        await trio.sleep(self._world.rng.uniform(0, RECLAIM_S))
        with down(self._restarted):
            await self._restarted.kill(power=True)
            yield


def prepare(world: World) -> None:
    """Choose the product's defaults, but for `LIMITS`, in place of what the seed has drawn."""
    world.pg_count, world.scrub_every_s, world.out_after_s = 2, 0.0, 600.0
    world.sizes = world.sizes._replace(cache=32)
    world.knobs = {
        **LIMITS,
        **AGEING_LIMITS,
        (worlds, "FaultyDisk"): meters.MeteredDisk,
        (trio._path, "run_sync"): world.threads.run_sync,
    }


async def scenario(world: World, size: Size, outcome: Outcome) -> None:
    """Age a cluster by `size.runs` runs of its hourly schedule."""
    async with world.running():
        await world.wait_nodes()
        host = world.network.host("admin")
        HOST.set(host)
        async with join(world.etcd_client(host), CLUSTER, "admin", network=host) as cluster:
            client = Client.over(cluster, await cluster.catalog.config())
            with tempfile.TemporaryDirectory() as path, pytest.MonkeyPatch.context() as patch:
                patch.setattr(TCP, "connect", host.connect)  # Some operations make their own links.
                site = SimSite(world, client, Path(path), patch.setattr)
                try:
                    with simulated_dates():
                        await _age(site, size, outcome)
                except AssertionError as problem:
                    world.fail(problem)


async def _age(site: SimSite, size: Size, outcome: Outcome) -> None:
    await site.mount.start()
    workload = Workload(site, outcome.seed)
    await workload.start()
    for _ in range(0, size.runs, RUNS_PER_WEEK):
        with within(WEEK_S, "a week"):
            await workload.week()
    outcome.faults = workload.oracle.faults.total()
    outcome.operations = workload.oracle.counts.total()
    outcome.report = workload.oracle.report()
    await workload.finish()
    await site.mount.unmount()
