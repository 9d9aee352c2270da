"""Large frames over real sockets, where threads send and receive them."""

import os
import random
import threading
import weakref
from contextlib import asynccontextmanager, closing, suppress
from functools import wraps
from itertools import pairwise

import pytest
import trio

from sheepfs.core.errors import ProtocolError
from sheepfs.core.wire import MAX_FRAME, MAX_PAYLOAD, Op, encode
from sheepfs.identity.sealing import PayloadKey, Seal
from sheepfs.kernels import socket_queues
from sheepfs.net import connection, socket_threads
from sheepfs.net.connection import Connection
from sheepfs.net.transport import TCP, TcpTransport
from sheepfs.runtime import buffers, poller

pytestmark = pytest.mark.usefixtures("free_buffers")

MIB = 1 << 20
DATA = os.urandom(2 * MIB + 999)
either_way = pytest.mark.parametrize("is_sealed", [False, True])


def with_poller(test):
    async def main(arguments):
        with trio.fail_after(60):
            await test(**arguments)

    @wraps(test)
    def run(**arguments):
        poller.run(main, arguments)

    return run


@asynccontextmanager
async def connected(is_sealed=False):
    (listener,) = await trio.open_tcp_listeners(0, host="127.0.0.1")
    async with listener:
        near = Connection(await TCP.connect(f"127.0.0.1:{listener.socket.getsockname()[1]}"))
        far = Connection(TcpTransport((await listener.accept()).socket))
    near.frame_limit = far.frame_limit = MAX_FRAME + Seal.overhead
    if is_sealed:
        key = PayloadKey()
        near.seal = Seal(b"a" * 16, b"b" * 16, key, key.secret)
        far.seal = Seal(b"b" * 16, b"a" * 16, key, key.secret)
    with closing(near), closing(far):
        async with trio.open_nursery() as nursery:
            for each in (near, far):
                nursery.start_soon(write, each)
            yield near, far, nursery
            nursery.cancel_scope.cancel()


async def write(end):
    with suppress(OSError, trio.ClosedResourceError):
        await end.run_writer()


async def until(condition):
    while not condition():
        await trio.sleep(0.002)


def never(header, payload):
    raise AssertionError("a frame was handled")


@either_way
@pytest.mark.parametrize("lacks", ["nothing", "buffers", "threads"])
@with_poller
async def test_frames_of_all_sizes_keep_their_order(is_sealed, lacks, monkeypatch):
    if lacks == "buffers":
        monkeypatch.setattr(buffers, "take", lambda size_bytes: None)
    if lacks == "threads":
        monkeypatch.setattr(socket_threads, "open_queue", lambda *_: None)
    sizes = [0, 9, 5000, buffers.LARGE_BYTES - 1, MIB, MIB, 2 * MIB] * 3
    random.Random(1).shuffle(sizes)
    sent, echoed = [DATA[n : n + size] for n, size in enumerate(sizes)], []
    async with connected(is_sealed) as (near, far, nursery):
        far.pause_above_bytes = MIB
        nursery.start_soon(far.receive, lambda h, data: far.reply(h.op, 1, buffers.keep(data)))
        nursery.start_soon(near.receive, lambda _, data: echoed.append(buffers.keep(data)))
        for data in sent:
            near.send(Op.WRITE, 1, data)
            await trio.lowlevel.checkpoint()
        await until(lambda: len(echoed) == len(sent) and not near.queued_bytes + far.queued_bytes)
    assert list(map(bytes, echoed)) == sent
    assert near.received_bytes == far.received_bytes
    echoed.clear()


@either_way
@with_poller
async def test_only_large_frames_pass_a_thread(is_sealed):
    threads, handled = [], []
    async with connected(is_sealed) as (near, far, nursery):
        far.prepare_large = lambda *_: threads.append(threading.current_thread().name)
        nursery.start_soon(far.receive, lambda _, data: handled.append(len(data)))
        near.send(Op.WRITE, 1, DATA[:MIB])
        near.send(Op.WRITE, 2, bytes(MAX_PAYLOAD))
        await until(lambda: len(handled) == 2 and not near.queued_bytes)
        near._send_queue.close()  # It would now drop whatever it is given.
        near.send(Op.WRITE, 3, DATA[: 256 << 10])
        await until(lambda: len(handled) == 3)
    assert threads == ["receiver"] * 2


@with_poller
async def test_a_peer_that_reads_no_replies_is_paused_until_it_does():
    replies, data = [], DATA[:MIB]
    async with connected() as (near, far, nursery):
        far.pause_above_bytes = 16 * MIB
        nursery.start_soon(far.receive, lambda header, _: far.reply(header.op, 1, data))
        for _ in range(48):
            near.send(Op.READ, 1)
        await until(lambda: far.queued_bytes > 15 * MIB and far._is_draining)
        assert far.queued_bytes < 18 * MIB
        nursery.start_soon(near.receive, lambda header, _: replies.append(header))
        await until(lambda: len(replies) == 48)


@either_way
@with_poller
async def test_a_damaged_frame_is_refused(is_sealed):
    async with connected(is_sealed) as (near, far, _):
        parts = encode(0, Op.WRITE, 1, DATA[:MIB]), DATA[:MIB]
        frame = bytearray().join(near.seal.seal(*parts) if is_sealed else parts)
        frame[MIB // 2] ^= 1
        near.send_frame(frame)
        with pytest.raises(ProtocolError, match=r"checksum|not sealed"):
            await far.receive(never)
        assert not far.is_over


@with_poller
async def test_half_a_frame_counts_as_an_answer_until_the_peer_closes():
    async def close_when_counted():
        await until(lambda: far.received_bytes > MIB // 2)
        assert far.lend(None, 0) is None
        near.close()

    async with connected() as (near, far, nursery):
        near.send_frame(encode(0, Op.WRITE, 1, DATA[:MIB]), DATA[: MIB // 2])
        nursery.start_soon(close_when_counted)
        with pytest.raises(ProtocolError, match="in the middle of a frame"):
            await far.receive(never)
        assert far.is_over


@pytest.mark.parametrize("is_watched", [False, True])
@with_poller
async def test_a_frame_in_uneven_pieces_and_a_small_one_arrive(is_watched, monkeypatch):
    """Threads wait for many bytes at once, but must neither hide nor miss a few."""
    monkeypatch.setattr(connection, "_PROGRESS_S", 0.002 if is_watched else 3600)
    frame, sizes = encode(0, Op.WRITE, 1, DATA[:MIB]) + DATA[:MIB], []
    async with connected() as (near, far, nursery):
        nursery.start_soon(far.receive, lambda header, payload: sizes.append(len(payload)))
        for start, end in pairwise([0, 1000, 1001, MIB * 3 // 4, MIB, len(frame) - 1, len(frame)]):
            near.send_frame(frame[start:end])
            await until(lambda: not near.queued_bytes)
            if is_watched:
                await until(lambda end=end: far.received_bytes == end)
        await until(lambda: sizes)
        near.send(Op.WRITE, 2, b"small")
        await until(lambda: sizes == [MIB, 5])


@with_poller
async def test_a_reset_frees_what_the_threads_held():
    async with connected() as (near, far, _):
        for _ in range(16):
            near.send(Op.WRITE, 1, DATA)
        assert near.lend(None, 0).handed_bytes
        far.close()
        await until(lambda: near.is_over and not near.queued_bytes)


@with_poller
async def test_a_reply_to_a_peer_that_has_left_is_dropped(monkeypatch):
    monkeypatch.setattr(socket_threads, "_pool", socket_queues.Pool)
    async with connected() as (_, far, _):
        far.close()
        data = buffers.take(MIB)
        buffer = weakref.ref(data.obj)
        far.reply(Op.READ, 1, data)
        del data
        assert buffer() is None
