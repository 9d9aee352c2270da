"""A holder dies during a write while a node joins: after the next attach, all copies agree (I2)."""

from contextlib import ExitStack, suppress
from functools import partial
from unittest.mock import patch

import pytest
import trio

from e2e.soak import gate_cases, in_soak, slow
from fakes.drive import Drive
from sheepfs.cluster.connecting import join
from sheepfs.core.errors import NoSpaceError, RecoveringError, SheepError
from sheepfs.core.geometry import data_object
from sheepfs.core.records import RecoveryRecord
from sheepfs.replication.resync import Resyncer
from sheepfs.runtime.callbacks import completion, read_bytes
from sheepfs.volume import crash_resync
from sim.full_drives import fill
from sim.machine import HOST
from sim.outages import LATER, NEW, OLD, configure, end, start
from sim.stories import MIB, change, cut_off, is_joining, tell, write
from sim.two_hosts import LEASE_OVER_S
from sim.world import CLUSTER, SMALL_STORE
from storaged.leader.leader import Leader
from storaged.leader.promotions import Promotions
from storaged.leader.relief import Relief
from storaged.recovery import recovery
from storaged.recovery.batches import Batch
from storaged.recovery.recovery import Recovery
from storaged.replica import resync_from_peer
from storaged.replica.comparing import Comparing
from storaged.replica.local import Peers
from storaged.replica.resync_from_peer import Transfer
from storaged.replica.segment_changes import SegmentChanges, decode_writes
from storaged.store import superblock

pytestmark = slow


async def hold_and_die(world, vdi, steps, task_status):
    HOST.set(host := world.network.host("vm"))
    with suppress(SheepError):
        async with (
            join(world.etcd_client(host), CLUSTER, "vm", network=host) as cluster,
            cluster.opened(vdi) as volume,
        ):
            await volume.attach()
            await write(volume, 0, NEW)
            await completion(volume.flush)
            await steps(volume)
            cut_off(world, "vm", *(node.name for node in world.nodes))
            world.clients["vm"].partition(silent=True)
            task_status.started()
            await trio.sleep_forever()


async def write_to_some(world, volume, unreached, offset=0):
    cut_off(world, "vm", *(node.name for node in unreached))
    volume.write(offset, LATER, lambda code: None)
    volume.flush(lambda code: None)
    await trio.sleep(0.1)


async def write_and_die(world, vdi, unreached, offset, task_status):
    steps = partial(write_to_some, world, unreached=unreached, offset=offset)
    await hold_and_die(world, vdi, steps, task_status)


async def not_yet(self):
    """Stand in for the report of a node that has much else to copy."""
    return True


async def disk_with_a_node_down(world, cluster):
    record = await cluster.catalog.vdis.create("v.raw", 8 * MIB, 3)
    await change(cluster, "v.raw", 0, OLD)
    *members, joiner = sorted(world.nodes, key=lambda node: node is not world.leader())
    await end([joiner])
    await trio.sleep(5)
    return record, members, joiner


async def disk_with_two_nodes_down(world, cluster):
    record = await cluster.catalog.vdis.create("v.raw", 8 * MIB, 4)
    await change(cluster, "v.raw", 4 * MIB, OLD)
    joiners = sorted(world.nodes, key=lambda node: node is not world.leader())[2:]
    await end(joiners)
    await trio.sleep(5)
    return record, joiners


async def resync(cluster, record):
    async with cluster.opened(record.id) as volume:
        await volume.attach()
        await volume.attached.crash_resync.ended.wait()


async def final_copies(world, record, index=0):
    await world.wait_whole()
    await trio.sleep(2)
    return {Drive(node.disk).read(data_object(record.layer, index)) for node in world.nodes}


def id_of(node):
    return superblock.read(node.disk).node


@gate_cases("resync-joiner", "read-members")
@pytest.mark.parametrize("misses", ["joiner", "members"])
@pytest.mark.parametrize("first_use", ["resync", "read"])
def test_a_joining_node_gets_the_copy_that_the_next_holder_has_found(first_use, misses):
    async def never(*arguments):
        await trio.sleep_forever()

    async def read(cluster, record):
        with patch.object(crash_resync, "resync_all", never):
            async with cluster.opened(record.id) as volume:
                await volume.attach()
                await read_bytes(volume, 0, 4096)

    async def story(world, cluster):
        record, members, joiner = await disk_with_a_node_down(world, cluster)
        async with trio.open_nursery() as nursery:
            with patch.object(Recovery, "_report", not_yet):
                await start([joiner], 5)
                unreached = [joiner] if misses == "joiner" else members
                await nursery.start(write_and_die, world, record.id, unreached, 0)
                await trio.sleep(LEASE_OVER_S)
                await (read if first_use == "read" else resync)(cluster, record)
            assert await final_copies(world, record) == {LATER if misses == "joiner" else NEW}
            nursery.cancel_scope.cancel()

    tell(story, groups=1, as_it_is=True)


def test_a_joining_node_that_cannot_tell_its_versions_is_not_believed():
    passes_gate = Comparing._passes_gate

    async def story(world, cluster):
        record, _, joiner = await disk_with_a_node_down(world, cluster)
        late = id_of(joiner)

        def lacks_the_newest_map(self, header, oid):
            return self._gate.node != late and passes_gate(self, header, oid)

        async with trio.open_nursery() as nursery:
            with patch.object(Recovery, "_report", not_yet):
                await start([joiner], 5)
                await nursery.start(write_and_die, world, record.id, [joiner], 0)
                await trio.sleep(LEASE_OVER_S)
                with patch.object(Comparing, "_passes_gate", lacks_the_newest_map):
                    await resync(cluster, record)
            assert await final_copies(world, record) == {LATER}
            nursery.cancel_scope.cancel()

    tell(story, groups=1, as_it_is=True)


def test_a_copy_that_was_fetched_before_the_members_were_made_equal_does_not_count():
    is_fetched, may_apply, ask = trio.Event(), trio.Event(), Batch._ask

    async def slow_ask(*arguments):
        answers = await ask(*arguments)
        is_fetched.set()
        await may_apply.wait()
        return answers

    async def story(world, cluster):
        record, members, joiner = await disk_with_a_node_down(world, cluster)
        source = next(node for node in members if id_of(node) == world.map().pools[3][0].sync[0])
        async with trio.open_nursery() as nursery:
            await nursery.start(write_and_die, world, record.id, [source], 0)
            await trio.sleep(LEASE_OVER_S)
            with patch.object(Batch, "_ask", slow_ask):
                await start([joiner], 0)
                await is_fetched.wait()
                await resync(cluster, record)
                may_apply.set()
            assert await final_copies(world, record) == {LATER}
            nursery.cancel_scope.cancel()

    tell(story, groups=1, as_it_is=True)


@in_soak
def test_a_list_that_was_made_before_the_last_write_does_not_count():
    is_listed, may_arrive, list_piece = trio.Event(), trio.Event(), recovery.list_piece

    async def late_list(*arguments, **more):
        found = await list_piece(*arguments, **more)
        is_listed.set()
        await may_arrive.wait()
        return found

    async def story(world, cluster):
        record = await cluster.catalog.vdis.create("v.raw", 8 * MIB, 3)
        await change(cluster, "v.raw", 0, OLD)
        *_, joiner = sorted(world.nodes, key=lambda node: node is not world.leader())

        async def steps(volume):
            await end([joiner])
            await trio.sleep(5)
            await write(volume, 4 * MIB, NEW)
            await completion(volume.flush)
            await start([joiner], 0)
            await is_listed.wait()
            await trio.sleep(0.2)
            await write_to_some(world, volume, [joiner])

        async with trio.open_nursery() as nursery:
            with patch.object(recovery, "list_piece", late_list):
                await nursery.start(hold_and_die, world, record.id, steps)
                # By force, because the list would time out before the lease ends.
                await cluster.attachments.take_from_holder(record.id, None)
                await resync(cluster, record)
                may_arrive.set()
            assert await final_copies(world, record) == {LATER}
            nursery.cancel_scope.cancel()

    tell(story, groups=1, as_it_is=True)


@in_soak
def test_a_join_does_not_wait_for_a_version_that_a_dead_holder_has_undone(monkeypatch):
    monkeypatch.setattr("sim.world.SMALL_STORE", SMALL_STORE._replace(pool=64))
    repair, is_halfway = Resyncer._repair, trio.Event()

    async def story(world, cluster):
        record, members, joiner = await disk_with_a_node_down(world, cluster)
        await change(cluster, "v.raw", 0, NEW)
        configure(world, "recovery", RecoveryRecord(paused=True))
        await start([joiner], 5)
        second = next(node for node in members if id_of(node) == world.map().pools[3][0].sync[1])
        joining = id_of(joiner)

        async def repair_only_members(self, node, *arguments):
            if node == joining:
                is_halfway.set()
                await trio.sleep_forever()
            await trio.sleep(0.2)  # By then the joining node has noted the write.
            return await repair(self, node, *arguments)

        async def overfill(volume):
            capacity = second.disk.capacity
            fill([second], 1 << 29)
            await trio.sleep(12)
            with patch.object(Resyncer, "_repair", repair_only_members):
                with suppress(SheepError):
                    for block in range(1, 1024, 4):
                        await write(volume, block * 4096, LATER * 3)
                await is_halfway.wait()
            second.disk.capacity = capacity

        async with trio.open_nursery() as nursery:
            await nursery.start(hold_and_die, world, record.id, overfill)
            await trio.sleep(LEASE_OVER_S)
            configure(world, "recovery", RecoveryRecord())
            await trio.sleep(60)
            assert not is_joining(world)
            assert len(await final_copies(world, record)) == 1
            nursery.cancel_scope.cancel()

    tell(story, groups=1, as_it_is=True)


def refuse_write(stack, node, offset):
    """Have a node find no room for the write at an offset."""
    apply = SegmentChanges._apply

    def refuse(self, header, data, parent):
        if self._gate.node == node and header.offset == offset:
            raise NoSpaceError("full")
        return apply(self, header, data, parent)

    for name, replacement in (
        ("_apply", refuse),
        # The fast paths would bypass it.
        ("sift", lambda self, client, number, payload: decode_writes(number, payload)),
        ("overwrite", lambda self, header, payload: self._apply(header, payload, 0)),
    ):
        stack.enter_context(patch.object(SegmentChanges, name, replacement))


async def begin_write_and_flush(volume, offset):
    volume.write(offset, LATER, lambda code: None)
    await trio.sleep(0.05)
    volume.flush(lambda code: None)
    await trio.sleep(0.05)


async def lose_member(world, member):
    """End a member, and wait until the map shows that its group has changed."""
    changed = world.map().pools[3][0].changed
    await end([member])
    while world.map().pools[3][0].changed == changed:
        await trio.sleep(0.02)


@in_soak
@pytest.mark.parametrize("meanwhile", ["the next write is undone", "the group changes"])
def test_a_copy_from_a_member_that_lagged_does_not_count(meanwhile):
    """The joining node misses a write, and pulls the object from a member that lacks it still."""
    may_copy, is_pulled, may_finish, is_halfway = (trio.Event() for _ in range(4))
    resync_all, finish, repair = Recovery._resync_all, Transfer.finish, Resyncer._repair
    is_undone = meanwhile == "the next write is undone"

    async def copy_later(*arguments):
        await may_copy.wait()
        return await resync_all(*arguments)

    async def finish_late(*arguments, **more):
        if may_copy.is_set() and not is_pulled.is_set():
            is_pulled.set()
            await may_finish.wait()
        return await finish(*arguments, **more)

    async def story(world, cluster):
        record, members, joiner = await disk_with_a_node_down(world, cluster)
        await change(cluster, "v.raw", 0, NEW)
        by_id, joining = {id_of(node): node for node in members}, id_of(joiner)
        lagging, confirming = world.map().pools[3][0].sync

        async def repair_only_members(self, node, *arguments):
            if node == joining:
                is_halfway.set()
                await trio.sleep_forever()
            return await repair(self, node, *arguments)

        async def steps(volume):
            await start([joiner], 5)
            cut_off(world, "vm", by_id[lagging].name)
            with patch.object(Peers, "source", lambda self, *group: self.link(confirming)):
                for offset in (0, 8192) if is_undone else (0,):
                    await begin_write_and_flush(volume, offset)
            may_copy.set()
            await is_pulled.wait()
            world.network.repair()
            if is_undone:
                await is_halfway.wait()
            else:
                await trio.sleep(0.7)
                await lose_member(world, by_id[confirming])
                await trio.sleep(0.1)
            may_finish.set()
            await trio.sleep(0.1)

        with ExitStack() as stack:
            stack.enter_context(patch.object(Recovery, "_resync_all", copy_later))
            stack.enter_context(patch.object(Transfer, "finish", finish_late))
            if is_undone:
                refuse_write(stack, lagging, 8192)
                stack.enter_context(patch.object(Resyncer, "_repair", repair_only_members))
            async with trio.open_nursery() as nursery:
                await nursery.start(hold_and_die, world, record.id, steps)
                await trio.sleep(40)
                assert Drive(joiner.disk).read(data_object(record.layer, 0)) == LATER
                nursery.cancel_scope.cancel()

    tell(story, groups=1, as_it_is=True)


@in_soak
@pytest.mark.parametrize("delayed", ["the request", "the copying"])
def test_a_node_that_joins_during_a_repair_is_compared_too(delayed):
    """The first joining node is promoted before its repair has ended, and becomes a source."""
    is_doubted, may_repair = trio.Event(), trio.Event()

    def delay(stack, owner, name):
        function = getattr(owner, name)

        async def late(*arguments, **more):
            is_doubted.set()
            await may_repair.wait()
            return await function(*arguments, **more)

        stack.enter_context(patch.object(owner, name, late))

    async def story(world, cluster):
        record, (first, second) = await disk_with_two_nodes_down(world, cluster)
        promoted = id_of(first)
        unreported, delays = ExitStack(), ExitStack()

        async def promote_and_join():
            await is_doubted.wait()
            unreported.close()
            while promoted not in world.map().pools[4][0].sync:
                await trio.sleep(0.05)
            with patch.object(Peers, "source", lambda self, *group: self.link(promoted)):
                await start([second], 2)
            may_repair.set()
            await trio.sleep(0.5)
            delays.close()

        with unreported, delays:
            unreported.enter_context(patch.object(Recovery, "_report", not_yet))
            async with trio.open_nursery() as nursery:
                await start([first], 5)
                await nursery.start(write_and_die, world, record.id, [first], 4 * MIB)
                await trio.sleep(LEASE_OVER_S)
                async with cluster.opened(record.id) as volume:
                    if delayed == "the request":
                        delay(delays, Resyncer, "_repair")
                    else:
                        delay(delays, resync_from_peer.Resyncer, "resync")
                    await volume.attach()
                    if delayed == "the copying":
                        # So the holder cannot tell by itself that the group has changed.
                        delays.enter_context(patch.object(cluster.router, "take_map"))
                    nursery.start_soon(promote_and_join)
                    await volume.attached.crash_resync.ended.wait()
                assert await final_copies(world, record, index=1) == {LATER}
                nursery.cancel_scope.cancel()

    tell(story, groups=1, nodes=4, as_it_is=True)


@in_soak
def test_a_promotion_that_the_holder_has_not_seen_passes_on_no_old_copy():
    """Of two joining nodes, one fails to repair its copy, and then fetches the other's."""
    is_doubted, may_fetch, may_repair = (trio.Event() for _ in range(3))
    resync_all, repair = Recovery._resync_all, Resyncer._repair

    async def story(world, cluster):
        record, joiners = await disk_with_two_nodes_down(world, cluster)
        await change(cluster, "v.raw", 0, OLD)
        lacking, promoted = world.map().pools[4][0].away
        unreported, faults = ExitStack(), ExitStack()

        async def steps(volume):
            await write(volume, 4 * MIB, NEW)
            await completion(volume.flush)
            await write_to_some(world, volume, joiners, 4 * MIB)

        async def fetch_later(self, *arguments):
            if self._local.gate.node == lacking:
                await may_fetch.wait()
            return await resync_all(self, *arguments)

        async def repair_badly(self, node, *arguments):
            if node == promoted:
                is_doubted.set()
                await may_repair.wait()
                return await repair(self, node, *arguments)
            failure = RecoveringError("the source does not answer")
            with patch.object(resync_from_peer.Resyncer, "resync", side_effect=failure):
                return await repair(self, node, *arguments)

        async def promote_and_fetch():
            await is_doubted.wait()
            unreported.close()
            while promoted not in world.map().pools[4][0].sync:
                await trio.sleep(0.05)
            with patch.object(Peers, "source", lambda self, *group: self.link(promoted)):
                may_fetch.set()
                await trio.sleep(2)
            may_repair.set()
            await trio.sleep(0.5)
            faults.close()

        with unreported, faults:
            unreported.enter_context(patch.object(Recovery, "_report", not_yet))
            faults.enter_context(patch.object(Recovery, "_resync_all", fetch_later))
            async with trio.open_nursery() as nursery:
                await start(joiners, 5)
                await nursery.start(hold_and_die, world, record.id, steps)
                await trio.sleep(LEASE_OVER_S)
                async with cluster.opened(record.id) as volume:
                    faults.enter_context(patch.object(Resyncer, "_repair", repair_badly))
                    await volume.attach()
                    faults.enter_context(patch.object(cluster.router, "take_map"))
                    nursery.start_soon(promote_and_fetch)
                    await volume.attached.crash_resync.ended.wait()
                assert await final_copies(world, record, index=1) == {LATER}
                nursery.cancel_scope.cancel()

    tell(story, groups=1, nodes=4, as_it_is=True)


@in_soak
def test_a_node_that_joins_while_the_members_are_made_equal_is_repaired_too():
    """A member has lost an object. A node compares with that member before its repair."""
    is_found, may_repair, repair = trio.Event(), trio.Event(), Resyncer._repair

    async def repair_late(*arguments):
        is_found.set()
        await may_repair.wait()
        return await repair(*arguments)

    async def story(world, cluster):
        record, (_, lacking), joiner = await disk_with_a_node_down(world, cluster)
        oid, source = data_object(record.layer, 0), id_of(lacking)

        async def lose_object(volume):
            lacking._daemon._objects.delete(oid)

        async def join_meanwhile():
            await is_found.wait()
            with patch.object(Peers, "source", lambda self, *group: self.link(source)):
                await start([joiner], 3)
            assert is_joining(world)
            may_repair.set()

        async with trio.open_nursery() as nursery:
            await nursery.start(hold_and_die, world, record.id, lose_object)
            await trio.sleep(LEASE_OVER_S)
            nursery.start_soon(join_meanwhile)
            with (
                patch.object(Recovery, "_report", not_yet),
                patch.object(Resyncer, "_repair", repair_late),
            ):
                await resync(cluster, record)
            await world.wait_whole()
            await trio.sleep(2)
            assert oid in Drive(joiner.disk).objects()
            assert await final_copies(world, record) == {NEW}
            nursery.cancel_scope.cancel()

    tell(story, groups=1, as_it_is=True)


async def make_maps(every_s):
    """Have the leader commit maps that differ only in their epochs."""
    decide, due = Leader._decide, trio.current_time()

    async def decide_anew(self, seen):
        nonlocal due
        if trio.current_time() < due:
            await decide(self, seen)
        elif await self._commit(seen, following := seen.map.with_changes(), None):
            due = trio.current_time() + every_s
            self._publish(following)

    with patch.object(Leader, "_decide", decide_anew):
        await trio.sleep_forever()


@in_soak
def test_maps_that_leave_a_group_alone_do_not_void_its_repairs():
    """The joining node reaches no source, so its repair takes longer than the next map."""

    async def story(world, cluster):
        record, members, joiner = await disk_with_a_node_down(world, cluster)
        await change(cluster, "v.raw", 4 * MIB, NEW)
        configure(world, "recovery", RecoveryRecord(paused=True))
        await start([joiner], 5)
        async with trio.open_nursery() as nursery:
            await nursery.start(write_and_die, world, record.id, members, 0)
            await trio.sleep(LEASE_OVER_S)
            nursery.start_soon(make_maps, 0.5)
            async with cluster.opened(record.id) as volume:
                cut_off(world, joiner.name, *(node.name for node in members))
                await volume.attach()
                epoch = world.map().epoch
                with trio.fail_after(5):
                    assert await read_bytes(volume, 0, 4096) == NEW
                assert is_joining(world)
                assert world.map().epoch > epoch
            nursery.cancel_scope.cancel()

    tell(story, groups=1, as_it_is=True)


@in_soak
def test_an_outage_does_not_undo_the_repair_of_a_node_that_was_just_promoted():
    reports, joined = [], Leader.joined

    def put_off(leader, node, incarnation, groups):
        # The other reports say that a group is about to be written.
        if any(group.changed > 0 for group in groups):
            reports.append((leader, node, incarnation, groups))
        else:
            joined(leader, node, incarnation, groups)

    async def story(world, cluster):
        record, members, joiner = await disk_with_a_node_down(world, cluster)
        async with trio.open_nursery() as nursery:
            with ExitStack() as unheard:
                unheard.enter_context(patch.object(Leader, "joined", put_off))
                await start([joiner], 5)
                await nursery.start(write_and_die, world, record.id, members, 0)
                await trio.sleep(LEASE_OVER_S)
                with suppress(SheepError):
                    async with cluster.opened(record.id) as volume:
                        await volume.attach()
                        assert await read_bytes(volume, 0, 4096) == NEW
                        unheard.close()
                        joined(*reports[-1])
                        while is_joining(world):
                            await trio.sleep(0.002)
                        await end(world.nodes, "power")
                        await start(world.nodes, 10)
                        await world.wait_whole()
            assert await final_copies(world, record) == {NEW}
            nursery.cancel_scope.cancel()

    tell(story, groups=1, as_it_is=True)


def test_a_node_that_becomes_full_before_its_promotion_holds_up_no_read():
    async def story(world, cluster):
        record, _, joiner = await disk_with_a_node_down(world, cluster)
        full = id_of(joiner)

        def find_it_full(self, cluster_map, *arguments):
            return {} if cluster_map.nodes[full].is_full else {full: {"is_full": True}}

        with ExitStack() as fullness:
            with patch.object(Promotions, "add", return_value=False):
                await start([joiner], 5)
                fullness.enter_context(patch.object(Relief, "look", find_it_full))
                while not world.map().nodes[full].is_full:
                    await trio.sleep(0.1)
            await trio.sleep(15)
            async with trio.open_nursery() as nursery:
                await nursery.start(write_and_die, world, record.id, [joiner], MIB)
                await trio.sleep(LEASE_OVER_S)
                joiner.disk.fill(0)
                await trio.sleep(5)
                async with cluster.opened(record.id) as volume:
                    await volume.attach()
                    with trio.fail_after(10):
                        assert await read_bytes(volume, MIB, 4096) == LATER
                nursery.cancel_scope.cancel()

    tell(story, groups=1, as_it_is=True)
