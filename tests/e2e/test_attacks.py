"""What strangers try on a cluster with certificates, while a program writes in the mount.

Some are on the network, without a certificate or with one that is not for what they ask. Others are
ordinary users of the cluster's host.
"""

from __future__ import annotations

import os
import pwd
import resource
import shutil
import socket
import ssl
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

import pytest
import trio

from e2e import forked, knocking
from e2e.hostile import ALLOWED_GROWTH_KIB, authority_of, greeting, resident_kib
from e2e.mounted_cluster import Mounted
from e2e.soak import in_soak, slow
from e2e.witness import StampingWriter, now
from fakes.waiting import DEADLINE_S
from sheepctl.quickstart.processes import wait_for
from sheepfs.core.clustermap import ClusterMap
from sheepfs.core.errors import SheepError
from sheepfs.core.wire import HEADER_SIZE, MAX_FRAME, Op, encode
from sheepfs.identity.authority import Authority, new_id
from sheepfs.identity.credentials import Identity
from sheepfs.identity.files import AUTHORITY
from sheepfs.identity.roles import Role
from sheepfs.net.greeting import connect
from sheepfs.net.link import connect_node
from sheepfs.net.transport import Tcp, Transport
from sheepfs.runtime.tasks import for_each

pytestmark = slow

HIGHEST_TOKEN = (1 << 64) - 1
LONGEST_WAIT_S = 5.0
"""Of the program that writes. A busy machine makes it wait for a part of that without an attack."""


@dataclass
class Site:
    """The cluster that is attacked, by way of its first daemon.

    Attributes:
        directory: for what the attackers have.
        uuid: of the cluster: who sees a frame in clear, or a log, may know it.
        authority: that of the cluster.
        writer: the program that must not notice.
    """

    mounted: Mounted
    directory: Path
    uuid: str
    authority: Authority
    writer: StampingWriter

    @property
    def port(self) -> int:
        """Of the daemon."""
        return self.mounted.cluster.ports["node1"]

    def certificate(self, role: Role, by: Authority | None = None, days: int = 365) -> Path:
        """Make a certificate, of the cluster unless it is told `by` whom; give its directory."""
        directory = self.directory / "certificate"
        shutil.rmtree(directory, ignore_errors=True)
        (by or self.authority).issue(new_id(role), "attacker", directory, days)
        # Whoever has one believes the cluster's programs.
        shutil.copy(self.mounted.cluster.identity / AUTHORITY, directory)
        return directory

    def connect(self) -> socket.socket:
        """Connect to the daemon."""
        return socket.create_connection(("127.0.0.1", self.port), timeout=DEADLINE_S)


@pytest.fixture(scope="module")
def attacked(
    new_cluster: Callable[[bool], Mounted], tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Site]:
    """After all attacks it is as if there had been none."""
    mounted = new_cluster(True)
    cluster = mounted.cluster
    cluster.sheepctl("cluster", "security", "--require")
    processes = [process.pid for process in cluster.processes()]
    directory = tmp_path_factory.mktemp("attackers")
    writer = StampingWriter(mounted.create("vm", "32M"), directory / "writer")
    authority = trio.run(authority_of, cluster)
    yield Site(mounted, directory, str(mounted.status()["uuid"]), authority, writer)
    writer.kill()
    assert [process.pid for process in cluster.processes()] == processes
    status = mounted.status()
    assert status["verdict"] == "ok", status["reasons"]
    assert len(status["nodes"]) == 3
    cluster.sheepctl("cluster", "check")


@pytest.fixture
def site(attacked: Site, record_stall) -> Iterator[Site]:
    """The cluster; its writer must not notice the test."""
    writer, began = attacked.writer, now()
    yield attacked
    ended = now()
    wait_for(lambda: writer.synced_after(ended), 30, "the writer to go on")
    assert writer.failed() is None
    record_stall("I/O during an attack", writer.longest_wait_s(began, ended), LONGEST_WAIT_S)


Attack = Callable[[Site], None]


def asks(role: Role, op: Op, payload: bytes = b"", **fields: int) -> Attack:
    """Ask for something, with a certificate of the cluster."""

    async def ask(site: Site) -> None:
        network = Tcp(Identity(site.certificate(role)))
        async with connect_node(f"tls://127.0.0.1:{site.port}", site.uuid, network=network) as link:
            with pytest.raises(SheepError):
                await link.call(op, payload, **fields)

    return lambda site: trio.run(ask, site)


def speaks_in_clear(site: Site) -> None:
    """Send requests right behind the greeting, without a look at what comes back."""
    requests = [
        encode(0, Op.FENCE, 2, vdi=1, token=HIGHEST_TOKEN),
        encode(0, Op.WRITE, 3, bytes(4096), oid=1 << 28, pool=3, span=4096) + bytes(4096),
        encode(0, Op.READ, 4, oid=1 << 28, pool=3, span=4096),
    ]
    with site.connect() as connection:
        connection.sendall(greeting(site.uuid) + b"".join(requests))
        answer = b""
        with suppress(ConnectionError):
            while some := connection.recv(65536):
                answer += some
    assert len(answer) < HEADER_SIZE + 200, "more than a refusal"


def shows(certificate: Callable[[Site], Path] | None) -> Attack:
    """Greet through TLS with a certificate, or with none."""

    def greet(site: Site) -> None:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
        if certificate is not None:
            directory = certificate(site)
            context.load_cert_chain(directory / "identity.crt", directory / "identity.key")
        with (
            site.connect() as connection,
            context.wrap_socket(connection) as secret,
            pytest.raises(ssl.SSLError, match="alert"),
        ):
            secret.recv(1)

    return greet


def poses_as_member(site: Site) -> None:
    """Talk to etcd as its members do: these believe each other whatever one says."""
    directory = site.certificate(Role.MOUNT)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    context.load_cert_chain(directory / "identity.crt", directory / "identity.key")
    port = site.mounted.cluster.ports["etcd-peer"]
    with (
        socket.create_connection(("127.0.0.1", port), timeout=DEADLINE_S) as connection,
        context.wrap_socket(connection) as secret,
        pytest.raises(ssl.SSLError, match="alert"),
    ):
        secret.recv(1)


def joins(site: Site) -> None:
    """Start a storage daemon with a certificate of its own making."""
    stranger = site.certificate(Role.NODE, Authority.create("default"))
    cluster = site.mounted.cluster
    where = ("--etcd", cluster.etcd_address, "--identity", str(stranger))
    listen = ("--listen", "127.0.0.1:0", "--weight", "1000000")
    daemon = subprocess.Popen(
        [sys.executable, "-m", "storaged.__main__", site.directory / "disk", *where, *listen],
        stderr=subprocess.PIPE, text=True,
    )  # fmt: skip
    try:
        assert daemon.stderr
        assert any("etcd" in line for line in daemon.stderr)
    finally:
        daemon.kill()
        daemon.communicate()


def manages(site: Site) -> None:
    """Run `sheepctl` without a certificate."""
    where = ("--etcd", site.mounted.cluster.address("etcd"))
    for line in (["vdi", "list"], ["cluster", "security", "--open"]):
        done = forked.sheepctl([*where, *line], 60, None)
        assert done.returncode == 1, done.stdout
        assert "does not answer" in done.stderr


ATTACKS: dict[str, tuple[Attack, str, str]] = {
    "fences, writes and reads in clear": (speaks_in_clear, "node1", "wants certificates"),
    "has no certificate": (shows(None), "node1", "PEER_DID_NOT_RETURN_A_CERTIFICATE"),
    "has one of another cluster": (
        *(shows(lambda site: site.certificate(Role.NODE, Authority.create("default"))), "node1"),
        "CERTIFICATE_VERIFY_FAILED",
    ),
    "has one that has ended": (
        *(shows(lambda site: site.certificate(Role.NODE, days=0)), "node1"),
        "certificate has expired",
    ),
    "reads as a monitor": (asks(Role.MONITOR, Op.READ), "node1", "monitor does not allow"),
    "writes as a monitor": (asks(Role.MONITOR, Op.WRITE), "node1", "monitor does not allow"),
    "frees space as a mount": (asks(Role.MOUNT, Op.RECLAIM), "node1", "mount does not allow"),
    "keeps all holders out": (
        *(asks(Role.MOUNT, Op.FENCE, vdi=1, token=HIGHEST_TOKEN), "node1"),
        "etcd has not given out token",
    ),
    "forges a cluster map": (
        *(asks(Role.MOUNT, Op.MAP, ClusterMap(1 << 30, "").encoded), "node1"),
        "etcd has no cluster map of epoch",
    ),
    "manages the cluster": (manages, "etcd", "rejected connection"),
    "poses as a member of etcd": (poses_as_member, "etcd", "rejected connection"),
    "joins as a storage daemon": (joins, "etcd", "certificate signed by unknown authority"),
}
"""What somebody does, and which log tells of it."""


@pytest.mark.parametrize("name", ATTACKS)
def test_who_may_not_is_refused_and_named(site: Site, name: str) -> None:
    attack, who, said = ATTACKS[name]
    log = next(p.log for p in site.mounted.cluster.processes() if p.name == who)
    before = log.stat().st_size
    attack(site)
    wait_for(lambda: said in log.read_bytes()[before:].decode(), DEADLINE_S, f"{who} to tell of it")


@in_soak
def test_who_greets_again_and_again_keeps_nobody_out(site: Site, soak: bool) -> None:
    """The exchange of keys costs a daemon some ms, and it cannot know before who wants one."""
    knock = [sys.executable, knocking.__file__, str(site.port)]
    strangers = [subprocess.Popen(knock) for _ in range(2)]
    try:
        for _ in range(20 if soak else 1):
            # It connects to all daemons anew.
            wait_for(lambda: site.mounted.status()["verdict"] == "ok", 60, "others to get in")
    finally:
        for stranger in strangers:
            stranger.kill()
            stranger.wait()


@in_soak
async def test_thousands_of_idle_connections_are_not_noticed(site: Site, soak: bool) -> None:
    """Some say nothing, some greet, in clear or through TLS, and then declare 4 MiB each."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
    cluster = site.mounted.cluster
    cluster.sheepctl("cluster", "security", "--open")
    pid = cluster.nodes[1].pid
    assert pid is not None
    before = resident_kib(pid)
    known, unknown = Tcp(Identity(site.certificate(Role.MONITOR))), Tcp()
    address = f"127.0.0.1:{site.port}"
    begun = knocking.first_words()[:-1]
    idle: list[Transport] = []

    async def greet(network: Tcp, address: str, name: str) -> None:
        with suppress(SheepError, OSError):  # It may have had to make room for another one.
            connection, _ = await connect(
                address, site.uuid, name, timeout_s=DEADLINE_S, network=network
            )
            idle.append(connection.transport)
            connection.transport.write([MAX_FRAME.to_bytes(4, "little")])

    async def open_one(number: int) -> None:
        match number % 10:
            case 0 | 1:
                idle.append(await unknown.connect(address))
            case 2:
                idle.append(await unknown.connect(address))
                idle[-1].write([begun])
            case 3:
                await greet(known, f"tls://{address}", f"idle {number}")
            case _:
                await greet(unknown, address, f"idle {number}")

    count, began = 5000 if soak else 1000, now()
    await for_each(open_one, range(count), limit=50)
    print(f"opened {len(idle)} in {now() - began:.1f} s, {resident_kib(pid) - before} KiB more")
    assert len(idle) > count // 2
    assert resident_kib(pid) - before < ALLOWED_GROWTH_KIB
    wait_for(lambda: site.mounted.status()["verdict"] == "ok", 30, "others to get in")
    for transport in idle:
        transport.close()
    resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))
    require = ("cluster", "security", "--require")
    wait_for(
        lambda: cluster.sheepctl(*require, check=False).returncode == 0, 60, "strangers to be gone"
    )


needs_root = pytest.mark.skipif(os.geteuid() != 0, reason="only root can be somebody else")


@needs_root
def test_an_ordinary_user_of_the_host_reads_no_secret(site: Site) -> None:
    """Neither keys, nor what etcd and the daemons keep, nor disks."""
    nobody = pwd.getpwnam("nobody")

    def found(where: Path, *conditions: str) -> set[str]:
        # It begins within the directory: of those above, pytest closes some.
        done = subprocess.run(
            ["find", ".", *conditions, "-printf", "%P\n"],
            cwd=where, user=nobody.pw_uid, group=nobody.pw_gid, extra_groups=[],
            capture_output=True, text=True, check=False,
        )  # fmt: skip
        return set(done.stdout.splitlines())

    cluster = site.mounted.cluster
    readable = found(cluster.directory, "-type", "f", "-readable")
    assert "cluster.json" in readable
    assert {path for path in readable if "/" in path and not path.startswith("run/")} == set()
    assert not found(cluster.directory, "!", "-type", "l", "-writable")
    assert "vm.raw" in found(site.mounted.path)
    assert not found(site.mounted.path, "-type", "f", "-readable")
