"""Send writes to the write cache of a volume, and keep them from reaching the nodes."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager, contextmanager
from functools import partial
from pathlib import Path

from fakes.static_cluster import StaticCluster, static_cluster
from fakes.static_mount import StaticMount, StaticRecord
from sheepfs.core.wire import Op

BLOCK = 4096
Run = Callable[[], None]


@asynccontextmanager
async def written_once(path: Path) -> AsyncIterator[tuple[StaticCluster, StaticMount]]:
    """Return a cluster, and a mount whose disk has an object: it is known that nodes have room."""
    async with static_cluster(path) as (cluster, _):
        mount = StaticMount(cluster, StaticRecord())
        await mount.start()
        for _ in range(3):
            await mount.write(0, b"a" * 2 * BLOCK)
        await mount.flush()
        yield cluster, mount


def burst(mount: StaticMount, offsets, data) -> list[int | None]:
    """Begin a batch of writes; return a list that has each one's errno once it is answered."""
    codes: list[int | None] = [None] * len(offsets)

    def done(first: int, end: int, code: int) -> None:
        assert set(codes[first:end]) == {None}
        codes[first:end] = [code] * (end - first)

    mount.volume.write_many(offsets, data, done)
    return codes


@contextmanager
def held_up(cluster: StaticCluster, op: Op = Op.WRITE) -> Iterator[Run]:
    """Have node 1 do nothing with requests of one kind, until what this gives is called."""
    node = cluster.nodes[1]
    waiting: list[Run] = []
    usual = node.server.handlers[op]

    def go_on() -> None:
        node.server.handlers[op] = usual
        while waiting:
            waiting.pop(0)()

    node.server.handlers[op] = lambda client, header, payload: waiting.append(
        partial(usual, client, header, bytes(payload))
    )
    yield go_on
    go_on()
