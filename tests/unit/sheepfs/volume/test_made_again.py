"""An object is made again while its deletion is still in flight."""

from __future__ import annotations

import errno
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest
import trio

from fakes.static_cluster import StaticCluster
from fakes.static_mount import LAYER
from fakes.waiting import wait_until
from sheepfs.core.geometry import OBJECT_SIZE, data_object
from sheepfs.core.wire import Op
from sheepfs.runtime.callbacks import OperationError
from unit.sheepfs.volume.one_disk import BLOCK, A, B, copies, fill, mounted


@contextmanager
def slow_from_deletion(cluster: StaticCluster, node: int) -> Iterator[None]:
    """A node carries out a deletion, and what comes behind it, only after the block."""
    replica = cluster.nodes[node].replica
    handlers, held = dict(replica.handlers), []

    def handle(client, header, payload):
        if held or header.op == Op.DELETE:
            held.append((client, header, bytes(payload)))
        else:
            handlers[header.op](client, header, payload)

    replica.handlers.update(dict.fromkeys(handlers, handle))
    yield
    replica.handlers.update(handlers)
    assert held
    for request in held:
        replica.handle(*request)


async def test_a_refused_creation_is_not_forced_on_the_full_node(tmp_path: Path) -> None:
    async with mounted(tmp_path, OBJECT_SIZE) as (cluster, here, _):
        await here.write(0, A)
        await here.volume.punch(0, OBJECT_SIZE)
        with slow_from_deletion(cluster, 1):
            await here.flush()
            fill(here, 3)
            with pytest.raises(OperationError, match="ENOSPC"):
                await here.write(0, B)
        codes: list[int] = []
        here.volume.write(0, B, codes.append)
        await wait_until(lambda: codes == [errno.ENOSPC])
        await here.flush()
        await wait_until(lambda: copies(cluster, data_object(LAYER, 0)) == [None] * 3)


async def test_the_deletion_of_a_failed_copy_spares_a_later_copy(tmp_path: Path) -> None:
    async with mounted(tmp_path, OBJECT_SIZE) as (cluster, here, _):
        await here.write(0, A)
        await here.snapshot()
        fill(here, 3)
        with pytest.raises(OperationError, match="ENOSPC"):
            await here.write(0, B)
        codes: list[int] = []
        with slow_from_deletion(cluster, 1):
            await here.flush()
            with pytest.raises(OperationError, match="ENOSPC"):
                await here.write(0, B)
            cluster.nodes[3].probe.free()
            here.volume.write(BLOCK, B, codes.append)
            await trio.sleep(0.1)
        await wait_until(lambda: codes == [0])
        await here.flush()
        await here.held.replicator.settle_all()
        assert await here.read(0, 2 * BLOCK) == A + B


async def test_a_creation_behind_a_deletion_is_written_anew_after_a_power_cut(
    tmp_path: Path,
) -> None:
    oid = data_object(LAYER, 0)
    async with mounted(tmp_path, OBJECT_SIZE) as (cluster, here, _):
        await here.write(0, A)
        await here.volume.punch(0, OBJECT_SIZE)
        codes: list[int] = []
        with slow_from_deletion(cluster, 1):
            await here.flush()
            here.volume.write(0, B, codes.append)
            await wait_until(lambda: copies(cluster, oid) == [A, B, B])
            replicator = here.held.replicator
            state = replicator.objects[oid]
            # The version has reached the disk, and the data has not.
            cluster.nodes[2].probe.write(oid, 0, bytes(BLOCK), state.version)
            for write in state.writes:
                replicator.sender.park(write)
            replicator._renew({state.group})
            replicator.sender.send_stale(here.router.map)
        await wait_until(lambda: codes == [0])
        assert copies(cluster, oid) == [B] * 3
