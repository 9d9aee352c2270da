"""The threads that send and receive, in C and as their twin."""

import errno
import os
import random
import socket
import weakref
from contextlib import ExitStack
from functools import cache
from queue import SimpleQueue
from threading import Event, Thread

import pytest

from sheepfs import kernels
from sheepfs.kernels import socket_queues
from sheepfs.kernels.socket_queues import Deferred

WAIT_S = 30
THREADS = 2


@cache
def pool_of(form, receives):
    pool = (socket_queues if form == "twin" else kernels.compiled("socket_queues")).Pool(receives)
    for _ in range(THREADS):
        Thread(target=pool.work, daemon=True).start()
    return pool


class Pair:
    """A socket with both its queues, and its peer."""

    def __init__(self, form):
        self.ours, self.peer = socket.socketpair()
        self.ours.setblocking(False)
        self.peer.settimeout(WAIT_S)
        self.failures = SimpleQueue()
        self.sending = pool_of(form, False).open(self.ours.fileno(), self.failures.put)
        self.receiving = pool_of(form, True).open(self.ours.fileno(), self.failures.put)

    def read(self, size):
        data = bytearray()
        while len(data) < size:
            data += self.peer.recv(size - len(data)) or pytest.fail("the stream has ended")
        return data

    def close(self):
        for each in (self.sending, self.receiving, self.ours, self.peer):
            each.close()


@pytest.fixture(params=["compiled", "twin"])
def connect(request):
    with ExitStack() as stack:

        def connect():
            pair = Pair(request.param)
            stack.callback(pair.close)
            return pair

        yield connect


def setting(event):
    return Deferred(0, lambda: event.set() or ())


def test_the_parts_of_each_queue_arrive_in_order(connect):
    rng = random.Random(1)
    expected = {connect(): bytearray() for _ in range(5)}
    for _ in range(600):
        pair = rng.choice(list(expected))
        parts = tuple(rng.randbytes(rng.choice([0, 1, 72, 20_000])) for _ in range(3))
        expected[pair] += b"".join(parts)
        if rng.random() < 0.3:
            parts = [Deferred(sum(map(len, parts)), lambda parts=parts: parts)]
        assert pair.sending.put(*parts) <= len(expected[pair])
    for pair, data in expected.items():
        pair.sending.put(setting(sent := Event()))
        assert pair.read(len(data)) == data
        assert sent.wait(WAIT_S)
        assert pair.sending.collect() == 0


def test_stalled_peers_hold_up_no_other(connect):
    for pair in [connect() for _ in range(4 * THREADS)]:
        assert pair.sending.put(bytes(4 << 20))
        pair.receiving.put(bytearray(2))
        pair.peer.send(b"x")
    pair, data = connect(), os.urandom(1 << 20)
    pair.receiving.put(buffer := bytearray(len(data)), setting(received := Event()))
    pair.sending.put(data)
    pair.peer.sendall(pair.read(len(data)) + b"next")
    assert received.wait(WAIT_S)
    assert (buffer, pair.ours.recv(9)) == (data, b"next")


def test_a_closed_queue_never_writes_to_the_next_socket_with_its_number(connect):
    old, begun, may_end = connect(), Event(), Event()

    def make():
        begun.set()
        may_end.wait(WAIT_S)
        return (b"old",)

    old.sending.put(Deferred(3, make))
    assert begun.wait(WAIT_S)
    old.close()
    for _ in range(200):
        new = connect()
        may_end.set()
        assert old.sending.put(b"old") == 0
        new.sending.put(b"new", bytes(1 << 19))
        assert new.read(3) == b"new"
        (old := new).close()


def test_nothing_is_kept_once_it_is_sent_or_its_queue_is_closed(connect):
    pair, sent, unsent = connect(), memoryview(b"sent"), memoryview(bytes(4 << 20))
    freed = [Event(), Event()]
    weakref.finalize(sent, freed[0].set)
    weakref.finalize(unsent, freed[1].set)
    pair.sending.put(sent, setting(is_sent := Event()), unsent)
    del sent, unsent
    assert is_sent.wait(WAIT_S)
    assert pair.sending.collect()
    assert freed[0].is_set()
    pair.close()
    assert freed[1].wait(WAIT_S)


def test_a_closed_peer_is_reported(connect):
    pair = connect()
    pair.receiving.put(bytearray(2))
    pair.peer.send(b"x")
    pair.peer.close()
    assert pair.failures.get(timeout=WAIT_S) == 0
    pair.sending.put(b"lost")
    assert pair.failures.get(timeout=WAIT_S) == errno.EPIPE


@pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning")
def test_nothing_follows_a_part_that_could_not_be_made(connect):
    pair = connect()
    pair.sending.put(b"first", Deferred(1, lambda: 1 / 0), b"later")
    assert pair.failures.get(timeout=WAIT_S) == errno.EIO
    assert pair.sending.put(b"last") == 10
    assert pair.peer.recv(99) == b"first"
