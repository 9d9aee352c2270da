"""`sheepctl identity`."""

from __future__ import annotations

import json
import os
import shlex
import shutil
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any, cast

import pytest

from fakes.memory_etcd import FakeEtcd
from fakes.snapshot_taker import KEYS
from sheepctl.__main__ import main
from sheepctl.commands import join
from sheepfs.admin.base.session import Session
from sheepfs.core.errors import TerminalError
from sheepfs.core.records import ClusterConfig
from sheepfs.identity.authority import Authority, new_id
from sheepfs.identity.credentials import TOKEN, Identity, describe
from sheepfs.identity.private_key import load_public
from sheepfs.identity.roles import Role
from sheepfs.metadata.catalog import Catalog
from sheepfs.metadata.identities import Identities
from sheepfs.net.transport import TCP
from sheephost.system import enrollment
from sheephost.system.token import Token


def run(line: str) -> int:
    return main(["identity", *shlex.split(line)])


def test_a_host_gets_a_certificate(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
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
    tmp_path: Path, capsys: pytest.CaptureFixture[str], request: pytest.FixtureRequest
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
    tmp_path: Path, capsys: pytest.CaptureFixture[str], line: str, reason: str
) -> None:
    authority = tmp_path / "authority"
    assert run(f"authority {authority}") == 0
    code = run(line.format(a=authority, none=tmp_path / "none"))
    assert code == (2 if reason else 0)
    assert reason in capsys.readouterr().err


@pytest.fixture
def session(fake_etcd: FakeEtcd) -> Session:
    return Session(cast(Any, fake_etcd), KEYS, Catalog(fake_etcd, KEYS), ClusterConfig("ab" * 16))


async def test_a_host_that_takes_over_metadata_stays_who_it_is(
    session: Session, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """With another id, `sheepctl identity list` would have it twice."""
    identities = Identities(session.store, KEYS)
    await identities.adopt(Authority.create("test"))
    host, token = tmp_path / "host1", tmp_path / "token"
    for directory, name in ((host, "host1"), (token, TOKEN)):
        await identities.issue(directory, new_id(Role.NODE), name)

    @asynccontextmanager
    async def open_session(_: object) -> AsyncIterator[Session]:
        yield session

    async def certify(_: Session, key: str, name: str = "", known_at: Sequence[str] = ()) -> bytes:
        assert TCP.identity is not None
        me = TCP.identity.me
        return await identities.certify(load_public(key), me.id, name or me.name, known_at)

    monkeypatch.setattr(join, "IDENTITY", host)
    monkeypatch.setattr("sheephost.system.host_plan.IDENTITY", host)
    monkeypatch.setattr(join, "open_session", open_session)
    monkeypatch.setattr(join, "ask_for_certificate", certify)
    monkeypatch.setattr(TCP, "identity", None)
    before = describe(host)
    put_in_place = await join._certificate(
        Token("test", "", {}), describe(token), address="10.0.0.1"
    )
    assert put_in_place is not None
    put_in_place()
    assert Identity(host).me.addresses == ("10.0.0.1", "127.0.0.1")
    assert describe(host).id == before.id


async def test_nobody_gets_the_certificate_of_another(
    session: Session, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A storage host that renews a monitor's would make it a storage host."""
    authority = Authority.create("test")
    for role, name in ((Role.MONITOR, "prometheus"), (Role.NODE, "host1")):
        authority.issue(new_id(role), name, tmp_path / name)
    before = describe(tmp_path / "prometheus")

    async def give(*_: object, **__: object) -> bytes:
        return (tmp_path / "host1" / "identity.crt").read_bytes()

    monkeypatch.setattr(enrollment, "ask_for_certificate", give)
    with pytest.raises(TerminalError, match="was given a certificate of host1"):
        await enrollment.renew(session, tmp_path / "prometheus", now=True)
    assert describe(tmp_path / "prometheus") == before


def test_an_expired_certificate_is_renewed_from_the_files_of_etcd(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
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
