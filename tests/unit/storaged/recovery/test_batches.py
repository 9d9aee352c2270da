"""A node that returns fetches the changes of many objects at a time."""

from contextlib import asynccontextmanager
from random import Random

import pytest

from e2e.soak import in_soak, slow
from fakes.static_cluster import PG_COUNT, counted, static_cluster
from fakes.waiting import wait_until
from sheepfs.core.errors import UsageError
from sheepfs.core.geometry import BLOCK_SIZE, OBJECT_SIZE, data_object, make_layer, pg_of
from sheepfs.core.records import RecoveryRecord
from sheepfs.core.wire import Op
from storaged.recovery.batches import SLOW_REPLY_S, Batch, Window
from storaged.replica.batch_format import MOST_OBJECTS, encode_request
from storaged.replica.pacing import PIECE
from storaged.replica.resync_from_peer import Transfer
from storaged.store.rows import NOTHING, PeerCopy, Write
from storaged.store.waiting import when_ready

pytestmark = slow
INDEXES = [n for n in range(200) if pg_of(data_object(make_layer(1, 2, 3), n), PG_COUNT) == 0]


def oid(number, serial=1):
    """Return an object of group 0."""
    return data_object(make_layer(serial, 2, 3), INDEXES[number])


def noise(blocks, seed=0):
    return Random(seed).randbytes(blocks * BLOCK_SIZE)


class Absence:
    """Node 1 misses changes, and then fetches them from node 2."""

    def __init__(self, cluster):
        self.cluster = cluster
        self.joiner, self.source = cluster.nodes[1], cluster.nodes[2]
        self.batches, self.singles = counted(cluster, Op.PULL_MANY), counted(cluster, Op.PULL)

    async def write(self, name, block, data, base=0, nodes=(2,)):
        """Write bytes, or discard so many."""
        for number in nodes:
            store = self.cluster.nodes[number].store
            entry = store.get(base or name)
            prev, parent = (entry.version, base) if entry else (0, NOTHING)
            row = Write(name, block * BLOCK_SIZE, data, prev, prev + 1, parent)
            await when_ready(store.write, row)

    async def create(self, count):
        for number in range(count):
            await self.write(oid(number), 0, noise(40, "old"), nodes=(1, 2))

    def pieces(self, node):
        """Have a node work as beside a VM; return a list that gets the cost of each piece."""
        pacer, costs = node.replica.pacer, []
        piece = pacer.piece
        pacer.piece_bytes = lambda work: PIECE
        pacer.piece = lambda work, cost: costs.append(cost) or piece(work, cost)
        return costs

    async def rejoin(self, sync=(2, 3)):
        for node in self.joiner, self.source:
            await node.probe.cool(0)
        self.cluster.publish(sync, [1])
        await wait_until(lambda: self.joiner.replica.local.joins.of_group(3, 0).is_complete)
        assert await self._contents(self.joiner) == await self._contents(self.source)

    async def _contents(self, node):
        """Include each block's origin, and with which other objects it is shared."""
        found, first_users = {}, {}
        for name, version, lineage, *_ in node.store.list(3, 0):
            assert (await node.store.check(name)).is_good
            _, addresses, checksums, sources = await node.store.table(name)
            users = [first_users.setdefault(address, name) for address in addresses]
            found[name] = version, lineage, checksums, sources, users
        return found


@asynccontextmanager
async def absence(path):
    async with static_cluster(path) as (cluster, _):
        cluster.auto_join = False
        await wait_until(lambda: cluster.nodes[1].replica.peers.can_reach(2))
        yield Absence(cluster)


async def miss_changes_of_all_kinds(away):
    """Return the number of blocks that were written."""
    await away.create(7)
    await away.write(oid(0), 3, noise(1))
    await away.write(oid(1), 2, 5 * BLOCK_SIZE)
    await away.write(oid(2), 0, OBJECT_SIZE)
    await away.write(oid(3), 0, noise(300))
    away.source.probe.set_lineage(oid(3), 7)
    await away.write(oid(4, 2), 1, noise(1), base=oid(4))
    await away.write(oid(4, 3), 2, 2 * BLOCK_SIZE, base=oid(4, 2))
    # The last block of this heir has the same bytes as that of its base, but is its own.
    await away.write(oid(5), 900, noise(1))
    await away.write(oid(5, 2), 20, noise(200), base=oid(5))
    await away.write(oid(5, 2), 900, noise(1))
    # This heir's blocks were written by a layer that no longer exists.
    await away.write(oid(6, 2), 0, noise(1, "first"), base=oid(6), nodes=(1, 2))
    for node in away.joiner, away.source:
        await when_ready(node.store.delete, oid(6))
    await away.write(oid(6, 3), 0, noise(1), base=oid(6, 2))
    await away.write(oid(7), 9, noise(2))
    return 1 + 300 + 1 + 202 + 1 + 2


async def test_all_kinds_of_changes_travel_in_batches_that_take_turns(tmp_path):
    async with absence(tmp_path) as away:
        size = await miss_changes_of_all_kinds(away) * BLOCK_SIZE
        charged = away.pieces(away.joiner), away.pieces(away.source)
        await away.rejoin()
        assert not away.singles
        assert away.joiner.replica.counters.pulled_bytes == size
        assert away.joiner.recovery.progress.bytes == size
        for costs in charged:
            assert len(costs) == len(away.batches) > size / PIECE
            assert sum(costs) > size


async def test_a_group_that_takes_no_writes_needs_few_requests_and_no_turns(tmp_path):
    async with absence(tmp_path) as away:
        await away.create(20)
        for number in range(20):
            await away.write(oid(number), number, noise(1))
        away.joiner.replica.pacer.follow(lambda: RecoveryRecord(paused=True))
        charged = away.pieces(away.joiner), away.pieces(away.source)
        await away.rejoin(sync=[2])
        assert (len(away.batches), away.singles, charged) == (2, [], ([], []))


@in_soak
async def test_objects_that_have_changed_completely_fit_in_their_frames(tmp_path):
    async with absence(tmp_path) as away:
        await away.create(2)
        for number in range(3):
            await away.write(oid(number), 0, noise(1024, number))
        await away.rejoin()
        assert (len(away.batches), away.singles) == (3, [])


async def test_a_source_of_an_older_release_is_asked_for_each_object(tmp_path):
    async with absence(tmp_path) as away:
        await miss_changes_of_all_kinds(away)
        del away.source.server.handlers[Op.PULL_MANY]
        await away.rejoin()
        assert away.singles


async def test_only_an_object_that_keeps_changing_is_held(tmp_path, monkeypatch):
    async def ask_and_miss_a_write(batch, *request):
        answers = await ask(batch, *request)
        held.append(list(away.joiner.replica.requests.waiting))
        if not held[-1]:
            await away.write(oid(0), 0, noise(1, len(held)))
            batch._join.miss(oid(0), away.source.store.get(oid(0)).version)
        return answers

    ask, held = Batch._ask, []
    monkeypatch.setattr(Batch, "_ask", ask_and_miss_a_write)
    async with absence(tmp_path) as away:
        await away.create(2)
        for number in range(2):
            await away.write(oid(number), 0, noise(3))
        await away.rejoin()
        assert (held, away.singles) == ([[], [oid(0)]], [])
        assert away.joiner.replica.counters.pulled_bytes == 7 * BLOCK_SIZE


@pytest.mark.parametrize("asker", [Batch, Transfer])
async def test_a_reply_from_before_a_rollback_does_not_count(tmp_path, monkeypatch, asker):
    async def ask_and_roll_back(*request, **part):
        reply = await ask(*request, **part)
        if away.source.store.get(oid(0)).version == 2:
            await when_ready(away.source.store.delete, oid(0))
            await away.write(oid(0), 0, noise(40, "old"))
            # The holder's REPAIR ends so if the joining node cannot copy the object at once.
            away.joiner.replica.local.joins.of(oid(0)).lack(oid(0))
        return reply

    name = "_ask" if asker is Batch else "ask"
    ask = getattr(asker, name)
    monkeypatch.setattr(asker, name, ask_and_roll_back)
    async with absence(tmp_path) as away:
        if asker is Transfer:
            del away.source.server.handlers[Op.PULL_MANY]
        await away.create(1)
        await away.write(oid(0), 0, noise(3))
        await away.rejoin()
        assert away.joiner.store.get(oid(0)).version == 1


async def test_an_object_that_is_created_again_is_not_taken_for_deleted(tmp_path, monkeypatch):
    async def ask_between_delete_and_create(*request, **part):
        monkeypatch.setattr(Transfer, "ask", ask)
        await when_ready(away.source.store.delete, oid(0))
        try:
            return await ask(*request, **part)
        finally:
            await away.write(oid(0), 0, noise(1))
            # A joining node that has no room for a write notes only its version.
            away.joiner.replica.local.joins.of(oid(0)).miss(oid(0), 1)

    ask = Transfer.ask
    monkeypatch.setattr(Transfer, "ask", ask_between_delete_and_create)
    async with absence(tmp_path) as away:
        del away.source.server.handlers[Op.PULL_MANY]
        await away.create(1)
        await away.write(oid(0), 0, noise(3))
        await away.rejoin()
        assert away.joiner.store.has(oid(0))


@pytest.mark.parametrize(("holders", "missed"), [((3,), 1), ((), 1), ((3,), 2)])
async def test_a_missed_write_is_forgotten_only_if_no_member_has_it(tmp_path, holders, missed):
    """In the last case, a member has only an older version. The join must not wait for more."""
    async with absence(tmp_path) as away:
        replica = away.joiner.replica
        await wait_until(lambda: replica.peers.can_reach(3))
        replica.peers.source = lambda *group: replica.peers.link(2)
        await away.write(oid(0), 0, noise(1), nodes=holders)
        away.cluster.publish([2, 3], [1])
        join = replica.local.joins.of(oid(0))
        join.miss(oid(0), missed)
        await wait_until(lambda: join.is_complete)
        assert away.joiner.store.has(oid(0)) == bool(holders)


async def delete_on_joiner(away, prev):
    """Send the joining node its part of a holder's DELETE."""
    await away.source.replica.peers.ask(
        away.source.replica.peers.link(1), Op.DELETE, oid(0),
        vdi=1, token=1, prev=prev, version=prev + 1,
    )  # fmt: skip


@pytest.mark.parametrize("asker", [Batch, Transfer])
@pytest.mark.parametrize("is_source_late", [False, True])
async def test_a_deleted_object_is_not_fetched(tmp_path, monkeypatch, asker, is_source_late):
    async def ask_and_delete(*request, **part):
        monkeypatch.setattr(asker, name, ask)
        reply = await ask(*request, **part)
        if not is_source_late:
            await when_ready(away.source.store.delete, oid(0))
        await delete_on_joiner(away, 1)
        return reply

    name = "_ask" if asker is Batch else "ask"
    ask = getattr(asker, name)
    monkeypatch.setattr(asker, name, ask_and_delete)
    async with absence(tmp_path) as away:
        if asker is Transfer:
            del away.source.server.handlers[Op.PULL_MANY]
        await away.write(oid(1), 0, noise(1), nodes=(1, 2))
        await away.write(oid(0), 0, noise(3))
        away.cluster.publish([2, 3], [1])
        await wait_until(lambda: away.joiner.replica.local.joins.of_group(3, 0).is_complete)
        assert not away.joiner.store.has(oid(0))


async def test_a_delete_of_an_older_version_does_not_keep_an_object_away(tmp_path, monkeypatch):
    async def delete_and_ask(*request):
        monkeypatch.setattr(Batch, "_ask", ask)
        await delete_on_joiner(away, 1)
        return await ask(*request)

    ask = Batch._ask
    monkeypatch.setattr(Batch, "_ask", delete_and_ask)
    async with absence(tmp_path) as away:
        await away.create(1)
        for number in range(2):
            await away.write(oid(0), number, noise(1))
        await away.rejoin()
        assert away.joiner.store.get(oid(0)).version == 3


async def test_a_repeated_delete_does_not_cancel_a_later_write_that_was_missed(
    tmp_path, monkeypatch
):
    async def delete_and_ask(*request):
        monkeypatch.setattr(Batch, "_ask", ask)
        replica = away.joiner.replica
        # Another member has confirmed this version, which reaches the source only afterwards.
        replica.local.joins.of(oid(0)).miss(oid(0), 4)
        await delete_on_joiner(away, 2)
        await wait_until(lambda: not replica.requests.is_held(oid(0)))
        for number in range(2):
            await away.write(oid(0), number, noise(1, "again"))
        return await ask(*request)

    ask = Batch._ask
    monkeypatch.setattr(Batch, "_ask", delete_and_ask)
    async with absence(tmp_path) as away:
        await away.create(1)
        await away.write(oid(0), 0, noise(1))
        await away.rejoin()
        assert away.joiner.store.get(oid(0)).version == 4


async def test_a_base_that_arrives_after_its_heir_shares_the_blocks(tmp_path):
    async with absence(tmp_path) as away:
        await away.create(1)
        await away.write(oid(0, 2), 0, noise(1), base=oid(0), nodes=(1, 2))
        await when_ready(away.joiner.store.delete, oid(0))
        await away.rejoin()


async def test_an_heir_does_not_inherit_from_a_base_with_other_bytes(tmp_path):
    async with absence(tmp_path) as away:
        for node in 1, 2:
            await away.write(oid(0), 0, noise(2, node), nodes=[node])
        await away.write(oid(0, 2), 0, noise(1), base=oid(0))
        away.cluster.publish([2, 3], [1])
        await wait_until(lambda: away.joiner.store.has(oid(0, 2)))
        assert away.joiner.probe.read(oid(0, 2), BLOCK_SIZE) == noise(2, 2)[BLOCK_SIZE:]


async def test_a_source_declines_damaged_objects_and_refuses_bad_requests(tmp_path):
    async with absence(tmp_path) as away:
        await away.create(3)
        await away.source.probe.spoil(oid(0))
        copies = [PeerCopy(oid(n), b"", (5,) * (n == 2)) for n in range(4)]
        found = await away.source.store.changes(copies, 100)
        assert [each and each.data for each in found] == [None, noise(40, "old"), None, None]

        link, good = away.joiner.replica.peers.link(2), encode_request(copies)
        for payload, pg, span in (good[:-1], 0, 1), (good, 1, 1), (good, 0, 0), (good, 0, 1025):
            with pytest.raises(UsageError):
                await link.call(Op.PULL_MANY, payload, pool=3, pg=pg, span=span, epoch=1)


def test_requests_grow_until_replies_are_full_or_slow():
    window = Window()
    for _ in range(5):
        window.adapt(window.objects, window.objects, 0)
    assert window.objects == MOST_OBJECTS
    window.adapt(32, 10, 0)
    assert window.objects == 10
    window.adapt(10, 10, 2 * SLOW_REPLY_S)
    assert window.objects == 5
    window.adapt(5, 0, 5 * SLOW_REPLY_S)
    assert window.objects == 1
