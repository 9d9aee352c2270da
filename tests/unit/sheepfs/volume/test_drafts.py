"""The copies of a rewrite are named only once they are durable, and only if they are current."""

import pytest
import trio

from e2e.soak import slow
from fakes.waiting import wait_until
from sheepfs.core.errors import RetryableError, SheepError
from sheepfs.core.geometry import OBJECT_SIZE, data_object
from sheepfs.core.wire import Op
from sheepfs.replication.object_writes import Housekeeping, ObjectWrite
from sheepfs.volume import mapping
from sheepfs.volume.write_gate import LetGoError
from unit.sheepfs.volume.cached_writes import BLOCK, held_up, written_once
from unit.sheepfs.volume.faults import B

pytestmark = slow

A, ZEROS = b"a" * BLOCK, bytes(BLOCK)


async def rewrite_with(mount, meanwhile, monkeypatch):
    """Freeze the disk and rewrite it; `meanwhile` runs when the first drafts are made."""
    await mount.write(0, 2 * A)
    await mount.snapshot()
    held, adopt, steps = mount.held, mapping._adopt_drafts, [meanwhile]

    async def adopt_later(held):
        if steps:
            assert held.copies.drafts
            assert held.map.get(0) != held.open_layer
            await steps.pop()()
        await adopt(held)

    monkeypatch.setattr(mapping, "_adopt_drafts", adopt_later)
    await mapping.rewrite(held, lambda layer: True, lambda *progress: None)


@pytest.mark.parametrize("change", ["write", "discard and write", "snapshot"])
async def test_a_draft_never_replaces_what_happened_meanwhile(tmp_path, monkeypatch, change):
    async with written_once(tmp_path) as (_, mount):

        async def meanwhile():
            targets.append(mount.held.open_layer)
            if change == "discard and write":
                await mount.volume.punch(0, OBJECT_SIZE)
            await (mount.snapshot() if change == "snapshot" else mount.write(0, B))

        targets = []
        await rewrite_with(mount, meanwhile, monkeypatch)
        assert [mount.held.map.get(0)] == targets
        await mount.volume.detach()
        expected = {"write": B + A, "discard and write": B + ZEROS, "snapshot": A + A}
        assert await mount.read(0, 2 * BLOCK) == expected[change]


async def test_a_detach_deletes_drafts(tmp_path, monkeypatch):
    async with written_once(tmp_path) as (cluster, mount):
        with pytest.raises(LetGoError):
            await rewrite_with(mount, mount.volume.detach, monkeypatch)
        draft = data_object(mount.etcd.record.layer, 0)
        assert mount.etcd.record.clean
        assert not any(node.store.get(draft) for node in cluster.nodes.values())
        assert await mount.read(0, 2 * BLOCK) == A + A


async def test_a_detach_ends_while_drafts_wait_for_a_flush_that_needs_etcd(tmp_path, monkeypatch):
    async def away(*_):
        raise RetryableError("etcd is away")

    async def rewrite():
        with pytest.raises(LetGoError):
            await mapping.rewrite(held, lambda layer: True, lambda *progress: None)

    async with written_once(tmp_path) as (_, mount):
        await mount.snapshot()
        held = mount.held
        monkeypatch.setattr(held._attacher, "save", away)
        held.live.grow(held.live.size + BLOCK)
        held.flush(lambda code: None)
        await wait_until(lambda: held.live.waits)
        with trio.fail_after(30):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(rewrite)
                await wait_until(lambda: held.flusher._pausing)
                with pytest.raises(SheepError):
                    await mount.volume.detach()
        assert mount.volume.attached is None


@pytest.mark.parametrize("kind", [Housekeeping, ObjectWrite])
async def test_a_change_ahead_of_a_failed_flush_decides_what_a_loss_means(tmp_path, kind):
    async with written_once(tmp_path) as (cluster, mount):
        replicator, codes = mount.held.replicator, []
        unflushed, state = replicator.unflushed, next(iter(replicator.objects.values()))

        def submit():
            return [replicator.change(state, Op.WRITE, 0, 1, b"b", codes.append, 0, kind)]

        written = set() if kind is Housekeeping else {state.group}
        async with mount.held.flusher.paused():
            unflushed.add(state)
            with held_up(cluster, Op.FLUSH):
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(unflushed.flush_behind, submit)
                    await wait_until(lambda: codes == [0])
                    assert unflushed._with_writes() == written
                    nursery.cancel_scope.cancel()
            assert (unflushed.groups, unflushed._with_writes()) == ({state.group}, written)
