"""Misaligned writes whose edges were damaged after the members had verified them."""

import pytest

from e2e.soak import slow
from fakes.static_mount import LAYER
from fakes.waiting import wait_until
from sheepfs.core.geometry import data_object
from unit.sheepfs.volume.cached_writes import BLOCK, burst, written_once
from unit.sheepfs.volume.faults import B, C

pytestmark = slow
OID = data_object(LAYER, 0)
SKEW = 63 * 512 % BLOCK


async def test_rewriting_an_unreadable_sector_fails_only_that_write(tmp_path):
    async with written_once(tmp_path) as (cluster, mount):
        await mount.write(SKEW, B)
        await mount.flush()
        for node in cluster.nodes.values():
            await node.probe.spoil(OID)
        with pytest.raises(OSError, match="Errno 5"):
            await mount.read(SKEW, BLOCK)
        codes = burst(mount, [SKEW], [C])
        await wait_until(lambda: codes != [None])
        await mount.flush()
        assert codes != [0]


@pytest.mark.parametrize("damaged", [([0], [1], [1]), ([1], [1, 2], [2]), ([1], [2], [3])], ids=str)
async def test_cached_writes_succeed_if_the_members_can_repair_each_other(tmp_path, damaged):
    offsets = range(SKEW, 3 * BLOCK, BLOCK)
    async with written_once(tmp_path) as (cluster, mount):
        for offset in offsets:
            await mount.write(offset, B)
        await mount.flush()
        for node, blocks in zip(cluster.nodes.values(), damaged, strict=True):
            for block in blocks:
                await node.probe.spoil(OID, block * BLOCK)
        assert burst(mount, offsets, [C] * 3) == [0] * 3
        await mount.flush()
        assert await mount.read(0, SKEW + 3 * BLOCK) == b"a" * SKEW + C * 3
