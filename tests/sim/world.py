"""A whole cluster in one trio run: daemons, etcd, network and disks, all by one seed."""

from __future__ import annotations

import logging
import random
import secrets
import struct
import time
import uuid
from collections import Counter
from collections.abc import AsyncIterator, Callable, Collection, Iterator, Sequence
from contextlib import (
    asynccontextmanager,
    contextmanager,
    nullcontext,
    suppress,
)
from functools import partial
from itertools import count
from pathlib import Path
from types import ModuleType
from typing import Any, cast

import trio

from fakes.changing_maps import map_in
from fakes.faulty_disk import FaultyDisk
from fakes.small_store import SMALL_STORE
from fakes.stores import open_store
from sheepfs.cluster import attachments
from sheepfs.core.clustermap import ClusterMap, NodeState
from sheepfs.core.errors import CorruptError, RecoveringError, SheepError
from sheepfs.core.geometry import BLOCK_SIZE, BLOCKS_PER_OBJECT, MAX_SERIAL
from sheepfs.core.keys import Keys
from sheepfs.core.kv import KeyValue, Put, Transaction
from sheepfs.core.pools import copies_in
from sheepfs.core.records import LeaderRecord, Patience, RecoveryRecord, ScrubRecord
from sheepfs.mount import file_requests
from sheepfs.net import connection, link, router
from sheepfs.net.map_feed import MapFeed
from sheepfs.replication import sending
from sheepfs.runtime import turns
from sheepfs.volume import crash_resync, flusher, stored_reads, vdimap
from sim.directories import copy_of
from sim.drive_queue import DriveQueue
from sim.machine import HOST, KilledError, ProcessDisk, SimEtcd, SimEtcdServer, Threads
from sim.network import SimHost, SimNetwork
from storaged import wiring
from storaged.daemon import Daemon, Machine, Options
from storaged.leader import planner
from storaged.membership import membership
from storaged.net import client as daemon_client
from storaged.net import server
from storaged.recovery import recovery
from storaged.replica import batched_reads, comparison, diskwork
from storaged.scrub import agreement, selfcheck
from storaged.scrub.schedule import DAY_S
from storaged.store import token_log
from storaged.store.disk import Disk
from storaged.store.format import block_sum
from storaged.store.segments import files, kin
from storaged.store.segments.audit import Audit
from storaged.store.segments.sizes import Sizes
from storaged.store.store import Store

CLUSTER = "sim"
PORT = 7000
DEADLINE_S = 400.0
POLL_S = 0.1
RESTART_S = 0.3
KNOBS: dict[tuple[ModuleType, str], Sequence[float]] = {
    (kin, "REMEMBERED"): (2, kin.REMEMBERED, 16),
    (token_log, "_SLACK"): (16, token_log._SLACK),
    (files, "_SYNC_ALL"): (0, 16),
    (flusher, "FLUSH_EVERY_S"): (0.5, 5.0),
    (recovery, "PARALLEL_GROUPS"): (1, 4),
    (turns, "TURN_S"): (-1.0, 0.002),
    (crash_resync, "PARALLEL_OPENS"): (1, 8),
    (vdimap, "PAGES_PER_LOAD"): (1, 16),
    (stored_reads, "READER_MAP_S"): (0.05, 1.0),
    (membership, "ALIVE_TTL_S"): (3, 5, 10),
    (attachments, "LEASE_TTL_S"): (5, 10, 30),
}
"""What each seed draws, besides latencies and the number of placement groups. One more entry would
change the world of every seed and story: draw a new knob from a generator of its own."""
_DIGESTS = struct.Struct(f"<{BLOCKS_PER_OBJECT}Q")


class History:
    """What happened, one line for each event, for whoever looks into a failing seed."""

    def __init__(self) -> None:
        self.lines: list[str] = []
        self._events = count(1)

    def event(self) -> int:
        """Return the number of the next event."""
        return next(self._events)

    def say(self, who: str, what: str) -> None:
        """Add a line."""
        self.lines.append(f"{trio.current_time():10.4f} {who:8} {what}")


class HistoryLog(logging.Handler):
    """Puts the programs' own log lines into the history."""

    def __init__(self, history: History) -> None:
        super().__init__(logging.INFO)
        self._history = history

    def emit(self, record: logging.LogRecord) -> None:
        host = HOST.get()
        name = host.name if host else "-"
        self._history.say(name, f"  {record.levelname} {record.name}: {record.getMessage()}")


class ScrubWatch(logging.Handler):
    """Fails the seed when scrubbing finds damage that is none, or does not repair what is."""

    def __init__(self, world: World) -> None:
        super().__init__(logging.WARNING)
        self._world = world

    def emit(self, record: logging.LogRecord) -> None:
        host, world = HOST.get(), self._world
        name = host.name if host else ""
        if getattr(record, "fields", {}).get("event") == "salvaged":
            world.salvaged.add(name)
        if record.name not in (selfcheck.__name__, agreement.__name__):
            return
        if "it cannot be read" in record.getMessage() and world.failed_reads[name] > 1:
            return  # The same object was met twice; it is tried again.
        if record.levelno < logging.ERROR and any(node.disk.is_short for node in world.nodes):
            return  # What must grow to be levelled stays behind as long as the disk is full.
        known = {world.spoiled.name, *world.salvaged} if world.spoiled else world.salvaged
        # The other copies are on nodes that were given up. The seed's end shows if they return.
        is_alone = "no other copy" in record.getMessage() and not all(n.is_up for n in world.nodes)
        is_lost = record.levelno >= logging.ERROR and not is_alone
        if name not in known or (is_lost and not world.salvaged):
            world.fail(AssertionError(f"scrubbing says: {record.getMessage()}"))


class SimNode:
    """A storage daemon and its machine."""

    def __init__(self, world: World, number: int) -> None:
        self.world = world
        self.name = f"n{number}"
        self.address = f"{self.name}:{PORT}"
        self.host = world.network.host(self.name)
        self.disk = FaultyDisk()
        self.queue = world.threads.queues[self.name] = DriveQueue()
        self.queue.on_request = self._wait_for_queue
        self.process: ProcessDisk | None = None
        self.is_up = False
        self.last_words = ""
        self.kept_down = 0
        """Faults that keep the service manager from starting it."""
        self._scope = trio.CancelScope()
        self._ended = trio.Event()
        self._options = Options(
            Path("/sim"), "etcd", CLUSTER, self.address, self.address,
            self.name, 1.0, world.pg_count, device_class=world.classes.get(self.name),
        )  # fmt: skip

    def start(self) -> None:
        """Start the daemon."""
        assert not self.is_up
        self.is_up = True
        self._is_stopping = False
        self.host.live()
        self._scope = trio.CancelScope()
        self._ended = trio.Event()
        self.process = ProcessDisk(
            self.disk, self._scope.cancel, lambda: self.world.pages_lost(), self._wait
        )
        self.process.is_evicted = self.world.is_evicted
        self.process.queue = self.queue
        machine = Machine(
            self.host,
            lambda _: self.world.etcd_client(self.host),
            cast(Disk, self.process),
            keep_events=lambda *_: nullcontext(),
        )
        self._daemon = Daemon(self._options, machine)
        self.world.nursery.start_soon(self._run, self._daemon, self.process)

    def _wait(self, seconds: float) -> None:
        """Wait for the disk: the event loop stands still, unless a thread does it."""
        if not self.world.threads.are_at_work:
            self.host.stand_still(seconds)

    def _wait_for_queue(self) -> None:
        """Stand still until the drive has served the event loop's own requests, as at a start."""
        if not self.world.threads.are_at_work:
            for batch in self.queue.take():
                self.host.pause()
                self.world.network.at(self.queue.submit(batch), self.host.resume)

    async def _run(self, daemon: Daemon, process: ProcessDisk) -> None:
        HOST.set(self.host)
        world = self.world
        try:
            with self._scope:
                await daemon.run(lambda line: None)
        except (SheepError, KilledError, OSError) as error:
            self.last_words = str(error)
            world.history.say(self.name, f"ended: {error!r}")
        except BaseExceptionGroup as group:
            _, other = group.split((SheepError, KilledError, OSError))
            if other is not None:
                world.history.say(self.name, f"ended by a defect: {other!r}")
                raise
            world.history.say(self.name, f"ended: {group!r}")
        finally:
            process.alive = False
            self.host.die(silent=False)
            if not self._is_stopping:
                world.died(self)
            self.is_up = False
            self._ended.set()

    async def supervise(self) -> None:
        """Start the daemon again when it has ended, as its service manager does."""
        while True:
            await self._ended.wait()
            while self.kept_down or not self._ended.is_set():
                await trio.sleep(RESTART_S)
            if not self.is_up:
                self.world.history.say(self.name, "start")
                self.start()
            await trio.sleep(RESTART_S)

    async def stop(self) -> None:
        """Stop it in order."""
        self._is_stopping = True
        self._daemon.stop()
        await self._ended.wait()
        self.disk.kill()

    async def ended(self) -> None:
        """Wait until it has ended by itself."""
        await self._ended.wait()

    def clone(self) -> SimNode:
        """Return another host with a copy of this one's disk; no service manager starts it."""
        other = SimNode(self.world, 100 + len(self.world.network.hosts))
        other.disk = copy_of(self.disk)
        return other

    async def replace_disk(self) -> None:
        """End it, and put in an empty disk: it comes back as another node."""
        found = self.world.map()
        if found is not None:
            address = f"{self.name}:{PORT}"
            self.world.gone |= {n.id for n in found.nodes.values() if n.address == address}
        await self.kill(power=True)
        self.disk = FaultyDisk()

    async def kill(self, *, power: bool) -> None:
        """End it at once, as SIGKILL does, or a power cut."""
        if self.process is not None:
            self.process.alive = False
        self.host.die(silent=power)
        self._scope.cancel()
        await self._ended.wait()
        if power:
            self.disk.power_cut(self.world.rng)
        else:
            self.disk.kill()


@contextmanager
def down(*nodes: SimNode) -> Iterator[None]:
    """Keep the service manager from starting nodes again before the block ends."""
    for node in nodes:
        node.kept_down += 1
    try:
        yield
    finally:
        for node in nodes:
            node.kept_down -= 1


class World:
    """See the module.

    Args:
        harsh: times and networks may be anything, not only what the product comes with and what is
            usual in a rack.
    """

    def __init__(self, seed: int, nodes: int = 5, *, harsh: bool = True) -> None:
        self.rng = random.Random(seed)
        self.history = History()
        rng = self.rng
        self._draw_settings(seed)
        self.gone: set[int] = set()
        """Ids of nodes that never come back."""
        self.failed_reads = Counter[str]()
        """Name of a node -> how often one of its reads has failed."""
        self.spoiled: SimNode | None = None
        """The one node whose disk may hold other data than was written."""
        self.salvaged: set[str] = set()
        """Nodes that took what was good of a damaged copy, when nobody with another was left."""
        self.network = SimNetwork(
            random.Random(rng.random()),
            rng.choice((0.0001, 0.0005, 0.003)),
            rng.choice(((1.0,), (1.0, 1.0, 30.0), (1.0, 10.0, 100.0))),
        )
        self.threads = Threads(random.Random(rng.random()))
        self.etcd = SimEtcdServer()
        self._etcd_rng = random.Random(rng.random())
        self._node_count = nodes
        self.nodes: list[SimNode] = []
        self.mounts: list[Any] = []
        """Each `SimMount` adds itself."""
        self.clients: dict[str, SimEtcd] = {}
        self.nursery: trio.Nursery
        self.problem: AssertionError | None = None
        self.pages_lost: Callable[[], None] = lambda: None
        """Told when a node has lost what was not synced, and lives."""
        self.died: Callable[[SimNode], None] = lambda node: None
        """Told of a node that ends without having flushed."""
        self.on_end: Callable[[], None] = lambda: None
        """Told before the nodes are ended for good."""
        self.is_in_recovery = False
        """Its metadata is being recovered, and the runbook's final check has not run yet."""
        self.packing: Any = None
        """The cold pools, if there are any (packing.py)."""
        self.classes: dict[str, str] = {}
        """Host -> the device class that its daemon announces (class_moves.py)."""
        self.restored: set[FaultyDisk] = set()
        """Disks that are older copies of their nodes' disks."""
        self.has_write_cache = True
        """False: mounts run as with `--cache writethrough`."""
        self.has_lanes = False
        """Whether mounts and nodes use the read lane (lanes.py)."""
        self.sizes, self.cold_share = SMALL_STORE, 0.0
        self._cache_rng = random.Random(f"cache {seed}")
        self.narrow_serials: int | None = None
        """How many layers `age` leaves before the first wide one; None: all."""
        self.harsh = harsh
        if not harsh:
            self.knobs = {knob: n for knob, n in self.knobs.items() if not knob[1].endswith("_S")}
            self.hints = True
            self.network.latency_s, self.network.far = 0.0002, (1.0,)
        self.keys = Keys(CLUSTER)
        self._map: tuple[KeyValue | None, ClusterMap | None] = None, None
        """What `map` decoded last."""

    def _draw_settings(self, seed: int) -> None:
        rng = self.rng
        self.pg_count = rng.choice((2, 4, 8))
        self.out_after_s = rng.choice((5.0, 60.0, 600.0))
        self.parallel = rng.choice((1, 4))
        self.knobs = {knob: rng.choice(values) for knob, values in KNOBS.items()}
        scrub_rng = random.Random(f"scrub {seed}")
        self.scrub_every_s = scrub_rng.choice((0.0, 5.0, 15.0))
        """How often scrubbing looks at everything; 0: by its default, so never."""
        self.knobs[agreement, "SECOND_LOOK_S"] = scrub_rng.choice((0.5, 10.0))
        self.knobs[sending, "GATHER_S"] = random.Random(f"gather {seed}").choice((0.01, 0.3))
        self.knobs[planner, "AT_ONCE"] = random.Random(f"plan {seed}").choice((0, planner.AT_ONCE))
        self.knobs[FaultyDisk, "has_reliable_syncfs"] = seed % 4 != 3
        self.hints = random.Random(f"hints {seed}").random() < 0.5
        """Whether daemons push each new map to their clients, which nothing may depend on."""

    def is_evicted(self) -> bool:
        """Draw whether a read of a segment store misses the page cache."""
        return self._cache_rng.random() < self.cold_share

    def leader(self) -> SimNode | None:
        """Return the node that leads the cluster."""
        found = self.etcd.keys.get(self.keys.leader)
        address = LeaderRecord.decode(found.value).address if found else ""
        return next((node for node in self.nodes if f"{node.name}:{PORT}" == address), None)

    def etcd_client(self, host: SimHost) -> SimEtcd:
        """Return a client of etcd for a program on a host."""
        client = SimEtcd(self.etcd, host, self._etcd_rng)
        self.clients[host.name] = client
        return client

    def serving_etcds(self, host: SimHost | None = None) -> list[SimEtcdServer]:
        """Return the etcds that answer a program, or else those that answer any."""
        client = self.clients.get(host.name) if host else None
        return [] if self.etcd.is_down or (client and client._is_partitioned) else [self.etcd]

    def make_nodes(self) -> list[SimNode]:
        """Return the nodes to begin with, each on a host of its own."""
        return [SimNode(self, i + 1) for i in range(self._node_count)]

    @asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        """Have all nodes run; whatever still runs at the end is cancelled."""
        async with trio.open_nursery() as nursery:
            self.nursery = nursery
            knobs = {name: value for (_, name), value in self.knobs.items()}
            hints = "" if self.hints else ", new maps are not pushed"
            self.history.say("-", f"{knobs}, out after {self.out_after_s:g} s{hints}")
            if self.sizes is not SMALL_STORE:
                self.history.say("-", f"{self.sizes}, {self.cold_share:.0%} cold")
            if self.scrub_every_s:
                days = self.scrub_every_s / DAY_S
                record = ScrubRecord(deep_days=days, light_days=days)
                put = Put(self.keys.setting("scrub"), record.encode())
                self.etcd.commit(Transaction([], [put]))
            if self.harsh:
                # Some ways are far slower than others for good; only faults shall make nodes sick.
                patience = Patience(slow_s=Patience().slow_s + 10 * self.network.farthest_s)
                put = Put(self.keys.setting("patience"), patience.encode())
                self.etcd.commit(Transaction([], [put]))
            self.nodes = self.make_nodes()
            for node in self.nodes:
                node.start()
                nursery.start_soon(node.supervise)
            yield
            self.on_end()
            for node in self.nodes:
                if node.process is not None:
                    node.process.alive = False
            nursery.cancel_scope.cancel()

    def map(self) -> ClusterMap | None:
        """Return the newest map."""
        found = self.etcd.keys.get(self.keys.map)
        if found is None:
            return None
        if found is not self._map[0]:
            self._map = found, map_in(self.etcd, self.keys, self._map[1])
        return self._map[1]

    def state_of(self, name: str) -> NodeState:
        """Return the state of a host's node in the newest map."""
        found = self.map()
        assert found is not None
        (state,) = (n.state for n in found.nodes.values() if n.address == f"{name}:{PORT}")
        return state

    def fail(self, problem: AssertionError) -> None:
        """End all: the seed has failed."""
        self.problem = self.problem or problem
        # Nobody shall wait, shielded, for what is cancelled now.
        for host in self.network.hosts.values():
            host.die(silent=True)
        self.nursery.cancel_scope.cancel()

    def lacks(self) -> str:
        """Return what is not as it should be: every node serves, every group has all its copies."""
        found = self.map()
        if found is None:
            return "there is no map"
        lacks = [f"{node.name} is not up" for node in self.nodes if not node.is_up]
        lacks += [
            f"node {node.id} at {node.address} is {node.state}"
            for node in found.nodes.values()
            if node.state is not NodeState.ACTIVE and node.id not in self.gone
        ]
        lacks += [
            f"group {copies}/{number} is {group}"
            for copies, groups in found.pools.items()
            for number, group in enumerate(groups)
            if len(group.sync) != copies_in(copies) or group.joining
        ]
        lacks += [f"node {node} is sick" for node in found.sick if node not in self.gone]
        if len(found.nodes.keys() - self.gone) != self._node_count:
            lacks.append(f"there are {len(found.nodes)} nodes, {len(self.gone)} gone for good")
        return "; ".join(lacks + (self.packing.lacks() if self.packing else []))

    def is_whole(self) -> bool:
        """Return whether nothing lacks."""
        return not self.lacks()

    def is_last(self, node: SimNode) -> bool:
        """Return whether some group has nobody else who runs and has everything."""
        found = self.map()
        if found is None:
            return False
        # A paused node is voted out with it, and the group goes on with whoever returns first.
        running = {n.name for n in self.nodes if n.is_up and (n is node or not n.host.paused)}
        # One that was voted out may be waited for all the same; one whose disk was replaced is not.
        newest = {found.nodes[number].address: number for number in sorted(found.nodes)}
        hosts = {number: address.partition(":")[0] for address, number in newest.items()}
        return any(
            running.intersection(hosts.get(member, "") for member in group.sync) == {node.name}
            for groups in found.pools.values()
            for group in groups
        )

    async def wait_nodes(self) -> None:
        """Wait until all nodes are in the map."""
        with trio.fail_after(DEADLINE_S):
            while (found := self.map()) is None or len(found.nodes) < self._node_count:
                await trio.sleep(POLL_S)

    def set_counter(self, name: str, last: int) -> None:
        """Let a counter be as after years of use."""
        self.etcd.commit(Transaction([], [Put(self.keys.counter(name), b"%d" % last)]))

    async def age(self) -> None:
        """Go to just below the wide layer ids, if the seed says so."""
        if self.narrow_serials is not None:
            self.set_counter("layer", MAX_SERIAL - self.narrow_serials)
            self.set_counter("vdi", (1 << 31) - 3)

    async def check_replicas(self, named: Collection[int]) -> None:
        """End all nodes; all members have the same of what maps name. Raises AssertionError.

        What no map names is a leftover, which reclaim may be about to remove.
        """
        self.on_end()
        if self.packing:
            await self.packing.check()
        found = self.map()
        assert found is not None
        stores: dict[int, Store] = {}
        damaged = []
        for node in self.nodes:
            node.kept_down += 1
            await node.kill(power=False)
            store = open_store(Path("/sim"), "", self.pg_count, disk=node.disk)
            store.groups.set_counts({pool: len(groups) for pool, groups in found.pools.items()})
            assert store._directory.superblock.node is not None
            stores[store._directory.superblock.node] = store
            if node is self.spoiled or node.name in self.salvaged:
                damaged.append(store)
        lend = self.packing.lend if self.packing else nullcontext
        for copies, groups in found.pools.items():
            for number, group in enumerate(groups):
                held = {
                    node: {
                        info.oid for info in stores[node].list(copies, number) if info.oid in named
                    }
                    for node in group.members
                }
                (first, expected), *others = held.items()
                for other, objects in others:
                    assert objects == expected, (
                        f"group {copies}/{number}: node {first} has {sorted(expected)},"
                        f" node {other} has {sorted(objects)}"
                    )
                    sides = (stores[first], stores[other])
                    with lend(sides[0]), lend(sides[1]):
                        bad = [oid for oid in sorted(objects) if await differ(oid, sides, damaged)]
                    assert not bad, f"nodes {first} and {other} differ in {bad}"
        if self.packing:
            self.packing.check_rescue(named)

    async def wait_whole(self) -> None:
        """Wait until it is so. Raises AssertionError."""
        with trio.move_on_after(DEADLINE_S):
            while not self.is_whole():
                await trio.sleep(POLL_S)
            return
        raise AssertionError(f"not whole after {DEADLINE_S:g} s: {self.lacks()}")


async def differ(oid: int, sides: Sequence[Store], damaged: Collection[Store]) -> bool:
    """Return whether two stores give different data for a block of an object.

    Of those that may be damaged, a block that they refuse to give does not count.
    """
    digests = [await comparison.digests(store, oid) for store in sides]
    if digests[0] == digests[1]:
        return False
    for block, sums in enumerate(zip(*map(_DIGESTS.unpack, digests), strict=True)):
        if sums[0] == sums[1]:
            continue
        given = set()
        for store, on_disk in zip(sides, sums, strict=True):
            if store not in damaged:
                given.add(on_disk)
                continue
            with suppress(CorruptError, RecoveringError):
                data = await store.read(oid, block * BLOCK_SIZE, BLOCK_SIZE)
                given.add(block_sum(data))
        if len(given) > 1:
            return True
    return False


def _mortal(make: Callable[..., trio.CancelScope]) -> Callable[..., trio.CancelScope]:
    """What is shielded from cancellation is not shielded from its process's death."""

    def made(*args: Any, **kwargs: Any) -> trio.CancelScope:
        scope = make(*args, **kwargs)
        host = HOST.get()
        if scope.shield and host is not None:
            host.shields(scope)
        return scope

    return made


@contextmanager
def determined(world: World, seed: int) -> Iterator[None]:
    """Take chance, time and threads from the seed, for everything that runs in the block."""
    rng = random.Random(seed)
    start = 1_700_000_000.0
    numbers = count(1)
    former: list[tuple[Any, str, Any]] = []

    def put(owner: Any, name: str, value: Any) -> None:
        former.append((owner, name, getattr(owner, name)))
        setattr(owner, name, value)

    def made_up() -> uuid.UUID:
        return uuid.UUID(int=rng.getrandbits(128), version=4)

    put(trio, "CancelScope", _mortal(trio.CancelScope))
    put(trio, "move_on_after", _mortal(trio.move_on_after))
    put(trio, "sleep", world.network.sleep)
    put(trio, "sleep_until", world.network.sleep_until)
    put(trio, "current_time", lambda: world.network.now)
    put(trio.to_thread, "run_sync", world.threads.run_sync)
    put(diskwork, "start_thread", world.threads.start)

    def wall_clock() -> float:
        host = HOST.get()
        return start + trio.current_time() + (host.clock_s if host else 0.0)

    put(time, "time", wall_clock)
    for module in (connection, daemon_client, batched_reads):
        put(module, "perf_counter_ns", lambda: int(world.network.now * 1e9))
    put(file_requests, "_clock", connection.perf_counter_ns)
    # A mount's process numbers its file handles from there on.
    put(time, "monotonic_ns", count(10**9, 10**9).__next__)
    setting = partial(RecoveryRecord, out_after_s=world.out_after_s, parallel=world.parallel)
    put(wiring, "RecoveryRecord", setting)
    for (module, name), value in world.knobs.items():
        put(module, name, value)
    if not world.hints:
        put(server.Server, "publish", lambda self, cluster_map: None)
        put(MapFeed, "ping_answered", lambda *_: None)
    put(secrets, "token_hex", lambda size=16: rng.randbytes(size).hex())
    put(Audit, "is_enabled", True)
    put(Sizes, "of_drive", lambda _: world.sizes)
    put(secrets, "randbits", rng.getrandbits)
    put(uuid, "uuid4", made_up)
    put(link, "uuid4", made_up)
    put(link, "_numbers", numbers)
    put(router, "uuid4", made_up)
    scheduler = trio._core._run
    put(scheduler, "Instruments", dict)  # There are none, and each turn looks up eight.
    put(scheduler, "_ALLOW_DETERMINISTIC_SCHEDULING", True)
    state = scheduler._r.getstate()
    scheduler._r.seed(seed)
    random.seed(seed)
    try:
        yield
    finally:
        scheduler._r.setstate(state)
        for owner, name, value in reversed(former):
            setattr(owner, name, value)
