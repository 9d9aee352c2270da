"""A real node whose rounds the test makes by hand, with its commit lane or without."""

import os
import select
import socket
import struct
from contextlib import ExitStack
from itertools import count
from types import SimpleNamespace
from unittest.mock import patch

import outcome
import pytest

from fakes.static_cluster import PG_COUNT, static_cluster
from fakes.waiting import DEADLINE_S, becomes_readable
from sheepfs import kernels
from sheepfs.core import wire
from sheepfs.core.errors import ProtocolError
from sheepfs.core.geometry import BLOCK_SIZE, pg_of
from sheepfs.core.wire import FLAG_CREATE, FLAG_EARLY, FLAG_FLUSH, HEADER, REPLY, Header, Op
from sheepfs.kernels import node_lane
from sheepfs.runtime import poller
from storaged.net.client import Client
from storaged.net.disk_queues import DiskQueues
from storaged.replica.read_lane import ReadLane
from storaged.replica.stillness import Stillness
from storaged.store.segments.sizes import Sizes
from storaged.store.workers import Inline, Unpaced
from unit.sheepfs.kernels.lane_rigs import SESSION, Peer
from unit.storaged.store.segments.rig import block, oid

VDI, TOKEN = 1, 2**63 + 5
NAMES = [oid(1, index) for index in range(3)]
SIZES = Sizes(log=1024, segment=4096, most_segments=64, pool=512, large=8, append=24, delta=0)
BLANK = Header._make([0] * len(Header._fields))._replace(vdi=VDI, token=TOKEN)


class Workers(Inline, Stillness):
    begin_write, end_write = Stillness.begin, Stillness.end
    is_writing = property(lambda self: self.under_way)


class CommitRig(ExitStack):
    """No task or thread runs meanwhile, so the same frames always give the same log.

    Attributes:
        carried: how many frames of writes, and replies to flushes, the lane has carried.
    """

    def __init__(self, node, has_lane, is_sealed):
        super().__init__()
        self.node, self.replica, self.store = node, node.replica, node.store
        self.journal, self.direct = node.store._segments._journal, node.store._direct
        self._has_lane, self._is_sealed = has_lane, is_sealed
        self._numbers, self._versions = count(1), {}
        self.workers, self.carried = Workers(), 0
        self.store.serve(self.workers, Unpaced())
        self.journal.write_back.request_s = 1e-6
        self.journal._state.clock = lambda: 1234
        self.replica.fences.tokens.update({VDI: TOKEN, VDI + 1: TOKEN + 1})
        self.scheduler = self.replica.pacer.scheduler
        now = self.scheduler.now()
        self.scheduler.now = lambda: now
        self.epoll = self.enter_context(select.epoll())
        self.lane = ReadLane(SimpleNamespace(epoll=self.epoll), self.replica, None, None, None)
        self.lane.switch = SimpleNamespace(is_on=True, turn_on=lambda: None, count_run=self._count)
        self._sockets = self.enter_context(ExitStack())
        self.connect()
        self.commit(*[self.write(name, flags=FLAG_CREATE) for name in NAMES])

    def _count(self, carried):
        self.carried += carried

    def pair(self, kind):
        pair = socket.socketpair(type=kind | socket.SOCK_NONBLOCK)
        ours, theirs = map(self._sockets.enter_context, pair)
        self.epoll.register(ours, select.EPOLLIN)
        return ours.fileno(), theirs

    def connect(self):
        """Make a client. It gets the descriptor of the former one, which must be closed."""
        self.peer = peer = Peer(self, self._is_sealed)

        def write(parts):
            return os.writev(-1 if connection.closed else peer.fd, parts)

        transport = SimpleNamespace(
            fd=peer.fd, peer="mount:1", is_local=False, close=self._sockets.close,
            read=lambda buffer: os.readv(peer.fd, [buffer]), write=write,
        )  # fmt: skip
        self.client = client = Client(transport, self.node.server.traffic, lambda: True)
        client.handlers = dict.fromkeys([Op.WRITE, Op.FLUSH], self.replica.handle)
        client.sift = self.replica.changes.sift
        client.queues = DiskQueues(client, self.replica.pacer, self.node.server._refuse, print)
        connection = client.connection
        connection.session, connection.seal = SESSION, peer.lanes_seal
        connection.frame_limit = wire.MAX_FRAME
        connection._grow(1 << 19)
        self.lane.invite(client)

    def reconnect(self):
        self.client.connection.close()
        self.connect()

    def write(self, name=NAMES[0], first=0, blocks=1, **changes):
        """Return the header and the data of a write that builds on the one before."""
        prev = self._versions.get(name) or self.replica.local.version(name)
        version = self._versions[name] = max(prev + 1, next(self._numbers)) % 2**64
        header = BLANK._replace(
            op=Op.WRITE, flags=FLAG_EARLY, epoch=1, pool=3, pg=pg_of(name, PG_COUNT), oid=name,
            offset=first * BLOCK_SIZE, span=blocks * BLOCK_SIZE, prev=prev, version=version,
        )  # fmt: skip
        data = b"".join(block(version ^ n << 32) for n in range(blocks))
        return header._replace(**changes), data

    def frame(self, *writes, flags=FLAG_FLUSH, **changes):
        """Return the headers and the data of a WRITES frame; without writes, of a FLUSH."""
        first = BLANK._replace(op=Op.WRITES if writes else Op.FLUSH, flags=flags, span=len(writes))
        headers = [first._replace(**changes), *[header for header, _ in writes]]
        return self.numbered(headers), b"".join(data for _, data in writes)

    def numbered(self, headers):
        return [header._replace(request=next(self._numbers)) for header in headers]

    def send(self, headers, data):
        """Send a frame, and return its number."""
        first, *rows = headers
        payload = b"".join(HEADER.pack(*row) for row in rows) + data
        fields = {name: getattr(first, name) for name in ("flags", *Header._fields[6:])}
        parts = wire.encode(SESSION, first.op, first.request, payload, **fields), payload
        self.peer.socket.sendall(b"".join(self.peer.seal.seal(*parts) if self.peer.seal else parts))
        return first.request

    def round(self, timeout_s=0, in_lane=True):
        """Serve what is readable, as the poller does. A malformed frame ends the connection."""
        wait = self.lane._run if self._has_lane and in_lane else self.epoll.poll
        for fd, _ in wait(timeout_s, 16):
            try:
                if fd == self.direct.fileno():
                    self.journal.hear()
                else:
                    self.client.connection._handle_frames(self.client.queues.receive, True)
            except ProtocolError:
                self.reconnect()
        poller.current().serve([])
        self._versions.clear()

    def end_appends(self, in_lane=True):
        """Let the node hear of its appends, until the log is idle."""
        self.epoll.register(self.direct, select.EPOLLIN)
        while self.journal._is_direct:
            assert becomes_readable(self.direct, DEADLINE_S)
            self.round(in_lane=in_lane)
        self.epoll.unregister(self.direct)

    def replies(self):
        """Return the status of each request that was answered since the last call."""
        found = []
        for header, payload in self.peer.frames():
            if header.op == Op.ACKS | REPLY:
                found += [(request, 0) for (request,) in struct.iter_unpack("<I", payload)]
            else:
                found.append((header.request, header.status))
        assert len(dict(found)) == len(found), "a request has two replies"
        return dict(found)

    def commit(self, *writes, **changes):
        """Send writes with their flush; return whether the lane has taken them."""
        before = self.carried
        self.send(*self.frame(*writes, **changes))
        self.round()
        is_taken = self.carried > before
        self.end_appends()
        self.replies()
        return is_taken

    def books(self):
        """Return what the store has in memory."""
        journal, state = self.journal, self.journal._state
        return {
            "positions": (journal.tail, journal.confirmed, journal.position, journal.head),
            "open": (journal._open_bytes, journal._open.encode()),
            "unplaced": (journal._unplaced, journal.write_back.backlog),
            "unwritten": {at: hash(bytes(data)) for at, data in state.cache.unwritten.items()},
            "index": state.index.changes.copy(),
            "space": (state.taken[:], state.freed[:], state.data.available, len(state.tables.pool)),
            "catalog": [self.store.get(name) for names in self.store.ids() for name in names],
            "under way": self.workers.under_way,
        }

    def log(self):
        return os.pread(self.journal._ring.fd, self.journal._ring.size * BLOCK_SIZE, 0)


def tell(story, path, form, is_sealed=False, sizes=SIZES):
    """Return what `story` makes of a rig, whose `form` is "compiled", "twin" or "ordinary"."""

    async def main():
        async with static_cluster(path, nodes=1) as (cluster, _):
            if cluster.nodes[1].store.fast.lender is None:
                return outcome.capture(pytest.skip, "no direct I/O")
            cluster.nodes[1].clean = False
            with CommitRig(cluster.nodes[1], form != "ordinary", is_sealed) as rig:
                return outcome.capture(story, rig)  # The nursery would wrap its errors.

    module = kernels.compiled("node_lane") if form == "compiled" else node_lane
    with (
        patch("storaged.replica.read_lane._serve", module.serve),
        patch("storaged.store.store.TICK_S", 3600),
        patch("storaged.store.segments.store.secrets", SimpleNamespace(randbits=lambda _: TOKEN)),
        patch("storaged.store.segments.audit.Audit.is_enabled", True),
        patch("fakes.static_cluster.SMALL_STORE", sizes),
        patch("sheepfs.runtime.turns.TURN_S", 3600),
    ):
        return poller.run(main).unwrap()
