"""Frames of writes and flushes, at a node with the segment store."""

from contextlib import asynccontextmanager
from unittest.mock import Mock

from fakes.static_cluster import PG_COUNT, Credulous, static_cluster
from fakes.waiting import wait_until
from sheepfs.core.errors import Status, UsageError
from sheepfs.core.geometry import BLOCK_SIZE, OBJECT_SIZE, layer_of, make_layer, pg_of
from sheepfs.core.wire import (
    FLAG_BEHIND,
    FLAG_COPY,
    FLAG_CREATE,
    FLAG_EARLY,
    Op,
    encode,
    prepare_writes,
)
from sheepfs.net import connection
from sheepfs.net.link import next_request
from sheepfs.runtime import poller, turns
from storaged.store.waiting import ask
from unit.storaged.store.segments.rig import block, oid


class Holder:
    def __init__(self, cluster, router):
        self.node, self.link, self.statuses = cluster.nodes[1], router.links[1], {}
        self.node.replica.fences.tokens[1] = 2

    def request(self):
        self.statuses[request := next_request()] = None
        self.link.pending[request] = lambda _, got, __: self.statuses.update({request: got.status})
        return request

    def header(self, base_layer=0, **fields):
        """In a frame of writes, the place of the checksum names a copy's base."""
        header = encode(0, Op.WRITE, self.request(), **fields)
        return header[:8] + base_layer.to_bytes(8, "little") + header[16:]

    def write(self, *rows):
        frame = next_request()
        writes = [(self.header(**row), block(row["version"])) for row in rows]
        self.link.connection.send_prepared(*prepare_writes(frame, writes))

    def flush(self):
        self.link.connection.send(Op.FLUSH, self.request(), flags=FLAG_BEHIND, vdi=1, token=2)

    async def answers(self):
        await wait_until(lambda: None not in self.statuses.values())
        return [self.statuses.pop(request) for request in list(self.statuses)]


def row(name, prev, **changes):
    flags = FLAG_EARLY if prev else FLAG_EARLY | FLAG_CREATE
    holder = {"flags": flags, "epoch": 1, "vdi": 1, "token": 2}
    place = {"oid": name, "pool": 3, "pg": pg_of(name, PG_COUNT), "span": BLOCK_SIZE}
    return holder | place | {"prev": prev, "version": prev + 1} | changes


def copy(name, base, **changes):
    return row(name, 1, flags=FLAG_COPY, base_layer=layer_of(base)) | changes


@asynccontextmanager
async def holder_of(path):
    async with static_cluster(path, nodes=1) as (cluster, router):
        holder = Holder(cluster, router)
        holder.write(*[row(oid(1, index), 0) for index in range(8)])
        assert not any(await holder.answers())
        yield holder


async def test_creations_holes_and_overwrites_need_no_request_and_show_in_lists(tmp_path):
    async with holder_of(tmp_path) as holder:
        name, store = oid(2), holder.node.store
        del holder.node.replica.handlers[Op.WRITE]
        store.groups.take_written()
        for first in (0, 30):
            holder.write(
                *[row(name, n, offset=n % 40 * BLOCK_SIZE) for n in range(first, first + 30)]
            )
        assert not any(await holder.answers())
        assert store.groups.take_written() == {group := (3, pg_of(name, PG_COUNT))}
        assert store.list(*group)[-1] == (name, 60, 0, 40, group[1], 3, False, 0)
        assert store.usage().used_by_objects == 48 * BLOCK_SIZE
        wanted = b"".join(map(block, [*range(41, 61), *range(21, 41)]))
        assert await ask(store._segments.read, [(name, 0, len(wanted))]) == [wanted]


async def test_the_copies_of_a_frame_share_a_draft(tmp_path):
    async with holder_of(tmp_path) as holder:
        segments = holder.node.store._segments
        drafts = segments._journal.accepted
        holder.write(*[copy(oid(2, index), oid(1), offset=512) for index in range(8)])
        assert not any(await holder.answers())
        assert segments._journal.accepted == drafts + 1
        ranges = [(oid(serial, 7), 0, BLOCK_SIZE) for serial in (1, 2)]
        assert await ask(segments.read, ranges) == [block(1), block(1)[:512] + block(2)[:-512]]


async def test_the_reply_to_a_copy_waits_for_no_flush_behind_it(tmp_path, monkeypatch):
    monkeypatch.setattr(turns, "TURN_S", 60)  # Both frames are handled together.
    async with holder_of(tmp_path) as holder:
        holder.node.replica.handlers[Op.FLUSH] = flush = Mock()
        holder.write(copy(oid(2), oid(1)))
        holder.flush()
        await wait_until(lambda: flush.called)
        client, _, _ = flush.call_args.args
        assert not client.acks
        await wait_until(lambda: list(holder.statuses.values()) == [Status.OK, None])


async def test_an_unusual_row_leaves_the_others_of_its_frame_in_the_batch(tmp_path):
    async with holder_of(tmp_path) as holder:
        handlers = holder.node.replica.handlers
        handlers[Op.WRITE] = single = Mock(wraps=handlers[Op.WRITE])
        copy_of_nothing = row(oid(3), 1, flags=FLAG_COPY)
        holder.write(row(oid(1), 1, flags=0), copy_of_nothing, row(oid(2), 0, flags=FLAG_CREATE))
        assert await holder.answers() == [Status.OK, Status.BAD_REQUEST, Status.OK]
        assert single.call_count == 1


async def test_each_write_of_a_frame_is_checked_like_any_other(tmp_path, monkeypatch):
    monkeypatch.setattr(Credulous, "last_layer", 2)
    monkeypatch.setattr(Credulous, "check_layer", Mock(side_effect=UsageError("not issued")))
    refusals = [
        (row(oid(1), 1, token=0), Status.BAD_REQUEST),
        (row(oid(1), 1, token=1), Status.FENCED),
        (row(oid(1), 1, epoch=0), Status.STALE_EPOCH),
        (row(oid(1), 1, epoch=9), Status.BUSY),
        (row(oid(1), 1, pg=999), Status.BAD_REQUEST),
        (row(oid(1), 1, offset=OBJECT_SIZE), Status.BAD_REQUEST),
        (row(oid(1), 5), Status.STALE_OBJECT),
        (row(oid(2), 0, flags=FLAG_EARLY), Status.STALE_OBJECT),
        (row(oid(2), 0, pg=pg_of(oid(2), PG_COUNT) ^ 1), Status.BAD_REQUEST),
        (row(oid(3), 0), UsageError.status),
        (copy(oid(3), oid(1)), UsageError.status),
        (copy(oid(1), oid(1)), Status.BAD_REQUEST),
        (copy(oid(2), oid(1), prev=5, version=6), Status.STALE_OBJECT),
        (copy(oid(2, 99), oid(1)), Status.STALE_OBJECT),
        (copy(oid(2), oid(1), pg=pg_of(oid(2), PG_COUNT) ^ 1), Status.BAD_REQUEST),
        (copy(oid(2), oid(1), base_layer=make_layer(1, 1, 2)), Status.BAD_REQUEST),
        (copy(oid(2), oid(1), base_layer=(1 << 64) - 1), Status.BAD_REQUEST),
    ]
    async with holder_of(tmp_path) as holder:
        for index, (bad, status) in enumerate(refusals, 10):
            holder.write(bad)
            holder.write(row(oid(1, index), 0), bad, row(oid(1, index), 1))
            assert await holder.answers() == [status, Status.OK, status, Status.OK]


async def test_a_flush_waits_for_cold_rows_but_not_for_a_held_object(tmp_path):
    async with holder_of(tmp_path) as holder:
        segments = holder.node.store._segments
        await ask(segments.settle)
        segments._state.cache.pages.clear()
        segments._state.files.read_cached = cold = Mock(return_value=b"")
        holder.write(row(oid(1), 1), row(oid(1, 1), 1), row(oid(1), 2))
        holder.flush()
        assert await holder.answers() == [Status.OK] * 4
        assert cold.called
        assert not segments._journal._open.puts
        async with holder.node.replica.requests.holding(oid(1)):
            holder.write(row(oid(1), 3), row(oid(1, 1), 2))
            holder.flush()
            await wait_until(lambda: Status.BUSY in holder.statuses.values())
            assert holder.node.store.get(oid(1)).version == 3
        assert await holder.answers() == [Status.OK, Status.OK, Status.BUSY]


def test_the_flushes_of_one_round_share_an_append(tmp_path, monkeypatch):
    monkeypatch.setattr(turns, "TURN_S", 3600)  # Or a slow machine ends the round between frames.

    async def main():
        async with holder_of(tmp_path) as holder:
            await ask(holder.node.store._segments.settle)
            ring = holder.node.store._segments._journal._ring
            ring.encode = Mock(wraps=ring.encode)
            for index in range(3):
                holder.write(row(oid(1, index), 1))
                holder.flush()
            assert not any(await holder.answers())
            assert [len(call.args[2]) for call in ring.encode.call_args_list if call.args[2]] == [3]

    poller.run(main)


async def test_overwrites_change_only_the_version_in_the_catalog(tmp_path):
    async with holder_of(tmp_path) as holder:
        name, store = oid(1, 3), holder.node.store
        group = 3, pg_of(name, PG_COUNT)
        before = {entry.oid: entry for entry in store.list(*group)}
        store.groups.take_written()
        holder.write(row(name, 1), row(name, 2))
        assert not any(await holder.answers())
        after = {entry.oid: entry for entry in store.list(*group)}
        assert after == before | {name: before[name]._replace(version=3)}
        assert store.groups.take_written() == {group}


def test_the_commits_that_one_append_ends_share_a_reply(tmp_path, monkeypatch):
    monkeypatch.setattr(turns, "TURN_S", 600)

    async def main():
        async with holder_of(tmp_path) as holder:
            encode_reply = Mock(wraps=connection.encode_reply)
            monkeypatch.setattr(connection, "encode_reply", encode_reply)
            for index in range(4):
                holder.write(row(oid(1, index), 1))
                holder.flush()
            assert await holder.answers() == [Status.OK] * 8
            ops = [call.args[1] for call in encode_reply.call_args_list]
            assert Op.FLUSH not in ops
            assert ops.count(Op.ACKS) <= 2  # A ping may make those of the writes go first.

    poller.run(main)
