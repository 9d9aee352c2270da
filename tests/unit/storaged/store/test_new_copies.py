"""A new copy that is stored by runs of blocks equals one that is stored block by block."""

import gc
import random
import weakref
from unittest.mock import AsyncMock, Mock

import pytest

from fakes.faulty_disk import FaultyDisk
from sheepfs.core.errors import CorruptError, StaleObjectError
from sheepfs.core.geometry import BLOCK_SIZE
from storaged.replica import comparison, patching
from storaged.replica.layouts import Layout
from storaged.replica.segment_sharing import SegmentSharing
from storaged.store.disk import FileDisk
from storaged.store.patch import PatchBuilder
from storaged.store.rows import NOTHING, Packed, Patch, Whole
from storaged.store.segments.staging import Staging
from storaged.store.waiting import NotReadyError, ask, when_ready
from unit.storaged.legacy.serving import started
from unit.storaged.store.segments.rig import MEDIUM, PACK, Rig, audit, block, oid

pytestmark = pytest.mark.slow
FAMILY = [oid(serial) for serial in range(1, 5)]


async def family(rng):
    """Return a node with a chain of heirs. The last has a lineage and packed blocks."""
    node, base = started(FaultyDisk(), MEDIUM), 0
    for name in FAMILY:
        count = rng.choice((1, 70)) if base else 300
        await node.put(name, rng.randrange(200) * BLOCK_SIZE, rng.randbytes(count << 12), base)
        await node.put(name, rng.randrange(300) * BLOCK_SIZE, 3 * BLOCK_SIZE)
        base = name
    version, packed = node.store.get(base).version, Packed({PACK: 0b1101 << 250}, [9] * 1024)
    await when_ready(node.store.change, Patch(base, version, 0, version, 7, {}, packed=packed))
    return node


async def copy(source, node, name):
    """Resync an absent object; return how many blocks were sent."""
    layout = AsyncMock(return_value=Layout.of(await source.store.table(name), with_origins=True))
    sharing = SegmentSharing(Mock(store=node.store), Mock(), Mock())
    digests, first = await sharing.at_hand(name, layout)
    builder, found = PatchBuilder(digests), await comparison.difference(source.store, name, digests)
    builder.add(found.encode())
    patch = builder.patch(found.version, found.lineage)
    patch = await sharing.shared_patch(name, patch, layout, first)
    await patching.apply_patch(node.store, name, patch, int)
    return len(patch.differs)


@pytest.mark.parametrize("seed", range(6))
async def test_a_family_is_stored_as_it_is_block_by_block(seed, monkeypatch):
    source, results = await family(random.Random(seed)), []
    names = FAMILY[seed % 2 :]  # Without the first, its heir owns blocks of another layer.
    if seed % 3 == 2:
        monkeypatch.setattr(Staging, "take", lambda *_: None)
    for unused in ("_blocks", None), ("_create", AsyncMock(return_value=False)):
        node = started(FaultyDisk(), MEDIUM)
        with monkeypatch.context() as knobs:
            knobs.setattr(patching, *unused)
            for name in names:
                await copy(source, node, name)
        await ask(node.store._segments.settle)
        audit(node.store._segments._state)
        results.append([node.store._segments.usage()])
        for name, has in (await node.store.holdings(names)).items():
            table = await node.store.table(name)
            assert table[2:] == (await source.store.table(name))[2:]
            assert not (await node.store.check(name)).blocks
            results[-1].append((table.stat._replace(changed=0), table.addresses, has[1:]))
    assert results[0] == results[1]


async def test_a_bad_block_of_a_relative_is_pulled_and_repaired(tmp_path):
    base, heir, *_ = FAMILY
    source, node = started(FaultyDisk(), MEDIUM), started(FileDisk(tmp_path), MEDIUM)
    await source.put(base, 0, block(1) * 200)
    await source.put(heir, 0, block(2), base)
    await copy(source, node, base)
    await ask(node.store._segments.settle)
    with (tmp_path / "segments/0").open("r+b") as segment:
        segment.seek((await node.store.table(base)).addresses[199] * BLOCK_SIZE)
        segment.write(b"rotten")
    assert await copy(source, node, heir) == 2
    assert await node.get(base, 199) == await node.get(heir, 199) == block(1)
    node.store.close(clean=False)


def test_a_whole_object_is_refused_unless_its_data_and_its_relative_fit():
    rig, (base, heir, *_) = Rig(MEDIUM), FAMILY
    rig.write(base, 0, block(1) + block(2), NOTHING)
    _, addresses, sums, sources = rig.call("table", base)
    slot = addresses[0], sums[0], sources[0]
    good = Whole(sums, sources, [(1, block(2))], {base: {0: slot}})
    for whole, error in (
        (good._replace(runs=[(1, block(3))]), CorruptError),
        (good._replace(held={base: {0: (addresses[1], *slot[1:])}}), StaleObjectError),
        (good._replace(checksums=(5, *sums[1:])), StaleObjectError),
    ):
        with pytest.raises(error):
            rig.apply(Patch(heir, 0, 0, 1, 0, {}, whole=whole))
    rig.apply(Patch(heir, 0, 0, 1, 0, {}, whole=good))
    with pytest.raises(StaleObjectError):
        rig.apply(Patch(heir, 1, 0, 2, 0, {}, whole=good))
    rig.call("flush")
    rig.restart()
    assert (rig.read(heir, 0, 2), rig.used()) == (block(1) + block(2), 3)


async def test_the_data_of_a_change_that_has_waited_needs_no_garbage_collection():
    waits, data = [lambda retry: retry(None)], memoryview(block(1))

    def change(_):
        if waits:
            raise NotReadyError(waits.pop())

    reference = weakref.ref(data)
    gc.disable()
    try:
        await when_ready(change, data)
        del data
        assert reference() is None
    finally:
        gc.enable()
