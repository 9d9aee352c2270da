"""`sheepctl identity`."""

from __future__ import annotations

import json
import os
import shlex
import shutil
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any, cast

import pytest

from fakes.memory_etcd import FakeEtcd
from fakes.sheepctl_bench import CLUSTER
from fakes.snapshot_taker import KEYS, put
from sheepctl.__main__ import main
from sheepfs.admin.base.session import Address, Session
from sheepfs.core.clustermap import ClusterMap, Node, NodeState
from sheepfs.core.errors import TerminalError
from sheepfs.core.records import ClusterConfig
from sheepfs.core.wire import Op
from sheepfs.identity.authority import Authority, new_id
from sheepfs.identity.credentials import TOKEN, Identity, describe
from sheepfs.identity.private_key import load_public
from sheepfs.identity.roles import Role
from sheepfs.metadata.identities import Identities
from sheephost.procedures import join
from sheephost.system import enrollment
from sheephost.system.token import Token


@pytest.fixture
def run(machine):
    return lambda line: main(["identity", *shlex.split(line)], machine)


def test_a_host_gets_a_certificate(run, tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    authority, host = tmp_path / "authority", tmp_path / "host1"
    assert run(f"authority {authority}") == 0
    assert run(f"issue node host1 --authority {authority} --to {host} --address 10.0.0.1") == 0
    capsys.readouterr()
    assert run(f"show {host} --json") == 0
    found = json.loads(capsys.readouterr().out)
    until = found.pop("until")
    assert until > 0
    assert found.pop("id").startswith("node-")
    assert found.pop("authority").startswith("authority-")
    assert found == {"role": "node", "name": "host1", "addresses": ["10.0.0.1"]}
    assert run(f"show {host}") == 0
    assert "days left" in capsys.readouterr().out
    assert Identity(host)
    assert not (host / "authority.key").exists()


def test_a_certificate_is_renewed_when_a_third_is_left(
    run, tmp_path: Path, capsys: pytest.CaptureFixture[str], request: pytest.FixtureRequest
) -> None:
    authority, host = tmp_path / "authority", tmp_path / "host1"
    assert run(f"authority {authority}") == 0
    # As in a service; storage daemon and etcd are other users, and read it, too.
    former = os.umask(0o077)
    request.addfinalizer(lambda: os.umask(former))
    for days, is_renewed in ((130, False), (120, True), (365, False)):
        if not host.exists():
            line = f"issue node host1 --address 10.0.0.1 --days {days}"
            assert run(f"{line} --authority {authority} --to {host}") == 0
        before = describe(host)
        capsys.readouterr()
        assert run(f"renew {host} --authority {authority} --json") == 0
        assert json.loads(capsys.readouterr().out)["renewed"] is is_renewed
        assert (describe(host).until > before.until) is is_renewed
        assert describe(host)._replace(until=0) == before._replace(until=0)
        assert (host / "identity.crt").stat().st_mode & 0o777 == 0o644
        Identity(host)
        if days == 130:
            shutil.rmtree(host)


@pytest.mark.parametrize(
    ("line", "reason"),
    [
        ("authority {a}", "there already"),
        ("issue node host1 --authority {a} --to {a}", ""),
        ("issue node host1 --authority {none} --to {none}", "holds no authority"),
        ("issue node '' --authority {a} --to {none}", "1 to 64"),
        ("issue node host1 --authority {a} --to {none} --days 0", "--days 0"),
        ("show {none}", "holds no identity"),
    ],
)
def test_what_cannot_be_is_refused(
    run, tmp_path: Path, capsys: pytest.CaptureFixture[str], line: str, reason: str
) -> None:
    authority = tmp_path / "authority"
    assert run(f"authority {authority}") == 0
    code = run(line.format(a=authority, none=tmp_path / "none"))
    assert code == (2 if reason else 0)
    assert reason in capsys.readouterr().err


@pytest.fixture
async def session(machine, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Session]:
    """A cluster with an authority. Its only node certifies whoever the machine connects as."""

    async def ask(_session, nodes, op, wanted=None):
        if op is not Op.CERTIFY:
            return {node.id: "no answer" for node in nodes}
        me, key = machine.identity.me, load_public(wanted["key"])
        new = await identities.certify(key, me.id, wanted["name"] or me.name, wanted["addresses"])
        return {1: {"certificate": new.decode()}}

    monkeypatch.setattr(Session, "ask", ask)
    node = Node(1, NodeState.ACTIVE, "10.0.0.2:7000", 1, "host2", 1.0)
    await put(FakeEtcd(machine.server), KEYS.map, ClusterMap(1, CLUSTER, {1: node}).encoded)
    await put(FakeEtcd(machine.server), KEYS.config, ClusterConfig(CLUSTER).encode())
    async with machine.open_session(Address("", "test")) as session:
        identities = Identities(session.store, KEYS)
        await identities.adopt(Authority.create("test"))
        yield session


async def test_a_host_that_takes_over_metadata_stays_who_it_is(
    machine, session: Session, tmp_path: Path
) -> None:
    """With another id, `sheepctl identity list` would have it twice."""
    host, token = machine.identity_dir, tmp_path / "token"
    for directory, name in ((host, "host1"), (token, TOKEN)):
        await Identities(session.store, KEYS).issue(directory, new_id(Role.NODE), name)
    before = describe(host)
    put_in_place = await join._certificate(
        machine, Token("test", "", {}), describe(token), address="10.0.0.1"
    )
    assert put_in_place is not None
    put_in_place()
    assert Identity(host).me.addresses == ("10.0.0.1", "127.0.0.1")
    assert describe(host).id == before.id


async def test_nobody_gets_the_certificate_of_another(
    machine, session: Session, tmp_path: Path
) -> None:
    """A storage host that renews a monitor's would make it a storage host."""
    for role, name in ((Role.MONITOR, "prometheus"), (Role.NODE, "host1")):
        await Identities(session.store, KEYS).issue(tmp_path / name, new_id(role), name)
    before = describe(tmp_path / "prometheus")
    machine.use_identity(tmp_path / "host1")
    with pytest.raises(TerminalError, match="was given a certificate of host1"):
        await enrollment.renew(machine, session, tmp_path / "prometheus", now=True)
    assert describe(tmp_path / "prometheus") == before


def test_an_expired_certificate_is_renewed_from_the_files_of_etcd(
    run, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    ours, foreign, host = Authority.create("a"), Authority.create("b"), tmp_path / "host1"
    ours.issue(new_id(Role.NODE), "host1", host, days=0, addresses=["10.0.0.1"])
    before = describe(host)
    database = tmp_path / "etcd/member/snap/db"
    database.parent.mkdir(parents=True)
    line = f"renew {host} --etcd-data {tmp_path / 'etcd'}"
    database.write_bytes(json.dumps(foreign.pack()).encode())
    assert run(line) == 1
    assert "`sheepctl join` with a new token" in capsys.readouterr().err
    packed = json.dumps(ours.pack()).encode()
    database.write_bytes(b"\0".join([packed[:300], packed, database.read_bytes()]))
    assert run(line) == 0
    after = describe(host)
    assert not after.is_over
    assert after._replace(until=before.until) == before
    assert enrollment.is_renewal_due(host), "so that the next upkeep tells the cluster"


async def test_a_storage_host_is_not_forgotten_when_its_certificate_expires(
    fake_etcd: FakeEtcd, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def remove(*_: Any) -> None:
        pass

    monkeypatch.setattr("sheepfs.metadata.etcd_users.EtcdUsers.remove", remove)
    identities = Identities(cast(Any, fake_etcd), KEYS)
    for role, name in ((Role.NODE, "host1"), (Role.NODE, TOKEN), (Role.MOUNT, "host2")):
        await identities.register(new_id(role), name, 1.0)
    await identities.forget_ended()
    assert [who.name for who in await identities.all()] == ["host1"]
