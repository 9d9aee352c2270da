"""Who has a certificate, and for how long."""

from __future__ import annotations

import errno
import time
from pathlib import Path
from typing import Any, cast

import pytest

from fakes.memory_etcd import FakeEtcd
from sheepfs.core.errors import UnreachableError, UsageError
from sheepfs.core.keys import Keys
from sheepfs.identity.authority import Authority, new_id
from sheepfs.identity.credentials import describe, read_certificate
from sheepfs.identity.files import write
from sheepfs.identity.private_key import load_private
from sheepfs.identity.roles import Role
from sheepfs.metadata.identities import Identities


@pytest.mark.parametrize(("role", "is_renewed"), [(Role.ADMIN, False), (Role.NODE, True)])
async def test_who_is_admin_for_a_week_stays_it_for_a_week(
    role: Role, is_renewed: bool, fake_etcd: FakeEtcd, tmp_path: Path
) -> None:
    identities = Identities(cast(Any, fake_etcd), Keys("test"))
    await identities.adopt(Authority.create("test"))
    await identities.issue(tmp_path, new_id(role), "guest", days=7)
    me = describe(tmp_path)
    key = load_private((tmp_path / "identity.key").read_bytes()).public_key()
    if is_renewed:
        new = read_certificate(await identities.certify(key, me.id, me.name))
        assert (new.id, new.until > time.time() + 300 * 86400) == (me.id, True)
    else:
        with pytest.raises(UsageError, match="temporary certificate"):
            await identities.certify(key, me.id, me.name)


async def test_who_is_revoked_is_found_until_etcd_knows_him_no_more(
    fake_etcd: FakeEtcd, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    users: set[str] = set()

    async def administer(what: str, **fields: str) -> None:
        if what == "UserAdd":
            users.add(fields["name"])
        elif what == "UserDelete":
            users.discard(fields["name"])

    async def restart(*_: object, **__: object) -> None:
        raise UnreachableError("etcd restarts")

    cast(Any, fake_etcd).administer = administer
    identities = Identities(cast(Any, fake_etcd), Keys("test"))
    await identities.adopt(Authority.create("test"))
    thief = new_id(Role.NODE)
    await identities.issue(tmp_path, thief, "host4")
    await identities.limit_etcd()
    assert thief in users
    (who,) = await identities.all()
    with monkeypatch.context() as etcd:
        etcd.setattr(fake_etcd, "administer", restart)
        with pytest.raises(UnreachableError):
            await identities.revoke(who)
    assert await identities.all() == [who]
    await identities.revoke(who)
    assert (await identities.all(), thief in users) == ([], False)


def test_half_a_file_is_none(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The disk was full: the next try would take an empty key for one."""

    def full(*_: object) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    with monkeypatch.context() as disk:
        disk.setattr("os.fchmod", full)
        with pytest.raises(UsageError, match="No space left"):
            write(tmp_path / "identity.key", b"secret", 0o600)
    write(tmp_path / "identity.key", b"secret", 0o600)
