"""Connections between programs that have certificates, over real sockets."""

from __future__ import annotations

import ssl
import threading
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager, nullcontext, suppress
from itertools import count
from pathlib import Path
from typing import Any

import pytest
import trio
from trio.testing import MockClock

from fakes.waiting import BLOCKED_S, DEADLINE_S, wait_until
from sheepfs.core.errors import (
    ProtocolError,
    SheepError,
    UnreachableError,
    UsageError,
)
from sheepfs.core.records import SecurityRecord
from sheepfs.core.wire import Buffer, Header, Op, encode, prepare, prepare_writes
from sheepfs.identity.authority import Authority, new_id
from sheepfs.identity.credentials import Identity
from sheepfs.identity.files import AUTHORITY, CERTIFICATE, replace
from sheepfs.identity.private_key import load_private, make_key
from sheepfs.identity.roles import MAY, Role
from sheepfs.net import key_exchange
from sheepfs.net.link import Link, connect_node, next_request
from sheepfs.net.tls import TlsTransport
from sheepfs.net.transport import TCP, Tcp, TcpTransport
from storaged.leader.ping import ping
from storaged.net.server import WEIGH_EVERY_S, Client, Server

CLUSTER = "c" * 32
SECRET = b"what only the other side may read " * 1000


@pytest.fixture(scope="module")
def authority() -> Authority:
    return Authority.create("test")


Make = Callable[..., Tcp]


@pytest.fixture
def make(authority: Authority, tmp_path: Path) -> Make:
    """Return a network with a new identity of a role."""

    def make(role: Role, by: Authority = authority, **more: Any) -> Tcp:
        directory = tmp_path / role.value
        by.issue(new_id(role), f"the {role.value}", directory, **more)
        return Tcp(Identity(directory))

    return make


def echo(client: Client, header: Header, payload: Buffer) -> None:
    client.reply(header, bytes(payload)[::-1])


@asynccontextmanager
async def daemon(
    network: Tcp,
    is_open: bool = False,
    operations: Sequence[int] = tuple(Op),
    security: Callable[[], SecurityRecord] | None = None,
) -> AsyncIterator[tuple[str, Server]]:
    """A daemon that gives each payload back, backwards."""
    server = Server(
        CLUSTER,
        dict.fromkeys(map(int, operations), echo),
        lambda: {"node": 1, "incarnation": 100},
        identity=network.identity,
        security=security or (lambda: SecurityRecord(required=not is_open)),
    )
    listener = await TCP.listen("127.0.0.1:0")
    async with trio.open_nursery() as nursery:
        nursery.start_soon(server.serve, listener)
        yield f"tls://127.0.0.1:{listener.port}", server
        nursery.cancel_scope.cancel()


class Tapped(Tcp):
    """Remembers all that passes."""

    def __init__(self, identity: Identity | None) -> None:
        super().__init__(identity)
        self.passed = bytearray()

    async def connect(self, address: str) -> TcpTransport:
        transport = await super().connect(address)
        read, write = transport.read, transport.write

        def tapped_read(space: memoryview) -> int:
            count = read(space)
            self.passed += space[:count]
            return count

        def tapped_write(buffers: Sequence[Buffer]) -> int:
            self.passed += b"".join(buffers)
            return write(buffers)

        transport.read, transport.write = tapped_read, tapped_write  # type: ignore[method-assign]
        return transport


@pytest.fixture
def two_hosts(monkeypatch: pytest.MonkeyPatch) -> None:
    """Have two programs take each other for programs on two hosts."""
    numbers = map(str, count())
    monkeypatch.setattr(key_exchange, "host_id", lambda: next(numbers))


async def test_on_one_host_nothing_is_encrypted_behind_the_greeting(make: Make) -> None:
    network = Tapped(make(Role.MOUNT).identity)
    async with (
        daemon(make(Role.NODE)) as (address, _),
        connect_node(address, CLUSTER, network=network) as link,
    ):
        assert (await link.call(Op.READ, SECRET))[1] == SECRET[::-1]
    assert SECRET in network.passed
    assert SECRET[::-1] in network.passed
    assert CLUSTER.encode() not in network.passed


@pytest.mark.parametrize("side", ["client", "daemon"])
async def test_frames_are_encrypted_if_one_side_sees_another_address(
    make: Make, monkeypatch: pytest.MonkeyPatch, side: str
) -> None:
    """Whoever is elsewhere cannot switch encryption off by what he says."""
    network = make(Role.MOUNT)
    connect, hello = network.connect, Server._hello

    async def connect_from_afar(address: str) -> TcpTransport:
        transport = await connect(address)
        transport.is_local = side != "client"
        return transport

    def greet_from_afar(server: Server, client: Client, header: Header, payload: Buffer) -> None:
        client.is_local = side != "daemon"
        hello(server, client, header, payload)

    monkeypatch.setattr(network, "connect", connect_from_afar)
    monkeypatch.setattr(Server, "_hello", greet_from_afar)
    async with (
        daemon(make(Role.NODE)) as (address, _),
        connect_node(address, CLUSTER, network=network) as link,
    ):
        assert link.connection.seal is not None


@pytest.mark.usefixtures("two_hosts")
@pytest.mark.parametrize("is_secret", [True, False])
async def test_only_both_sides_read_what_passes(make: Make, is_secret: bool) -> None:
    network = Tapped(make(Role.MOUNT).identity if is_secret else None)
    async with (
        daemon(make(Role.NODE), is_open=True) as (address, _),
        connect_node(address, CLUSTER, network=network) as link,
    ):
        for _ in range(3):
            assert (await link.call(Op.READ, SECRET))[1] == SECRET[::-1]
    assert (SECRET[:100] in network.passed) is not is_secret
    assert (SECRET[::-1][:100] in network.passed) is not is_secret


@pytest.mark.usefixtures("two_hosts")
async def test_a_change_is_encrypted_once_for_all_nodes(make: Make) -> None:
    network = Tapped(make(Role.MOUNT).identity)
    assert network.identity is not None
    got: list[bytes] = []

    def answer(link: Link, header: Header | None, body: memoryview | None) -> None:
        got.append(bytes(body or b""))

    async with (
        daemon(make(Role.NODE)) as (address, _),
        connect_node(address, CLUSTER, network=network) as one,
        connect_node(address, CLUSTER, network=network) as other,
    ):
        for data in (SECRET, SECRET[::-1]):
            request = next_request()
            unsealed = prepare(Op.WRITE, 0, request, *(0,) * 10, len(data), 0)
            network.passed.clear()
            for link in (one, other):
                link.pending[request] = answer
                link.connection.send_prepared(unsealed, data)
            for link in (one, other):
                await link.call(Op.PING)  # Answered behind it.
            _, encrypted = network.identity.payloads.seal(request.to_bytes(4, "little"), data)
            assert network.passed.count(encrypted) == 2
    assert got == [SECRET[::-1]] * 2 + [SECRET] * 2


@pytest.mark.parametrize("role", Role)
async def test_a_role_may_do_what_the_table_says(make: Make, role: Role) -> None:
    network = make(role)
    node = network if role is Role.NODE else make(Role.NODE)
    async with (
        daemon(node) as (address, server),
        connect_node(address, CLUSTER, network=network) as link,
    ):
        allowed = set()
        for operation in set(Op) - {Op.ACKS, Op.WRITES}:
            with suppress(UsageError):
                await link.call(operation)
                allowed.add(operation)
        assert allowed == MAY[role] - {Op.ACKS, Op.WRITES}
        refused = len(Op) - 2 - len(allowed)
        assert server.refusals.status()["certificate"] == refused


async def test_who_may_not_write_may_not_in_a_batch_either(make: Make) -> None:
    async with (
        daemon(make(Role.NODE)) as (address, server),
        connect_node(address, CLUSTER, network=make(Role.MONITOR)) as link,
    ):
        frame = prepare_writes(next_request(), [(encode(0, Op.WRITE, next_request()), b"")])
        link.connection.send_prepared(*frame)
        await link.call(Op.PING)
        assert server.refusals.status()["certificate"] == 1


async def test_who_has_no_certificate_is_told_so(make: Make) -> None:
    async with daemon(make(Role.NODE)) as (address, server):
        with pytest.raises(UsageError, match="certificate"):
            async with connect_node(address, CLUSTER):
                pytest.fail("let in")
        assert server.refusals.status()["certificate"] == 1


async def test_who_is_shut_out_takes_nobody_for_dead(make: Make) -> None:
    """A leader without a certificate would else vote all others out."""
    async with daemon(make(Role.NODE)) as (address, _):
        with pytest.raises(UnreachableError):
            await ping(address, 100, CLUSTER)
        stranger = make(Role.ADMIN, Authority.create("test"))
        with pytest.raises(UnreachableError):
            await ping(address, 100, CLUSTER, stranger)


async def test_a_certificate_of_another_authority_opens_nothing(make: Make) -> None:
    stranger = make(Role.ADMIN, Authority.create("test"))
    async with daemon(make(Role.NODE), is_open=True) as (address, server):
        with pytest.raises(UnreachableError, match="certificate"):
            async with connect_node(address, CLUSTER, network=stranger):
                pytest.fail("let in")
        # It is the client that sees first that they do not belong together.
        assert not server.clients


async def test_a_certificate_that_has_ended_opens_nothing(make: Make) -> None:
    network = make(Role.MOUNT, days=0)
    async with daemon(make(Role.NODE), is_open=True) as (address, server):
        with pytest.raises(SheepError):
            async with connect_node(address, CLUSTER, network=network) as link:
                await link.call(Op.PING)
        assert server.refusals.status()["certificate"] == 1


async def test_only_a_node_is_believed_to_be_a_storage_daemon(make: Make) -> None:
    async with daemon(make(Role.MOUNT), is_open=True) as (address, _):
        with pytest.raises((ProtocolError, UnreachableError)):
            async with connect_node(address, CLUSTER, network=make(Role.ADMIN)):
                pytest.fail("it was believed")


async def test_who_has_a_certificate_never_speaks_in_clear(make: Make) -> None:
    network = Tapped(make(Role.MOUNT).identity)
    async with daemon(Tcp(), is_open=True) as (address, _):
        with pytest.raises(UnreachableError):
            async with connect_node(address, CLUSTER, network=network):
                pytest.fail("it went on")
    assert CLUSTER.encode() not in network.passed


async def test_who_greets_keeps_nobody_waiting(make: Make, monkeypatch: pytest.MonkeyPatch) -> None:
    """The exchange of keys takes long, and strangers may ask for it."""
    begin, is_begun, may_go_on = TlsTransport._begin, threading.Event(), threading.Event()

    def begin_slowly(tls: TlsTransport) -> None:
        if tls._is_server:
            is_begun.set()
            assert may_go_on.wait(BLOCKED_S)
        begin(tls)

    async def greet() -> None:
        async with connect_node(address, CLUSTER, network=network, timeout_s=DEADLINE_S) as link:
            await link.call(Op.PING)

    network = make(Role.MOUNT)
    async with (
        daemon(make(Role.NODE)) as (address, _),
        connect_node(address, CLUSTER, network=network) as link,
        trio.open_nursery() as nursery,
    ):
        monkeypatch.setattr(TlsTransport, "_begin", begin_slowly)
        nursery.start_soon(greet)
        await wait_until(is_begun.is_set)
        await link.call(Op.PING, timeout_s=DEADLINE_S)
        may_go_on.set()


@pytest.mark.usefixtures("two_hosts")
@pytest.mark.parametrize("place", [0, 5, 30, 87, 88, 100, -1])
async def test_a_changed_byte_ends_the_connection(make: Make, place: int) -> None:
    async with (
        daemon(make(Role.NODE)) as (address, server),
        connect_node(address, CLUSTER, network=make(Role.MOUNT)) as link,
    ):
        assert link.connection.seal is not None
        header, payload = link.connection.seal.seal(
            prepare(Op.WRITE, 0, next_request(), *(0,) * 10, 100, 0).header, bytes(100)
        )
        frame = bytearray(header + payload)
        frame[place] ^= 1
        link.connection.send_frame(bytes(frame))
        if place == 0:
            link.connection.send_frame(bytes(10))  # It became longer.
        with trio.fail_after(60):
            while not link.lost:
                await trio.sleep(0.01)
        assert server.refusals.status()["frame"] == 1


@pytest.mark.usefixtures("two_hosts")
async def test_the_same_bytes_again_are_refused(make: Make) -> None:
    async with (
        daemon(make(Role.NODE)) as (address, server),
        connect_node(address, CLUSTER, network=make(Role.MOUNT)) as link,
    ):
        assert link.connection.seal is not None
        header, _ = link.connection.seal.seal(
            prepare(Op.PING, 0, next_request(), *(0,) * 10, 0, 0).header, b""
        )
        link.connection.send_frame(header)
        link.connection.send_frame(header)
        with trio.fail_after(60):
            while not link.lost:
                await trio.sleep(0.01)
        assert server.refusals.status()["frame"] == 1


def test_a_directory_without_an_identity_is_named(tmp_path: Path) -> None:
    with pytest.raises(UsageError, match=str(tmp_path)):
        Identity(tmp_path)


def test_a_key_of_somebody_else_is_noticed(authority: Authority, tmp_path: Path) -> None:
    for name in ("one", "other"):
        authority.issue(new_id(Role.MOUNT), name, tmp_path / name)
    (tmp_path / "one" / "identity.key").write_bytes(
        (tmp_path / "other" / "identity.key").read_bytes()
    )
    with pytest.raises(UsageError, match="no identity"):
        Identity(tmp_path / "one")


@pytest.mark.parametrize(("name", "address"), [("\ud800", "10.0.0.1"), ("host1", "h\xf6st")])
def test_what_no_certificate_can_say_is_refused(
    authority: Authority, name: str, address: str
) -> None:
    with pytest.raises(UsageError):
        authority.certify(new_id(Role.NODE), name, make_key().public_key(), addresses=[address])


def test_the_authority_that_was_saved_signs_on(authority: Authority, tmp_path: Path) -> None:
    authority.save(tmp_path)
    with pytest.raises(UsageError, match="there already"):
        authority.save(tmp_path)
    Authority.load(tmp_path).issue(new_id(Role.NODE), "n", tmp_path / "n")
    assert (tmp_path / "n" / "identity.key").stat().st_mode & 0o77 == 0
    context = ssl.create_default_context(cafile=str(tmp_path / "authority.crt"))
    assert context.get_ca_certs()


async def test_a_new_certificate_needs_no_restart(
    authority: Authority, make: Make, tmp_path: Path
) -> None:
    network = make(Role.MOUNT, days=1)
    async with daemon(make(Role.NODE)) as (address, server):
        async with connect_node(address, CLUSTER, network=network):
            assert list(server.statistics()["certificates"]) == ["mount the mount"]
        assert network.identity is not None
        me = network.identity.me
        key = load_private((tmp_path / "mount" / "identity.key").read_bytes())
        new = authority.certify(me.id, me.name, key.public_key())
        replace(tmp_path / "mount" / CERTIFICATE, new)
        async with connect_node(address, CLUSTER, network=network) as link:
            await link.call(Op.PING)
            assert not server.statistics()["certificates"]
        (tmp_path / "mount" / "identity.key").write_text("half a ke")
        async with connect_node(address, CLUSTER, network=network) as link:
            await link.call(Op.PING)


async def test_who_is_connected_for_long_comes_back_with_the_certificate_that_he_has_by_now(
    make: Make, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Else health warns of certificates that were renewed months ago."""
    network = make(Role.MOUNT, days=45)
    async with (
        daemon(make(Role.NODE)) as (address, _),
        connect_node(address, CLUSTER, network=network) as link,
    ):
        await trio.sleep(2 * WEIGH_EVERY_S)
        await link.call(Op.PING)
        monkeypatch.setattr("storaged.net.server.OLD_S", 0.1)
        await wait_until(lambda: link.lost)


async def test_who_has_a_certificate_of_a_replaced_authority_is_shut_out(
    authority: Authority, make: Make, tmp_path: Path
) -> None:
    """Who has got another one meanwhile comes back at once."""
    new = Authority.create("test")
    network, stranger = make(Role.NODE), make(Role.MOUNT)
    for directory in (tmp_path / "node", tmp_path / "mount"):
        replace(directory / AUTHORITY, (authority.certificate + new.certificate).encode())
    trusted = {one.id: one.certificate for one in (authority, new)}

    async with daemon(network, security=lambda: SecurityRecord(authorities=trusted)) as (
        address,
        _,
    ):
        async with connect_node(address, CLUSTER, network=stranger) as link:
            await link.call(Op.PING)
            del trusted[authority.id]
            with trio.fail_after(60):
                while not link.lost:
                    await trio.sleep(0.01)
        with pytest.raises(UsageError, match="replaced"):
            async with connect_node(address, CLUSTER, network=stranger):
                pytest.fail("let in")
        assert stranger.identity is not None
        me = stranger.identity.me
        key = load_private((tmp_path / "mount" / "identity.key").read_bytes())
        replace(tmp_path / "mount" / CERTIFICATE, new.certify(me.id, me.name, key.public_key()))
        async with connect_node(address, CLUSTER, network=stranger) as link:
            await link.call(Op.PING)


@pytest.mark.parametrize(("step_s", "is_greeted"), [(4.0, True), (6.0, False)])
async def test_an_overloaded_daemon_has_time_for_each_step_of_a_greeting(
    make: Make,
    monkeypatch: pytest.MonkeyPatch,
    mock_clock: MockClock,
    step_s: float,
    is_greeted: bool,
) -> None:
    run_sync = trio.to_thread.run_sync

    async def slowly(step: Any, *arguments: Any, **options: Any) -> Any:
        owner = getattr(step, "__self__", None)
        if isinstance(owner, TlsTransport) and owner._is_server:
            mock_clock.jump(step_s)
        elif isinstance(owner, ssl.SSLObject) and owner.server_side:
            mock_clock.jump(step_s / 4)  # The client's second message has four records.
        return await run_sync(step, *arguments, **options)

    monkeypatch.setattr(trio.to_thread, "run_sync", slowly)
    async with daemon(make(Role.NODE)) as (address, _):
        with nullcontext() if is_greeted else pytest.raises(UnreachableError):
            async with connect_node(address, CLUSTER, timeout_s=60, network=make(Role.MOUNT)):
                pass
