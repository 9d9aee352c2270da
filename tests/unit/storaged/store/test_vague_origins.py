"""Releases 0.4 and 0.5 gave the small writes of several layers in a device class one origin."""

from unittest.mock import AsyncMock, Mock

import pytest

from fakes.drive import Drive
from fakes.faulty_disk import FaultyDisk
from sheepfs.core.errors import CorruptError
from sheepfs.core.geometry import (
    BLOCK_SIZE,
    ROW,
    data_object,
    kind_and_layer,
    layer_of,
    make_layer,
    next_serial,
)
from sheepfs.core.pools import SSD, make_pool
from storaged.replica import comparison, patching
from storaged.replica.layouts import Layout
from storaged.replica.requests import Requests
from storaged.replica.segment_sharing import SegmentSharing
from storaged.store.entry import is_vague
from storaged.store.patch import PatchBuilder
from storaged.store.rows import Packed, PeerCopy
from storaged.store.segments import plain_writes
from storaged.store.waiting import ask
from unit.sheepfs.kernels.test_local_blocks import crafted
from unit.storaged.legacy.serving import outcome, started
from unit.storaged.store.segments.rig import MEDIUM, PACK, block
from unit.storaged.store.test_new_copies import copy

POOL = make_pool(3, SSD)


@pytest.fixture(params=[1, 1027, 1072])
def family(request, monkeypatch):
    """Three relatives in one row of serials. From row 1,024 on, their origin looks like a layer."""
    monkeypatch.setattr(plain_writes, "layer_of", kind_and_layer)
    names, serial = [], request.param * ROW
    for _ in range(3):
        serial = next_serial(serial, POOL, 1 << 30)
        names.append(data_object(make_layer(serial, 45, POOL), 3))
    return names


def nodes():
    return started(FaultyDisk(), MEDIUM), started(FaultyDisk(), MEDIUM)


async def test_only_the_wrong_origins_are_vague(family):
    node, _ = nodes()
    await node.put(family[0], 0, block(1))
    origin = (await node.store.table(family[0])).sources[0]
    assert is_vague(family[2], origin)
    assert not any(is_vague(family[2], each) for each in (0, PACK, *map(layer_of, family)))


async def test_a_resync_gives_no_clone_the_block_of_another(family):
    (source, node), (_, one, other) = nodes(), family
    await source.put(one, 0, crafted(1))
    await source.put(other, 0, crafted(2))
    for name in one, other:
        await copy(source, node, name)
    assert await node.get(other, 0) == crafted(2)


async def test_a_batch_gives_no_clone_the_block_of_another(family):
    (source, _), (_, one, other) = nodes(), family
    await source.put(one, 0, crafted(1))
    await source.put(other, 0, crafted(2))
    assert await source.store.changes([PeerCopy(other, b"")], 64) == [None]


async def test_a_batch_still_copies_a_base(family, monkeypatch):
    (source, _), (base, heir, _) = nodes(), family
    await source.put(base, 0, block(1))
    monkeypatch.undo()
    await source.put(heir, BLOCK_SIZE, block(2), base)
    (found,) = await source.store.changes([PeerCopy(heir, b"")], 64)
    assert (found.base.oid, found.written) == (base, 0b10)


@pytest.mark.parametrize("has_written_the_base", [False, True])
async def test_a_resynced_heir_shares_the_blocks_of_its_base(family, has_written_the_base):
    (source, node), (base, heir, _) = nodes(), family
    await source.put(base, 0, block(1))
    await source.put(heir, BLOCK_SIZE, block(2), base)
    await (node.put(base, 0, block(1)) if has_written_the_base else copy(source, node, base))
    await copy(source, node, heir)
    assert len({(await node.store.table(name)).addresses[0] for name in (base, heir)}) == 1


async def test_heirs_follow_their_base_into_a_pack(family, nursery):
    (node, _), (base, heir, _) = nodes(), family
    await node.put(base, 0, block(1))
    await node.put(heir, BLOCK_SIZE, block(2), base)
    requests, wanted = Requests(Mock(), Mock(), nursery), await node.store.table(base)
    sharing = SegmentSharing(Mock(store=node.store), requests, node.store)
    await sharing.adopt(base, Packed({PACK: 1}, wanted.checksums), lambda: None)
    assert [(await node.store.table(name)).sources[0] for name in (base, heir)] == [PACK] * 2


async def spoil(node, name):
    """Damage the first block on the drive."""
    await ask(node.store._segments.settle)
    disk = node.directory.disk
    for path, offset in Drive(disk).spots(name, 0):
        fd = disk.open(path)
        disk.pwrite(fd, b"\xaa", offset + 999)
        disk.close(fd)
    assert await outcome(node.get(name)) is CorruptError


async def repair(source, node, name):
    """Like `copy`, but the node may have the object, and the source's copy may be damaged."""
    layout = AsyncMock(return_value=Layout.of(await source.store.table(name), with_origins=True))
    builder = PatchBuilder(await comparison.digests(node.store, name))
    found = await comparison.difference(source.store, name, builder.digests, salvage=True)
    builder.add(found.encode())
    sharing = SegmentSharing(Mock(store=node.store), Mock(), Mock())
    patch = builder.patch(found.version, found.lineage)
    patch = await sharing.shared_patch(name, patch, layout, None)
    await patching.apply_patch(node.store, name, patch, int)


async def test_a_resync_mends_no_clone_with_the_block_of_another(family):
    (source, node), (_, one, other) = nodes(), family
    await node.put(one, 0, crafted(1))
    await source.put(other, 0, crafted(2))
    await spoil(node, one)
    await copy(source, node, other)
    assert [await outcome(node.get(name)) for name in (one, other)] == [CorruptError, crafted(2)]


async def test_a_repair_gives_no_base_the_block_of_its_heir(family):
    (source, node), (base, heir, _) = nodes(), family
    for each in source, node:
        await each.put(base, 0, crafted(1))
        await each.put(heir, BLOCK_SIZE, block(2), base)
    await source.put(heir, 0, crafted(2))
    await spoil(node, base)
    await repair(source, node, heir)
    assert [await outcome(node.get(name)) for name in (base, heir)] == [CorruptError, crafted(2)]


async def test_a_salvaged_clone_does_not_get_the_block_of_another(family):
    (source, node), (_, one, other) = nodes(), family
    await node.put(one, 0, crafted(1))
    await source.put(other, 0, crafted(2))
    await source.put(other, BLOCK_SIZE, block(3))
    await spoil(source, other)
    await repair(source, node, other)
    assert [await outcome(node.get(other, n)) for n in (0, 1)] == [CorruptError, block(3)]


@pytest.mark.parametrize("order", [1, -1])
async def test_a_base_and_its_heir_share_a_block_again_once_both_are_repaired(family, order):
    (source, node), (base, heir, _) = nodes(), family
    for each in source, node:
        await each.put(base, 0, block(1))
        await each.put(heir, BLOCK_SIZE, block(2), base)
    await spoil(node, base)
    for name in (base, heir)[::order]:
        await repair(source, node, name)
        assert await node.get(name) == block(1)
    assert len({(await node.store.table(name)).addresses[0] for name in (base, heir)}) == 1
