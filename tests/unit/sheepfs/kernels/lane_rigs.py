"""Each side of the read lane between sockets, with leases that the test controls."""

import os
import select
import socket
from array import array
from collections import deque
from contextlib import ExitStack, suppress
from itertools import count
from types import SimpleNamespace

from sheepfs.core import wire
from sheepfs.core.geometry import (
    BLOCK_SIZE,
    MAX_LAYER,
    MAX_SERIAL,
    OBJECT_SIZE,
    data_object,
    make_layer,
    next_serial,
    pg_of,
    pool_of,
)
from sheepfs.core.pools import SSD, make_pool
from sheepfs.identity.sealing import PayloadKey, Seal
from sheepfs.kernels import io_threads, mount_lane, node_lane
from sheepfs.kernels.lane import StreamLease
from sheepfs.mount import protocol

SESSION, EPOCH, TOKEN, LAYER = 2**61 + 5, 7, 2**63 + 9, make_layer(77, 45, 3)
POOLS = {3: range(300), make_pool(3, SSD): range(300)}
LAYERS = [
    make_layer(next_serial(last, pool, size), 45, pool)
    for last in (76, MAX_SERIAL + 5000)
    for pool in POOLS
    for size in (1 << 30, 100 << 40)
]
"""Of each format. Object n is in layer n % 8."""


def drain(sock):
    found = []
    with suppress(BlockingIOError):
        while data := sock.recv(1 << 19):
            found.append(data)
    return found


def data_of(oid, offset, size):
    """Return the data of a range, in which each block repeats its own row of READS."""
    group, starts = (pool_of(oid), pg_of(oid, 300)), range(offset, offset + size, BLOCK_SIZE)
    return b"".join(wire.READS_ROW.pack(oid, *group, at) * 256 for at in starts)


class Peer:
    """The other end of a stream, and the part of Python in it."""

    def __init__(self, rig, is_sealed):
        self.fd, self.socket = rig.pair(socket.SOCK_STREAM)
        # By default, the largest reply would not fit.
        self.socket.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 1 << 20)
        self.owner, self.last, self.unsent = {}, 0, b""
        self.buffer = memoryview(bytearray(200_000))
        self.seal = self.lanes_seal = None
        if is_sealed:
            keys, ours, theirs = (b"a" * 16, b"b" * 16), PayloadKey(), PayloadKey()
            self.seal = Seal(*keys, ours, theirs.secret)
            self.lanes_seal = Seal(*keys[::-1], theirs, ours.secret)

    def send(self, rng, op, request, payload, **fields):
        """Send a frame, which is sometimes damaged or incomplete."""
        parts = wire.encode(SESSION, op, request, payload, **fields), payload
        frame = bytearray(b"".join(self.seal.seal(*parts) if self.seal else parts))
        if rng.random() < 0.1:
            frame[rng.randrange(rng.choice([4, 72, len(frame)]))] ^= 1 << rng.randrange(8)
        elif rng.random() < 0.05:
            del frame[rng.randrange(1, len(frame)) :]
        self.socket.sendall(frame)

    def frames(self):
        data, found = memoryview(b"".join(drain(self.socket)) + self.unsent), []
        self.unsent = b""
        while data:
            frame, data = data[: (length := wire.frame_length(data, 0))], data[length:]
            header, payload = self.seal.open(frame) if self.seal else wire.decode(SESSION, frame)
            found.append((header, bytes(payload)))
        return found


class Rig(ExitStack):
    """`log` gets all that a run does, without times and descriptors."""

    def __init__(self, module, is_sealed):
        super().__init__()
        self.module, self.log, self.room = module, [], 40
        self.epoll = self.enter_context(select.epoll())
        self._sockets = {}
        self.peers = {peer.fd: peer for peer in [Peer(self, is_sealed) for _ in range(3)]}

    def pair(self, kind):
        ours, theirs = map(self.enter_context, socket.socketpair(type=kind | socket.SOCK_NONBLOCK))
        self._sockets[ours.fileno()] = ours
        self.epoll.register(ours, select.EPOLLIN)
        return ours.fileno(), theirs

    def lease_stream(self, fd, link):
        peer = self.peers[fd]
        return StreamLease(peer.owner, peer.buffer, SESSION, peer.lanes_seal, peer.last)

    def return_stream(self, fd, received_bytes, start, end, unsent, last):
        self.peers[fd].unsent, self.peers[fd].last = unsent, last
        self.log.append((received_bytes, start, end, last))

    def finish(self, events):
        """Drop what was left to Python; return the frames that each peer has got."""
        for fd, _ in events:
            drain(self._sockets[fd])
        for peer in self.peers.values():
            if peer.seal:
                self.log.append(peer.lanes_seal.received)
                peer.lanes_seal.received = next(peer.seal._sent) + 1
        frames = {peer: peer.frames() for peer in self.peers.values()}
        self.log.append((len(events), list(frames.values())))
        return frames


class MountRig(Rig):
    """A disk of `PLAIN` objects that the lane may read, and then eight that it may not."""

    PLAIN = 100
    offload = None

    def __init__(self, module, is_sealed, keeps):
        super().__init__(module, is_sealed)
        fd, self.kernel = self.pair(socket.SOCK_SEQPACKET)
        buffer = memoryview(bytearray(90))
        kept = (lambda: os.readv(fd, [buffer]), self.log.append) if keeps else (None, None)
        self.shared = mount_lane.Shared(fd, buffer, *kept, count(2**31), {}, [])
        page = array("Q", LAYERS * 12 + LAYERS[:4] + [LAYER] * 412)
        page[100:103] = array("Q", [0, MAX_LAYER + 4, LAYER - 1])
        size = 107 * OBJECT_SIZE + BLOCK_SIZE - 1
        ends = deque(maxlen=8)
        self.map = mount_lane.MapLease(2**62, size, {0: page}, {103}, {104: 0}, BLOCK_SIZE, ends)
        states = {
            data_object(LAYER, index): SimpleNamespace(replicas=replicas, early=early)
            for index, replicas, early in [(1, self, {}), (105, None, {}), (106, self, {1: 1})]
        }
        self.objects = mount_lane.ObjectLease(
            EPOCH, 5, TOKEN, states, self, POOLS, {(3, 7): ()}, self.sources, wire.FLAG_READER, {}
        )

    def sources(self, pool, pg):
        return tuple(self.peers.values())[pg % 3 :][:2]

    def lease_disk(self, fh, is_large):
        """File 3 has an expired lease, file 4 has none, and the limit of file 5 is reached."""
        vdi_map = self.map._replace(until_ns=1) if fh == 3 else self.map
        self.log.append((fh, is_large))
        admit = {1: lambda size: not self.log.append(size), 5: lambda size: False}.get(fh)
        room = self.room * (mount_lane.REQUEST_COST + BLOCK_SIZE)
        return None if fh == 4 else mount_lane.FileLease(room, admit, vdi_map, self.objects)

    def run(self):
        events, *counts = self.module.serve(self.epoll, 0, self, self.shared, None, self.offload)
        flights = {number: flight[3:] for number, flight in self.shared.flights.items()}
        self.log.append((counts, flights, [each[:3] for each in self.shared.done]))
        self.shared.done.clear()
        return self.finish(events)


class LocalRig(MountRig):
    """Two of its peers are on this host. `rng` decides which ranges are cached, cold or absent."""

    def __init__(self, module, rng):
        super().__init__(module, False, True)
        self._bell, self._ringer = self.pair(socket.SOCK_STREAM)
        self._rng, self._ended, self._fenced = rng, [], None
        self.objects.local.update(dict.fromkeys(list(self.peers.values())[:2], self))
        self._cold = {}

    def take_unreported(self):
        return 77

    def lease_stream(self, fd, link):
        return None if fd == self._bell else super().lease_stream(fd, link)

    def lease_disk(self, fh, is_large):
        return None if fh == self._fenced else super().lease_disk(fh, is_large)

    def read_local(self, node, epoch, ranges, number):
        assert (node, epoch) == (self, EPOCH)
        served, cold = {}, {}
        for unique in list(ranges):
            if (into := self._rng.choice([served, cold, None])) is not None:
                into[unique] = data_of(*ranges.pop(unique))
        if cold:
            self._cold[number] = cold
        return served

    def collect_local(self, fd):
        drain(self._sockets[fd])
        return self._ended if self._rng.random() < 0.9 else None

    def end_local_flights(self):
        """Make a run in which they all end. Sometimes, a file has lost its lease by then."""
        flights, self._fenced = self.shared.flights, self._rng.choice([None, None, 1])
        fenced = {number for number in self._cold if flights[number][mount_lane.FH] == self._fenced}
        self._ended, self._cold = list(self._cold.items()), {}
        self._ringer.send(b"!")
        self.run()
        assert fenced <= flights.keys()
        for number, _ in self._ended:
            del flights[number]
        self._fenced = None


class ThreadedRig(LocalRig):
    """It also plays the I/O threads, for file 1. They end each read before the next burst."""

    def __init__(self, module, rng):
        super().__init__(module, rng)
        self.offload = mount_lane.Offload(self, -1, 2, {1: 0}, lambda node: "files", [])
        self._taken, self._begun = [], []

    def read(self, files, epoch, packed):
        read = io_threads.Read._make(io_threads.READ.unpack(packed))
        assert (files, epoch, read.fh) == ("files", EPOCH, 1)
        if is_taken := self._rng.random() < 0.8:
            self._taken.append(read)
        return is_taken

    def reply(self, unique, data):
        self.log.append(("reply", unique))
        os.write(self.shared.device, protocol.encode_reply(unique, data))
        return True

    def flush(self):
        self._begun, self._taken = self._begun + self._taken, []

    def mute(self, is_muted):
        assert not is_muted

    def collect(self):
        served, given_back = [], []
        while self._begun and self.room > 1:
            read, into = self._begun.pop(), self._rng.choice([served, given_back])
            into.append(io_threads.READ.pack(*read))
            if into is served:
                self.reply(read.unique, data_of(read.oid, read.offset % OBJECT_SIZE, read.size))
        self.log.append((len(given_back), len(self.offload.left), self.offload.busy[1]))
        return served, given_back


class NodeRig(Rig):
    """Its ring fills each block with the block's row; `rng` decides when, and which ones fail."""

    def __init__(self, module, is_sealed, rng):
        super().__init__(module, is_sealed)
        fd, self.bell = self.pair(socket.SOCK_STREAM)
        self._rng, self._waiting = rng, []
        self.shared = node_lane.Shared(fd, self._start, self._collect, count(), {}, [], [], [])

    def lease_disk(self, fd, vdi):
        """Disk 4 has no lease, and a request that begins with a zero byte has no place."""
        lease = node_lane.DiskLease(self.room, EPOCH, TOKEN, lambda rows: (rows, int(not rows[0])))
        return None if vdi == 4 else lease

    def _start(self, rows, out, key):
        rng, number = self._rng, len(rows) // 16
        if rng.random() < 0.05:
            return None
        good = rng.choice([2**number - 1] * 5 + [rng.getrandbits(number)])
        out[:] = b"".join(
            rows[16 * i :][:16] * 256 if good >> i & 1 else bytes(BLOCK_SIZE) for i in range(number)
        )
        self._waiting += [(key, good), ("a batch of Python", 1)][: rng.choice([1, 1, 1, 2])]
        return good & rng.choice([0, good, rng.getrandbits(64)])

    def _collect(self):
        drain(self._sockets[self.shared.ring])
        ended = self._rng.randint(0, len(self._waiting))
        found, self._waiting = self._waiting[:ended], self._waiting[ended:]
        return found

    def run(self, timeout_s=0):
        shared = self.shared
        events = self.module.serve(self.epoll, timeout_s, self, shared)
        flights = {key: (*its[1:3], its[4], its[6]) for key, its in shared.flights.items()}
        self.log.append((flights, [each[1:4] for each in shared.done], shared.returned[:]))
        self.log.append([each[1:] for each in shared.reports])
        shared.reports.clear()
        shared.done.clear()
        while shared.returned:
            shared.flights.pop(shared.returned.pop()[0], None)
        return self.finish(events)
