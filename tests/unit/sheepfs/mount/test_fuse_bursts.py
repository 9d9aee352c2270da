"""Bursts, against the mount's own description of FUSE's messages."""

import errno
import os
import random
import socket
from collections import defaultdict

import pytest

from sheepfs.mount import bursts, protocol
from sheepfs.mount.protocol import Op


@pytest.fixture
def ends():
    ours, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET | socket.SOCK_NONBLOCK)
    with ours, theirs:
        yield ours.fileno(), theirs


def new_burst():
    return bursts.Burst(defaultdict(dict), defaultdict(list), 8, 100, os.O_DSYNC)


def message(op, unique=2, fh=1, offset=0, size=0, flags=0, data=b""):
    header = protocol.IN_HEADER.pack(protocol.WRITE_DATA + len(data), op, unique, 9, 0, 0, 0, 0, 0)
    return header + protocol.TRANSFER.pack(fh, offset, size, 0, 0, flags, 0) + data


def test_reads_and_plain_writes_are_gathered_and_all_else_is_left_whole(ends):
    rng, burst, wanted, buffer = (
        random.Random(1),
        new_burst(),
        new_burst(),
        memoryview(bytearray(99)),
    )
    for unique in range(2**63, 2**63 + 1000):
        op, fh = rng.choice([Op.READ, Op.WRITE, Op.WRITE, Op.FSYNC]), rng.choice([1, 2**64 - 1])
        offset, size = rng.choice([0, 92, 93, 2**64 - 1]), rng.choice([0, 1, 8, 9])
        flags, cut = rng.choice([0, os.O_RDWR, os.O_DSYNC]), rng.choice([None, None, -1, 40])
        data = rng.randbytes(size) if op == Op.WRITE else b""
        ends[1].send(sent := message(op, unique, fh, offset, size, flags, data)[:cut])
        found = bursts.gather(ends[0], buffer, burst, 5)
        if op == Op.READ and not cut:
            wanted.reads[fh][unique] = offset, size
        elif op == Op.WRITE and not (cut or flags == os.O_DSYNC or size > 8 or offset + size > 100):
            wanted.writes[fh].append((unique, offset, size, data))
        else:
            assert (found, buffer[: len(sent)]) == ((0, len(sent)), sent)
            assert not bursts.add(buffer, len(sent), burst)
            continue
        assert found == (1, None)
    assert burst == wanted
    assert len(burst.reads) == len(burst.writes) == 2


def test_a_burst_ends_at_its_limit_or_at_another_request(ends):
    burst, buffer = new_burst(), memoryview(bytearray(99))
    for unique, op in enumerate([Op.READ] * 3 + [Op.FSYNC, Op.READ]):
        ends[1].send(message(op, unique))
    found = [bursts.gather(ends[0], buffer, burst, 2) for _ in range(4)]
    assert found == [(2, None), (1, protocol.WRITE_DATA), (1, None), (0, None)]
    assert list(burst.reads[1]) == [0, 1, 2, 4]
    assert not bursts.add(buffer, 100, burst)
    with pytest.raises(OSError, match="Bad file"):
        bursts.gather(-1, buffer, burst, 2)


def test_a_refused_reply_keeps_no_other_back(ends):
    replies = bursts.encode_replies({2**63: memoryview(b"abc"), 4: bytes(16 << 20), 6: b""})
    assert bursts.write_each(ends[0], tuple(replies)) == {1: errno.EMSGSIZE}
    assert ends[1].recv(99) == protocol.encode_reply(2**63, b"abc")
    assert ends[1].recv(99) == protocol.encode_reply(6, b"")
