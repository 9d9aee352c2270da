"""A disk's requests wait for their turn in their order, and hold up no other disk's."""

from unittest.mock import Mock

import pytest
import trio

from sheepfs.core.errors import ProtocolError
from sheepfs.core.traffic import Traffic
from sheepfs.core.wire import HEADER, Header, Op
from sheepfs.runtime.scheduler import Scheduler
from storaged.net.client import Client
from storaged.net.disk_queues import _QUIET_SHARE, DiskQueues, Sharing

BUSY, QUIET = 1, 2
DELAY_S = 0.5


def header(op, request, vdi, **fields):
    return Header(*[0] * len(Header._fields))._replace(op=op, request=request, vdi=vdi, **fields)


class Port:
    """Each write makes its disk pause. Request 1 was such a write, of the busy disk."""

    def __init__(self, nursery):
        self.handled, self.garbage = [], []
        self.client = Client(Mock(peer="host:1"), Traffic(), lambda: True)
        self.client.handlers = dict.fromkeys(Op, lambda _, h, data: self.handled.append(h.request))
        sharing = Sharing(Scheduler(nursery))
        sharing.write_delay_s = lambda writes, size_bytes: DELAY_S / _QUIET_SHARE
        self.queues = DiskQueues(self.client, sharing, Mock(), self.garbage.append)
        self.send(Op.WRITE, 1, BUSY)

    def send(self, op, request, vdi, payload=b"", **fields):
        buffer = bytearray(payload)
        self.queues.receive(header(op, request, vdi, **fields), memoryview(buffer))
        buffer[:] = bytes(len(buffer))  # As the connection reuses it.

    def send_batch(self, request, *numbers):
        rows = [HEADER.pack(*header(Op.WRITE, number, BUSY, oid=9, span=1)) for number in numbers]
        self.send(Op.WRITES, request, 0, b"".join(rows) + bytes(len(rows)), span=len(rows))


async def test_only_what_depends_on_a_waiting_write_waits_with_it(nursery, autojump_clock):
    port = Port(nursery)
    port.send(Op.FLUSH, 2, BUSY)
    port.send_batch(3, 4, 5)
    port.send(Op.STAT, 6, BUSY, oid=9)
    port.send(Op.FLUSH, 7, BUSY)
    port.send(Op.DELETE, 8, BUSY, oid=9)
    port.send(Op.READ, 9, BUSY, oid=9)
    port.send(Op.FENCE, 10, BUSY)
    port.send(Op.WRITE, 11, QUIET)
    port.send(Op.FLUSH, 12, QUIET)
    port.send(Op.EXTENTS, 13, BUSY, oid=9)
    port.send(Op.STAT, 14, BUSY, oid=8)
    assert port.handled == [1, 2, 9, 10, 11, 12, 13, 14]
    await trio.sleep(DELAY_S)
    assert port.handled[8:] == [4, 5, 6, 7]
    await trio.sleep(DELAY_S)
    assert port.handled[12:] == [8]
    with pytest.raises(ProtocolError, match="a replay"):
        port.send(Op.FLUSH, 12, QUIET)


async def test_what_waits_counts_as_memory_and_ends_with_its_connection(nursery, autojump_clock):
    port = Port(nursery)
    port.send(Op.WRITE, 2, BUSY, bytes(1 << 20))
    assert port.client.connection.queued_bytes > 1 << 20
    port.client.connection.close()
    await trio.sleep(DELAY_S)
    assert (port.handled, port.client.connection.queued_bytes) == ([1], 0)


async def test_a_malformed_frame_that_has_waited_closes_its_connection(nursery, autojump_clock):
    port = Port(nursery)
    port.send_batch(3, 2)
    await trio.sleep(DELAY_S)
    assert (port.handled, len(port.garbage)) == ([1], 1)


async def test_a_stream_does_not_give_way_to_its_own_readahead(nursery, autojump_clock):
    port = Port(nursery)
    for number in range(2, 20, 2):
        port.send(Op.READ, number, BUSY, span=4 << 20)
        port.send(Op.READ, number + 1, 0, span=1)
        autojump_clock.jump(0.1)
    assert not port.queues._sharing.scheduler.is_contended


async def test_idle_disks_are_forgotten(nursery, autojump_clock):
    port = Port(nursery)
    for number in range(2, 1000):
        port.send(Op.READ, number, number)
        autojump_clock.jump(0.1)
    assert len(port.queues._disks) <= 256
