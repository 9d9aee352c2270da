"""Run a story in which a VM holds a disk and a second host wants it."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from functools import partial

import trio

from sheepfs.cluster.cluster import Cluster
from sheepfs.cluster.connecting import join
from sheepfs.runtime.callbacks import completion
from sheepfs.runtime.tasks import plain_errors
from sheepfs.volume.volume import Volume
from sim.machine import HOST
from sim.stories import MIB, tell
from sim.world import CLUSTER, World

LEASE_OVER_S = 12.0
BACK_S = 10.0


class Two:
    """The mount whose VM writes to a VDI, and another one."""

    def __init__(self, world: World, one: Cluster, other: Cluster, volume: Volume) -> None:
        self.world = world
        self.one = one
        self.other = other
        self.volume = volume

    @property
    def vdi(self) -> int:
        return self.volume.record.id

    def lose_etcd(self) -> None:
        """Let the VM's host lose etcd alone."""
        self.world.clients["mount"].partition(silent=True)

    def isolate(self, how: str = "both") -> None:
        """Let nothing pass to the VM's host (`back`), from it (`there`), or `both`."""
        self.lose_etcd()
        for other in ("n1", "n2", "n3", "other"):
            if how != "back":
                self.world.network.cut("mount", other)
            if how != "there":
                self.world.network.cut(other, "mount")

    def heal(self) -> None:
        self.world.clients["mount"].heal()
        self.world.network.repair()

    async def write(self, data: bytes, offset: int = 0) -> None:
        """Write as the VM does: an error would be for good."""
        await completion(partial(self.volume.write, offset, data * 4096))
        await completion(self.volume.flush)

    async def goes_on(self) -> None:
        """Heal, and see that the VM has its disk."""
        self.heal()
        with trio.fail_after(BACK_S):
            while not await self.other.attachments.is_held(self.vdi):
                await trio.sleep(0.1)
            await self.write(b"z")

    @asynccontextmanager
    async def on_the_other(self) -> AsyncIterator[Volume]:
        """Open the VDI on the other host."""
        HOST.set(self.world.network.host("other"))
        async with self.other.opened(self.vdi) as volume:
            assert isinstance(volume, Volume)
            yield volume
        HOST.set(self.world.network.host("mount"))


def tell_two(story: Callable[[Two], Awaitable[None]], *, idle: bool = False) -> None:
    """Run a story of two mounts; `idle`: the other one levels what dead holders left."""

    async def told(world: World, cluster: Cluster) -> None:
        await cluster.catalog.vdis.create("v1.raw", 16 * MIB, 3)
        other = world.network.host("other")
        HOST.set(other)
        async with join(
            world.etcd_client(other), CLUSTER, "other", stays=idle, network=other
        ) as bystander:
            HOST.set(world.network.host("mount"))
            async with cluster.opened((await cluster.lookup("v1.raw")).id) as volume:
                assert isinstance(volume, Volume)
                await volume.attach()
                two = Two(world, cluster, bystander, volume)
                await two.write(b"a")
                try:
                    await story(two)
                finally:
                    two.heal()

    with plain_errors():
        tell(told, as_it_is=True)
