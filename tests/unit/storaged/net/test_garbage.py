"""Whatever comes instead of frames, greetings and documents: only the documented errors come of it.

What comes in frames that are good is tried on whole daemons: tests/sim/test_strangers.py.
"""

from __future__ import annotations

import base64
import json
import logging
import os
import ssl
import zlib
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from pathlib import Path

import pytest
import trio

from e2e.soak import SOAK
from fakes.garbage import Garbage
from sheepfs.core.clustermap import ClusterMap, Node, NodeState, PlacementGroup
from sheepfs.core.errors import ProtocolError, UsageError
from sheepfs.core.features import FEATURES
from sheepfs.core.records import ClusterConfig
from sheepfs.core.wire import VERSION, Buffer, Header, Op, encode
from sheepfs.identity.authority import Authority, new_id
from sheepfs.identity.credentials import Identity
from sheepfs.identity.roles import Role
from sheepfs.identity.sealing import PayloadKey, Seal, make_key
from sheepfs.net.connection import Connection
from sheepfs.net.greeting import Greeting
from sheepfs.net.key_exchange import answer_keys
from sheepfs.net.transport import Serve
from sheephost.system.token import Token
from storaged.net.server import Server

COUNT = 100_000 if SOAK else 1000
COUNT_TLS = COUNT // 10
"""Each takes up to 20 ms of a processor."""
CLUSTER = "c" * 32
HELLO = {
    **{"protocol": VERSION, "features": FEATURES, "cluster": CLUSTER, "client": "me", "maps": True},
    "keys": {"payloads": "00" * 16},
}
ALLOWED_GROWTH_BYTES = 8 << 20


class Sender:
    """The transport of a peer that sends some bytes and closes."""

    peer, is_local = "10.0.0.9:1", False

    def __init__(self, data: bytes) -> None:
        self._data = data

    def read(self, space: memoryview) -> int:
        some, self._data = self._data[: len(space)], self._data[len(space) :]
        space[: len(some)] = some
        return len(some)

    def write(self, buffers: Sequence[Buffer]) -> int:
        return sum(map(len, buffers))

    async def wait_readable(self) -> None:
        await trio.lowlevel.checkpoint()

    async def while_readable(self, handler: Callable[[], bool]) -> None:
        """See Transport."""
        while True:
            await self.wait_readable()
            if not handler():
                return

    async def wait_writable(self) -> None:
        await trio.lowlevel.checkpoint()

    def close(self) -> None:
        pass


class SecretSender(Sender):
    """Says it through TLS."""

    def __init__(self, data: bytes, context: ssl.SSLContext) -> None:
        super().__init__(b"")
        self._hello = data
        self._incoming, self._outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        self._tls = context.wrap_bio(self._incoming, self._outgoing)

    def read(self, space: memoryview) -> int:
        if self._hello:
            with suppress(ssl.SSLWantReadError):
                self._tls.do_handshake()
                self._tls.write(self._hello)
                self._hello = b""
        self._data += self._outgoing.read()
        return super().read(space)

    def write(self, buffers: Sequence[Buffer]) -> int:
        return sum(map(self._incoming.write, buffers))


def inputs(make: Callable[[Garbage], bytes], count: int = COUNT) -> Iterator[bytes]:
    """Yield garbage, and see that whoever takes it does not grow."""
    garbage = Garbage(0)
    before = 0
    for number in range(count):
        if number == count // 10:
            before = resident_bytes()
        yield make(garbage)
    assert resident_bytes() - before < ALLOWED_GROWTH_BYTES


def resident_bytes() -> int:
    return int(Path("/proc/self/statm").read_text().split()[1]) * os.sysconf("SC_PAGE_SIZE")


@pytest.mark.parametrize("is_sealed", [False, True])
async def test_of_spoiled_frames_only_the_good_ones_before_are_read(is_sealed: bool) -> None:
    requests, replies = make_key(), make_key()
    payloads = PayloadKey()
    sent = [bytes([number]) * 100 for number in range(3)]

    def connect(data: bytes, sending: bytes, receiving: bytes) -> Connection:
        connection = Connection(Sender(data))
        connection.session = 7
        if is_sealed:
            connection.seal = Seal(sending, receiving, payloads, payloads.secret)
        return connection

    def frames(garbage: Garbage) -> bytes:
        client = connect(b"", requests, replies)
        for number, payload in enumerate(sent):
            client.send(Op.WRITE, number, payload)
        return garbage.spoiled(b"".join(client._out))

    read: list[bytes] = []

    def handle(header: Header, payload: memoryview) -> None:
        read.append(bytes(payload))

    for data in inputs(frames):
        read.clear()
        with suppress(ProtocolError):
            await connect(data, replies, requests).receive(handle)
        assert read == sent[: len(read)]


@pytest.fixture(scope="module")
def identity(tmp_path_factory: pytest.TempPathFactory) -> Identity:
    directory = tmp_path_factory.mktemp("identity") / "node"
    Authority.create("test").issue(new_id(Role.NODE), "node", directory)
    return Identity(directory)


@pytest.fixture(autouse=True)
def no_log(caplog: pytest.LogCaptureFixture) -> None:
    """What pytest keeps of the log would count as memory that grows."""
    caplog.set_level(logging.CRITICAL)


async def greet(clients: Iterator[Sender], identity: Identity) -> dict[str, int]:
    """Have a daemon's port take what clients say; give what it refused."""

    class Listener:
        port = 1

        async def serve(self, serve: Serve) -> None:
            for client in clients:
                await serve(client)
            scope.cancel()

    server = Server(CLUSTER, {}, lambda: {"node": 1, "incarnation": 1}, identity=identity)
    with trio.CancelScope() as scope:
        await server.serve(Listener())
    return server.refusals.status()


def hello(garbage: Garbage) -> bytes:
    """Return a greeting whose JSON is wrong."""
    body = garbage.document([HELLO])[:4096]
    return encode(0, Op.HELLO, 1, body) + body


async def test_greetings(identity: Identity) -> None:
    def greeting(garbage: Garbage) -> bytes:
        good = garbage.random() < 0.8
        return hello(garbage) if good else garbage.spoiled(hello(garbage))

    refused = await greet(map(Sender, inputs(greeting)), identity)
    assert min(refused["frame"], refused["cluster"]) > COUNT // 20


def test_keys_in_greetings() -> None:
    for data in inputs(lambda garbage: garbage.document([HELLO])):
        with suppress(ProtocolError):
            answer_keys(Greeting.parse(data))


async def test_greetings_through_tls(identity: Identity) -> None:
    """What a program with a certificate says."""
    clients = (SecretSender(data, identity.client()) for data in inputs(hello, COUNT_TLS))
    refused = await greet(clients, identity)
    assert min(refused["frame"], refused["cluster"]) > COUNT_TLS // 20


async def test_what_only_looks_like_tls(identity: Identity) -> None:
    outgoing = ssl.MemoryBIO()
    with suppress(ssl.SSLWantReadError):
        identity.client().wrap_bio(ssl.MemoryBIO(), outgoing).do_handshake()
    begun = outgoing.read()
    clients = map(Sender, inputs(lambda garbage: garbage.spoiled(begun), COUNT_TLS))
    refused = await greet(clients, identity)
    assert refused["certificate"] > COUNT_TLS // 5


def test_joining_tokens(tmp_path: Path) -> None:
    good = Token("prod", "https://10.0.0.1:2379", {"identity.key": "secret" * 30})

    def word(garbage: Garbage) -> bytes:
        if garbage.random() < 0.2:
            return garbage.spoiled(good.encode().encode())
        packed = zlib.compress(garbage.document([good._asdict()]))
        return b"sheepfs-" + base64.urlsafe_b64encode(packed)

    for data in inputs(word):
        with suppress(UsageError):
            Token.decode(data.decode(errors="replace")).unpack(tmp_path)
    assert {path.name for path in tmp_path.iterdir()} <= {"identity.key"}


def test_cluster_maps_and_records() -> None:
    nodes = {1: Node(1, NodeState.ACTIVE, "a:1", 7, "z", 1.0)}
    cluster_map = ClusterMap(7, CLUSTER, nodes, {3: (PlacementGroup(7, (1,)),)})
    samples = [json.loads(cluster_map.encoded), json.loads(ClusterConfig(CLUSTER).encode())]
    for data in inputs(lambda garbage: garbage.document(samples)):
        for decode in (ClusterMap.decode, ClusterConfig.decode):
            with suppress(ProtocolError):
                decode(data)
