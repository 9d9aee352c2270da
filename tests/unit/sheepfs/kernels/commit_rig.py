"""A mount's real records of one disk, between a kernel and four nodes that the test plays."""

import os
import socket
import struct
from array import array
from functools import partial
from types import SimpleNamespace
from unittest.mock import Mock

from sheepfs.core import wire
from sheepfs.core.errors import Status
from sheepfs.core.geometry import OBJECT_SIZE, data_object, index_of
from sheepfs.core.records import Purpose
from sheepfs.core.traffic import Traffic
from sheepfs.core.wire import Op
from sheepfs.kernels import mount_lane
from sheepfs.mount import protocol
from sheepfs.mount.commit_lane import CommitLane
from sheepfs.mount.lanes import Lanes
from sheepfs.net.connection import Connection
from sheepfs.net.link import Link, next_requests
from sheepfs.replication.replicator import Replicator
from sheepfs.runtime.scheduler import Scheduler
from sheepfs.runtime.write_cache import WriteCache
from sheepfs.volume import commit_lease
from sheepfs.volume.flusher import Flusher
from sheepfs.volume.write_back import WriteBack
from sheepfs.volume.write_gate import OPEN
from unit.sheepfs.kernels.lane_rigs import EPOCH, LAYER, SESSION, TOKEN, Peer, Rig, drain
from unit.sheepfs.mount.tapped import request

FH, OBJECTS = 1, 6
"""Object `OBJECTS` is frozen, the next is being created, and the last has unknown replicas."""
SIZE = (OBJECTS + 3) * OBJECT_SIZE


class Node(Peer):
    """Knows which versions it has applied, and which of them it has reported as durable."""

    def __init__(self, rig, number, is_sealed):
        super().__init__(rig, is_sealed)
        ours = rig._sockets[self.fd]
        transport = Mock(fd=self.fd, read=ours.recv_into, write=ours.sendmsg)
        self.connection = Connection(transport)
        self.connection.session, self.connection.seal = SESSION, self.lanes_seal
        self.connection.frame_limit = wire.MAX_FRAME
        self.link = Link(self.connection, {"node": number, "incarnation": 1, "seen": None})
        self.link.has_room = True
        self.waiting, self.received = [], []
        self.applied, self.durable = set(), set()

    def receive(self):
        while not self.connection.transmit():
            self.unsent += b"".join(drain(self.socket))
        self.unsent += b"".join(drain(self.socket))
        for header, payload in self.frames():
            self.received.append((header._replace(checksum=0), payload))
            if header.op == Op.WRITES:
                rows = wire.decode_writes(header.span, memoryview(payload))
                self.waiting += [row for row, _ in rows]
            if header.op != Op.WRITES or header.flags & wire.FLAG_FLUSH:
                self.waiting.append(header)

    def reply(self, op, number, payload=b"", **fields):
        parts = wire.encode(SESSION, op | wire.REPLY, number, payload, **fields), payload
        self.socket.sendall(b"".join(self.seal.seal(*parts) if self.seal else parts))

    def accept(self, count=1000):
        """Acknowledge the first requests that wait, in one frame."""
        accepted, self.waiting = self.waiting[:count], self.waiting[count:]
        for header in accepted:
            if header.op == Op.WRITE:
                self.applied.add(header.version)
            else:
                self.durable |= self.applied
        numbers = struct.pack(f"<{len(accepted)}I", *[header.request for header in accepted])
        self.reply(Op.ACKS, 0, numbers, flags=wire.FLAG_ROOM)

    def refuse(self):
        if self.waiting:
            header = self.waiting.pop(0)
            self.reply(header.op, header.request, status=Status.BUSY, epoch=2**31)


class CommitRig(Rig):
    """Without a `module`, no lane runs.

    Attributes:
        answered: the requests that the lane has answered, in a run or in Python.
        given_up: the flushes that were left to the ordinary path.
    """

    def __init__(self, module, is_sealed=False):
        super().__init__(module, is_sealed)
        self.nodes = [Node(self, number, is_sealed) for number in range(4)]
        self._links = {node.fd: node.link for node in self.nodes}
        fd, self.kernel = self.pair(socket.SOCK_SEQPACKET)
        buffer = memoryview(bytearray(200_000))
        self.shared = mount_lane.Shared(fd, buffer, None, None, next_requests(), {}, [])
        self.answered, self.given_up, self._asked = [], [], 0
        self._hold_a_disk()
        self._open_a_file()

    def _hold_a_disk(self):
        members = [(0, 1, 2), (1, 2, 3), (0, 2, 3)]
        groups = [SimpleNamespace(members=each, sync=each, joining=()) for each in members]
        self.map = SimpleNamespace(
            epoch=EPOCH, pools={3: groups}, unwritten={}, writable=lambda pool, pg: True,
            place=lambda oid: (3, index_of(oid) % 3),
        )  # fmt: skip
        links = {node.link.node: node.link for node in self.nodes}
        router = Mock(map=self.map, links=links, established=links.get)
        self.replicator = replicator = Replicator(router, Mock(), 5, TOKEN, 3)
        replicator.table.versions.note({data_object(LAYER, n): 9 for n in range(OBJECTS + 2)})
        replicator._idle.set()
        self.find_routes()
        page = array("Q", [LAYER] * 512)
        page[OBJECTS] = LAYER - 1
        vdi_map = SimpleNamespace(pages={0: page}, creating={OBJECTS + 1}, is_dirty=False)
        first_writes = SimpleNamespace(pending={}, replicator=replicator, map=vdi_map)
        flusher = Flusher("vm", replicator, vdi_map, None, lambda: True)
        self.memory = memoryview(bytearray(1 << 20))
        journal = SimpleNamespace(writes=WriteCache(self.memory))
        self.held = SimpleNamespace(
            replicator=replicator, open_layer=LAYER, purpose=Purpose.USE, map=vdi_map,
            gate=SimpleNamespace(state=OPEN), live=SimpleNamespace(size=SIZE), flusher=flusher,
            first_writes=first_writes, attachment=SimpleNamespace(journal=journal),
            write_back=WriteBack(replicator, journal.writes, flusher, first_writes),
        )  # fmt: skip

    def find_routes(self):
        for pg in range(3):
            self.replicator.sender.has_room((3, pg))

    def _open_a_file(self):
        def end_change(unique, size, code):
            self.answered.append(unique)

        def run(asked, ticks):
            asked.work(asked, partial(end_change, asked.unique, 0))

        volume = SimpleNamespace(
            throttle=None,
            lease_commits=lambda: commit_lease.lease(self.held),
            note_lane_writes=partial(commit_lease.note_written, self.held),
        )
        traffic = Traffic()
        self.node = SimpleNamespace(
            id=5, volume=volume, traffic=traffic, lanes=Lanes(Scheduler(Mock()), traffic),
            holder=Mock(changes=0),
        )  # fmt: skip
        self.requests = SimpleNamespace(
            stalled=SimpleNamespace(stalls={}, late=set(), run=run), unreported={}, is_closed=False,
            sync=lambda unique, fh, answer: self.given_up.append(unique), end_change=end_change,
        )  # fmt: skip
        self.files = {FH: SimpleNamespace(fh=FH, node=self.node, may_change=True)}
        self.lane = CommitLane(Mock(), self.files, self.requests, self._links)

    def lease_disk(self, fh, is_large):
        return None

    def lease_stream(self, fd, link):
        return self._links[fd].connection.lend({}, 0)

    def return_stream(self, fd, received_bytes, start, end, unsent, last):
        self._links[fd].connection.take_back(received_bytes, start, end, unsent)

    def collect_local(self, fd):
        return None

    def run(self):
        """Make a run, and let Python read what it leaves; return whether it took a request."""
        taken = 0
        if self.module:
            _, taken, *_ = self.module.serve(self.epoll, 0, self, self.shared, self.lane.shared)
            self.lane.settle()
        drain(self._sockets[self.shared.device])
        for reply in drain(self.kernel):
            self.log.append(reply)
            self.answered.append(protocol.OUT_HEADER.unpack_from(reply)[2])
        for node in self.nodes:
            while not (node.link.lost or node.connection._handle_frames(node.link._handle, True)):
                node.connection._handle_frames(node.link._handle)
        for node in self.nodes:
            node.receive()
        return bool(taken)

    def _ask(self, op, *fields):
        self._asked += 1
        self.kernel.send(request(op, self._asked, FH, *fields))
        return self.run()

    def write(self, offset, data, flags=0):
        """Return the request's number. Python caches the write if the lane does not."""
        if not self._ask(protocol.Op.WRITE, offset, data, flags) and not flags & os.O_APPEND:
            self.held.write_back.write_many(LAYER, SIZE, [offset], [data], lambda *_: None)
            self.run()
        return self._asked

    def flush(self):
        """Return the request's number."""
        if not self._ask(protocol.Op.FSYNC):
            self.given_up.append(self._asked)
        return self._asked

    def accept_all(self):
        self.run()
        for node in self.nodes:
            node.accept()
            self.run()

    def records(self):
        """Return all that a later request or the next process may depend on."""
        replicator, unflushed = self.replicator, self.replicator.unflushed
        states = [
            (oid, each.version, each.used, each.flush < unflushed.covered, [*each.early.values()])
            for oid, each in replicator.objects.items()
        ]
        writes = [
            (each.prev, each.version, each.request, each.epoch, each.left, each.place)
            for each in (*replicator.sender.under_way, *self.held.write_back.under_way)
        ]
        unsent = len(replicator.sender.gathered), replicator.sender.gathered_bytes
        pending = [sorted(node.link.changes) for node in self.nodes]
        return states, writes, unsent, pending, unflushed._with_writes(), unflushed._is_watched
