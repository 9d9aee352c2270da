"""What must survive every fault: a guest's data, and the cluster's keys."""

from __future__ import annotations

from collections.abc import AsyncIterator, Collection, Iterator
from contextlib import asynccontextmanager, contextmanager
from functools import partial

import trio

from sheepfs.admin.base.session import Address, open_session
from sheepfs.admin.health.health import Health, get_health
from sheepfs.cluster.connecting import connect
from sheepfs.core.geometry import BLOCK_SIZE, OBJECT_SIZE
from sheepfs.identity.cluster_key import ClusterKey
from sheepfs.identity.credentials import Identity
from sheepfs.metadata.identities import Identities
from sheepfs.runtime.callbacks import completion, read_bytes
from sheepfs.runtime.tasks import plain_errors
from sheephost.devices import drive_keys, luks
from sim.machine import HOST
from sim.procedures.facts import node_in
from sim.procedures.processes import Process
from sim.procedures.site import HostSite
from sim.world import CLUSTER

DISK, OBJECTS = "vm.raw", 3
ETCD = "https://10.0.0.1:2379,https://10.0.0.2:2379,https://10.0.0.3:2379"
PATIENCE_S = 60.0


class Guest:
    """It runs on host1, with that host's certificate, and has its disk open only while it works.

    Attributes:
        key: the cluster key, as its administrator has saved it.
    """

    def __init__(self, site: HostSite) -> None:
        self._site, self._machine = site, site.machines[0]
        self._blocks: dict[int, bytes] = {}
        self._writes = 0
        self._authority = ""
        self.key: ClusterKey | None = None

    @contextmanager
    def _running(self) -> Iterator[None]:
        """Raises SheepError or trio.TooSlowError."""
        process = Process(self._machine, "guest")
        token = HOST.set(process)
        try:
            process.identity = Identity(self._machine.identity_dir)
            with trio.fail_after(PATIENCE_S), plain_errors():
                yield
        finally:
            HOST.reset(token)

    @asynccontextmanager
    async def _session(self) -> AsyncIterator:
        with self._running():
            async with open_session(Address(ETCD, CLUSTER)) as session:
                yield session

    @property
    def has_disk(self) -> bool:
        return bool(self._blocks)

    async def begin(self, copies: int) -> None:
        """Save the keys, make the disk, and write to each of its objects."""
        async with self._session() as session:
            self.key = await session.catalog.secrets.key()
            self._authority = (await Identities(session.store, session.keys).authority()).id
            await session.catalog.vdis.create(DISK, OBJECTS * OBJECT_SIZE, copies)
        await self.work(writes=OBJECTS)

    async def work(self, writes: int = 1) -> None:
        """Read back all that was written, and write more. Raises AssertionError."""
        with self._running():
            async with (
                connect(ETCD, CLUSTER, "host1:1:guest") as cluster,
                cluster.opened((await cluster.lookup(DISK)).id) as volume,
            ):
                for offset, block in self._blocks.items():
                    found = await read_bytes(volume, offset, BLOCK_SIZE)
                    assert found == block, f"the guest's block at {offset} is lost"
                for _ in range(writes):
                    self._writes += 1
                    offset = self._writes % OBJECTS * OBJECT_SIZE
                    block = self._writes.to_bytes(4) * (BLOCK_SIZE // 4)
                    await completion(partial(volume.write, offset, block))
                    await completion(volume.flush)
                    self._blocks[offset] = block

    async def add_disk(self, name: str, copies: int = 1) -> None:
        """Make a disk with some data, which nothing checks."""
        with self._running():
            async with connect(ETCD, CLUSTER, "host1:1:guest") as cluster:
                record = await cluster.catalog.vdis.create(name, OBJECT_SIZE, copies)
                async with cluster.opened(record.id) as volume:
                    await completion(partial(volume.write, 0, b"x" * BLOCK_SIZE))

    async def health(self) -> Health:
        async with self._session() as session:
            return await get_health(session)

    async def wait_well(self, excused: Collection[str] = ()) -> Health:
        """Wait until health is ok but for these codes, and no data moves. Raises AssertionError."""
        deadline, pause_s = trio.current_time() + PATIENCE_S, 0.25
        while True:
            health = await self.health()
            found = (each for each in health.findings if each.affects_verdict)
            troubles = [f"{each.code}: {each.text}" for each in found if each.code not in excused]
            if not (troubles or health.activity):
                return health
            assert trio.current_time() < deadline, f"health: {troubles or health.activity}"
            await trio.sleep(pause_s := 2 * pause_s)

    async def check_secrets(self) -> None:
        async with self._session() as session:
            key = await session.catalog.secrets.key()
            is_rotated = key and key.generation > self.key.generation
            assert key == self.key or is_rotated, "the cluster key is lost"
            authority = await Identities(session.store, session.keys).authority()
            assert authority.id == self._authority, "the authority is lost"

    def check_drives(self) -> None:
        """Each node of the map is on a drive, and each drive with a node opens."""
        nodes = set()
        for machine in self._site.machines:
            nodes.update(map(node_in, machine.first_place.parent.glob("*")))
            for device in machine.drives.devices.values():
                if device.below or not (node := device.stored and node_in(device.stored.directory)):
                    continue
                nodes.add(node)
                if header := device.header:
                    file = drive_keys.key_file(machine, header.uuid)
                    keys = [file.read_bytes()] if file.exists() else []
                    copies = drive_keys.sealed_copies(luks.Header("", tokens=header.tokens))
                    keys += [each.opened({self.key.id: self.key}) for each in copies if self.key]
                    assert header.key in keys, f"no key opens the drive of node {node}"
        if self.has_disk and (found := self._site.map()):
            erased = found.nodes.keys() - nodes
            assert not erased, f"the drives of nodes {erased} are erased, but not removed"
