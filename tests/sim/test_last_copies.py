"""Stories about verifying the data that a node's erasure would leave without redundancy."""

from contextlib import asynccontextmanager
from unittest.mock import AsyncMock

import pytest
import trio

from e2e.soak import in_soak, slow
from fakes.drive import Drive
from sheepfs.admin.nodes import nodes
from sheepfs.admin.repair import copy_proof
from sheepfs.admin.repair.last_copies import LastCopies, UnverifiedError
from sheepfs.core.errors import UnreachableError, UsageError
from sheepfs.core.geometry import is_map_object
from sheephost.plan.proof import Proof
from sim.packed_cluster import noise, told
from sim.test_shard_damage import Shards, packed_and_paused
from sim.test_unused_pools import SCRATCH, create, delete, session_of


class Pair:
    """The two nodes of a disk with two copies. The drive of `leaving` is to be erased."""

    @classmethod
    async def make(cls, world, cold):
        await create(cold, 2)
        await world.wait_whole()
        pair = cls()
        pair.world, pair.cold, pair.session = world, cold, await session_of(cold)
        pair.number, other = world.map().pools[2][0].sync
        pair.leaving, pair.keeper = cold.node_of(pair.number), cold.node_of(other)
        return pair

    @property
    def store(self):
        return self.cold.at(self.keeper).replica.store

    @property
    def objects(self):
        return [each.oid for each in self.store.list(2, 0)]

    async def rot(self, oids, *nodes):
        for node in nodes:
            drive = Drive(node.disk)
            for oid in oids:
                await self.cold.until("it has left the log", lambda: drive.is_in_place(oid))  # noqa: B023
                drive.rot(oid, 0)

    async def verify(self):
        await LastCopies([self.number], "test").verify(self.session)

    async def prove(self):
        await Proof(self.session, [self.number], "test")()

    async def assert_good(self, oids):
        for oid in oids:
            assert (await self.cold.on(self.keeper, self.store.check, oid)).is_good

    @asynccontextmanager
    async def watching_reads(self, interrupt_at=0):
        read, original = [], copy_proof.bad_blocks
        with pytest.MonkeyPatch.context() as patch, trio.CancelScope() as scope:

            async def bad_blocks(link, address):
                read.append(address["oid"])
                if len(read) == interrupt_at:
                    scope.cancel()
                return await original(link, address)

            patch.setattr(copy_proof, "bad_blocks", bad_blocks)
            yield read


@slow
@told()
async def test_rot_in_maps_snapshots_and_the_trash_is_repaired_from_the_leaving_node(world, cold):
    pair = await Pair.make(world, cold)
    await cold.mount.snapshot((await cold.mount.lookup(SCRATCH)).id, "gold")
    await cold.write(0, noise("later"), SCRATCH)
    await create(cold, 2, "deleted.raw")
    await delete(cold, "deleted.raw", keep_s=3600)
    oids = pair.objects
    assert (sum(map(is_map_object, oids)), len(oids)) == (3, 6)
    await pair.rot(oids, pair.keeper)
    async with pair.watching_reads() as read:
        await pair.prove()
    assert set(read) == set(oids), "the disk with three copies keeps two, and is not read"
    await pair.assert_good(oids)


@slow
@told()
async def test_a_copy_that_has_vanished_is_fetched_again(world, cold):
    pair = await Pair.make(world, cold)
    oids = pair.objects
    for oid in oids:
        await pair.store.table(oid)
        pair.store.delete(oid)
    await pair.verify()
    assert pair.objects == oids


@in_soak
@told()
async def test_rot_is_refused_while_the_leaving_node_is_stopped(world, cold):
    pair = await Pair.make(world, cold)
    cold.set_recovery(out_after_s=600.0)
    oids = [oid for oid in pair.objects if not is_map_object(oid)]
    await pair.rot(oids, pair.keeper)
    async with cold.without(pair.leaving, cleanly=True):
        with pytest.raises(UnverifiedError, match="may have good copies"):
            await pair.verify()
    await world.wait_whole()
    await pair.verify()
    await pair.assert_good(oids)


@in_soak
@told()
async def test_a_missing_copy_is_refused_while_the_leaving_node_is_stopped(world, cold):
    pair = await Pair.make(world, cold)
    cold.set_recovery(out_after_s=600.0)
    (oid,) = [oid for oid in pair.objects if not is_map_object(oid)]
    async with cold.without(pair.leaving, cleanly=True):
        await pair.store.table(oid)
        pair.store.delete(oid)
        with pytest.raises(UnverifiedError, match="is missing on node"):
            await pair.verify()


@in_soak
@told()
async def test_a_rebuild_from_a_rotten_copy_proves_nothing(world, cold):
    await refused_despite_a_rebuild(world, cold, "rot")


@in_soak
@told()
async def test_a_rebuild_that_lacks_an_object_proves_nothing(world, cold):
    await refused_despite_a_rebuild(world, cold, "loss")


async def refused_despite_a_rebuild(world, cold, harm):
    pair = await Pair.make(world, cold)
    cold.set_recovery(out_after_s=20.0)
    (oid,) = [oid for oid in pair.objects if not is_map_object(oid)]
    if harm == "rot":
        await pair.rot([oid], pair.keeper)
    async with cold.without(pair.leaving, cleanly=True):
        if harm == "loss":
            await pair.store.table(oid)
            pair.store.delete(oid)
        with pytest.raises(UnverifiedError, match="may still be needed"):
            await pair.verify()
        assert len(world.map().pools[2][0].sync) == 2
        with pytest.raises(UnverifiedError, match="a rescue may need it"):
            await pair.prove()
        await delete(cold)
        await pair.prove()


@in_soak
@told(nodes=4)
async def test_a_drain_moves_the_good_copy(world, cold):
    pair = await Pair.make(world, cold)
    oids = pair.objects
    await pair.rot(oids, pair.keeper)
    await nodes.empty(pair.session, world.map(), [pair.number])
    await pair.prove()
    (heir,) = {cold.node_of(number) for number in world.map().pools[2][0].sync} - {pair.keeper}
    pair.keeper = heir
    await pair.assert_good(oids)


@slow
@told()
async def test_passing_errors_do_not_undo_a_long_search_for_missing_copies(world, cold):
    pair = await Pair.make(world, cold)
    for tag in "ab":
        await cold.mount.snapshot((await cold.mount.lookup(SCRATCH)).id, tag)
    walks, original = [], copy_proof.CopyProver._named

    async def fail_every_other_time(prover, record):
        walks.append(record.map)
        if len(walks) % 2:
            raise UnreachableError("a passing error")
        await trio.sleep(3)
        return await original(prover, record)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("sheepfs.admin.repair.last_copies.PATIENCE_S", 2)
        patch.setattr(copy_proof.CopyProver, "_named", fail_every_other_time)
        await pair.verify()
    assert len(walks) == 2 * len(set(walks)) == 6


@slow
@told()
async def test_a_later_command_resumes_and_a_node_that_cannot_read_is_refused(world, cold):
    pair = await Pair.make(world, cold)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(copy_proof, "bad_blocks", AsyncMock(side_effect=UsageError("unknown op")))
        with pytest.raises(UnverifiedError, match="unknown op"):
            await pair.verify()
    async with pair.watching_reads(interrupt_at=2):
        await pair.verify()
        pytest.fail("it was not interrupted")
    async with pair.watching_reads() as read:
        await pair.verify()
    assert read == pair.objects, "an unfinished group does not count"
    async with pair.watching_reads() as read:
        await pair.verify()
        assert not read
        await LastCopies([pair.number], "another").verify(pair.session)
        assert read == pair.objects


@slow
@told()
async def test_bad_and_missing_shards_are_rebuilt_if_none_is_to_spare(world, cold):
    await cold.pack()
    shards, session = Shards(cold), await session_of(cold)
    shards.rot(1, 0)
    await LastCopies([cold.slots[0].node], "rot").verify(session)
    assert shards.at_home() == shards.files
    shards.remove(2)
    await LastCopies([cold.slots[0].node], "loss").verify(session)
    assert shards.at_home() == shards.files


@in_soak
@told()
async def test_a_shard_that_is_not_rebuilt_is_refused(world, cold):
    await packed_and_paused(cold)
    Shards(cold).rot(1, 0)
    with pytest.raises(UnverifiedError):
        await LastCopies([cold.slots[0].node], "test").verify(await session_of(cold))
