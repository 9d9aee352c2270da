"""Another authority takes over: what each step waits for, and what holds meanwhile."""

from __future__ import annotations

from pathlib import Path
from typing import Any, cast

import pytest

from fakes.memory_etcd import FakeEtcd
from sheepfs.core.errors import TerminalError
from sheepfs.core.keys import Keys
from sheepfs.core.kv import Delete, Transaction
from sheepfs.core.records import Rotation
from sheepfs.identity.authority import Authority, new_id
from sheepfs.identity.credentials import describe, read_certificate
from sheepfs.identity.private_key import make_key
from sheepfs.identity.roles import Role
from sheepfs.metadata.authority_rotation import AuthorityRotation
from sheepfs.metadata.event_log import EventRecords
from sheepfs.metadata.identities import Identities
from sheepfs.metadata.transactions import Records

KEYS = Keys("test")


class Cluster:
    """A cluster's identities, and an authority that is to take over."""

    def __init__(self, etcd: FakeEtcd) -> None:
        self.identities = Identities(cast(Any, etcd), KEYS)
        self.rotation = AuthorityRotation(cast(Any, etcd), KEYS, None)
        self.events = EventRecords(Records(etcd, KEYS))
        self.certificates: dict[str, str] = {}
        """Id -> the authority that signed its certificate."""

    async def add(self, name: str, directory: Path, role: Role = Role.NODE) -> str:
        await self.identities.issue(directory / name, new_id(role), name)
        me = describe(directory / name)
        self.certificates[me.id] = me.authority
        return me.id

    async def renew(self, id_: str) -> None:
        """Do what a host does: it tells whom it trusts, and comes with what it got before."""
        trusts = (await self.identities.security()).trusted
        for _ in range(2):
            given = await self.identities.certify(
                make_key().public_key(), id_, "host", (), self.certificates[id_], trusts
            )
            self.certificates[id_] = read_certificate(given).authority

    async def step(self) -> str:
        return (await self.identities.security()).rotation


@pytest.fixture
async def cluster(fake_etcd: FakeEtcd) -> Cluster:
    cluster = Cluster(fake_etcd)
    await cluster.identities.adopt(Authority.create("test"))
    return cluster


async def test_a_step_begins_when_everybody_has_done_the_one_before(
    cluster: Cluster, tmp_path: Path
) -> None:
    one, other = [await cluster.add(name, tmp_path) for name in ("one", "other")]
    (old,) = {*cluster.certificates.values()}
    assert not await cluster.rotation.go_on()
    assert await cluster.rotation.begin("test")
    assert not await cluster.rotation.begin("test"), "one is enough"
    _, new = (await cluster.identities.security()).authorities
    for step, authority, trusted in (
        (Rotation.TRUST, old, [old, new]),
        (Rotation.RENEW, new, [old, new]),
        (Rotation.FORGET, new, [new]),
    ):
        security = await cluster.identities.security()
        assert (security.rotation, [*security.authorities]) == (step, trusted)
        for last, who in ((other, one), (None, other)):
            await cluster.renew(who)
            assert [each.id for each in await cluster.rotation.behind()] == [last] * bool(last)
            assert cluster.certificates[who] == authority
            assert await cluster.rotation.go_on() is (who == other)
    assert await cluster.step() == ""
    assert not await cluster.rotation.go_on()
    assert [event.event for event in await cluster.events.list()] == ["authority"] * 4


async def test_who_got_a_certificate_and_lost_it_is_waited_for(
    cluster: Cluster, tmp_path: Path
) -> None:
    """Else he would be shut out with the old one."""
    me = await cluster.add("one", tmp_path)
    old = cluster.certificates[me]
    await cluster.rotation.begin("test")
    await cluster.renew(me)
    assert await cluster.rotation.go_on()
    trusts = (await cluster.identities.security()).trusted
    await cluster.identities.certify(make_key().public_key(), me, "host", (), old, trusts)
    assert not await cluster.rotation.go_on()


async def test_who_comes_meanwhile_knows_both_and_who_is_revoked_is_not_waited_for(
    cluster: Cluster, tmp_path: Path
) -> None:
    await cluster.add("gone", tmp_path)
    await cluster.rotation.begin("test")
    await cluster.add("new", tmp_path, Role.MOUNT)
    assert (tmp_path / "new" / "authority.crt").read_text().count("BEGIN") == 2
    (gone,) = await cluster.rotation.behind()
    assert gone.name == "gone"
    await cluster.identities.revoke(gone)
    assert await cluster.rotation.go_on()


async def test_a_new_authority_that_was_lost_is_made_again(
    cluster: Cluster, fake_etcd: FakeEtcd
) -> None:
    """It is in no export of the metadata."""
    await cluster.rotation.begin("test")
    await fake_etcd.commit(Transaction([], [Delete(KEYS.next_authority)]))
    with pytest.raises(TerminalError, match="--begin"):
        await cluster.rotation.go_on()
    assert await cluster.rotation.begin("test")
    assert await cluster.rotation.go_on()
    signs = (await cluster.identities.authority()).id
    assert (await cluster.identities.security()).signs == signs


async def test_an_authority_that_was_replaced_does_not_come_back(
    cluster: Cluster, fake_etcd: FakeEtcd
) -> None:
    """From a copy, after etcd was lost."""
    former = await cluster.identities.authority()
    await cluster.rotation.begin("test")
    while await cluster.rotation.go_on():
        pass
    with pytest.raises(TerminalError, match=f"this is {former.id}"):
        await cluster.identities.adopt(former)
    await cluster.identities.adopt(await cluster.identities.authority())
