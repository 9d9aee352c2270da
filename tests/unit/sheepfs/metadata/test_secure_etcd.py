"""A real etcd that lets in only who has a certificate of the cluster."""

from __future__ import annotations

import shutil
import time
from collections.abc import Iterator
from pathlib import Path
from unittest.mock import Mock

import pytest
import trio

from e2e.soak import slow
from fakes.etcd_process import EtcdProcess
from fakes.waiting import DEADLINE_S
from sheepfs.admin.base.session import open_store
from sheepfs.cluster.connecting import probe_etcd
from sheepfs.core.errors import UnreachableError, UsageError
from sheepfs.core.keys import Keys
from sheepfs.core.kv import Put, Transaction
from sheepfs.identity.authority import Authority, new_id
from sheepfs.identity.credentials import describe
from sheepfs.identity.files import AUTHORITY, CERTIFICATE, KEY
from sheepfs.identity.roles import Role
from sheepfs.metadata.etcd import DeniedError, Etcd
from sheepfs.metadata.etcd_member import etcdrpc, grpc
from sheepfs.metadata.etcd_users import EtcdUsers
from sheepfs.metadata.identities import Identities


@pytest.fixture(scope="module")
def authority() -> Authority:
    return Authority.create("test")


@pytest.fixture(scope="module")
def etcd(authority: Authority, tmp_path_factory: pytest.TempPathFactory) -> Iterator[EtcdProcess]:
    directory = tmp_path_factory.mktemp("etcd")
    authority.issue(new_id(Role.NODE), "host1", directory / "identity", addresses=["127.0.0.1"])
    process = EtcdProcess(directory, identity=directory / "identity")
    process.start()
    yield process
    process.stop()


async def test_who_has_a_certificate_reads_writes_and_watches(
    authority: Authority, etcd: EtcdProcess, tmp_path: Path
) -> None:
    authority.issue(new_id(Role.MOUNT), "host2", tmp_path / "mount")
    async with Etcd(f"https://{etcd.endpoint}", identity=tmp_path / "mount") as store:
        async with store.watch("a/") as hints:
            await hints.receive()
            assert await store.commit(Transaction([], [Put("a/b", b"c")]))
            await hints.receive()
        found = await store.get("a/b")
        assert found is not None
        assert found.value == b"c"


async def test_an_identity_from_windows_is_let_in_after_the_advised_repair(
    authority: Authority, etcd: EtcdProcess, tmp_path: Path
) -> None:
    authority.issue(new_id(Role.MOUNT), "host2", tmp_path / "mount")
    for file in (tmp_path / "mount").iterdir():
        file.write_bytes(file.read_text().replace("\n", "\r\n").encode("utf-8-sig"))
        with pytest.raises(UsageError, match="byte order mark") as refused:
            Etcd(f"https://{etcd.endpoint}", identity=tmp_path / "mount")
        await trio.run_process(str(refused.value).partition("remove it: ")[2], shell=True)
    async with Etcd(f"https://{etcd.endpoint}", identity=tmp_path / "mount") as store:
        assert await store.get("nothing") is None


async def test_others_are_not_let_in(etcd: EtcdProcess, tmp_path: Path) -> None:
    Authority.create("test").issue(new_id(Role.ADMIN), "stranger", tmp_path / "stranger")
    for endpoint, identity in (
        (f"https://{etcd.endpoint}", tmp_path / "stranger"),
        (etcd.endpoint, None),
    ):
        async with Etcd(endpoint, deadline_s=1, identity=identity) as store:
            with pytest.raises(UnreachableError):
                await store.get("a/b")


async def may(who: Etcd, key: str) -> tuple[bool, bool]:
    """Whether somebody may read and change a key."""
    outcomes = []
    for attempt in (lambda: who.get(key), lambda: who.commit(Transaction([], [Put(key, b"")]))):
        try:
            await attempt()
            outcomes.append(True)
        except DeniedError:
            outcomes.append(False)
    return outcomes[0], outcomes[1]


async def test_each_role_does_what_it_needs_until_it_is_revoked(
    authority: Authority, tmp_path: Path
) -> None:
    me = new_id(Role.NODE)
    authority.issue(me, "host1", tmp_path / "node", addresses=["127.0.0.1"])
    process = EtcdProcess(tmp_path / "etcd", identity=tmp_path / "node")
    process.start()
    keys = Keys("default")

    def connect(who: Path) -> Etcd:
        etcd = Etcd(f"https://{process.endpoint}", deadline_s=DEADLINE_S, identity=who)
        etcd.trust(keys.fencing)
        return etcd

    try:
        async with connect(tmp_path / "node") as node:
            identities = Identities(node, keys)
            await identities.adopt(authority)
            await identities.register(me, "host1", time.time() + 60)
            for role in (Role.MOUNT, Role.MONITOR, Role.ADMIN):
                # Some were there before, some come later.
                await identities.issue(tmp_path / role.value, new_id(role), role.value)
                await identities.limit_etcd()
            async with (
                connect(tmp_path / "mount") as mount,
                connect(tmp_path / "monitor") as monitor,
                connect(tmp_path / "admin") as admin,
            ):
                for who, disks, nodes, others in (
                    (node, (True, True), (True, True), (True, True)),
                    (admin, (True, True), (True, True), (True, True)),
                    (mount, (True, True), (True, False), (False, False)),
                    (monitor, (True, False), (True, False), (False, False)),
                ):
                    assert await may(who, keys.vdi("vm1.raw")) == disks
                    assert await may(who, keys.map) == nodes
                    for key in keys.cold_pool(129), keys.cold_policy(2), keys.setting("packing"):
                        assert await may(who, key) == nodes
                    assert await may(who, "other") == others
                    assert await may(who, keys.authority) == others
                (known,) = [who for who in await identities.all() if who.name == "mount"]
                await identities.register(known.id, known.name, time.time() + 60)
                (known,) = [who for who in await identities.all() if who.name == "mount"]
                assert known.until > time.time() + 86400, "its first certificate lasts longer"
                await identities.revoke(known)
                assert await may(mount, keys.vdi("vm1.raw")) == (False, False)
                with pytest.raises(UsageError, match="revoked"):
                    await identities.register(known.id, "mount", time.time() + 60)
                assert await may(monitor, keys.map) == (True, False)
                for _ in range(2):
                    await identities.resign(describe(tmp_path / "monitor").id)
                assert await may(monitor, keys.map) == (False, False)
    finally:
        process.stop()


async def test_users_have_no_password(tmp_path, monkeypatch):
    monkeypatch.setattr("sheepfs.metadata.etcd_users.secrets", Mock(token_hex=lambda: "known"))
    process = EtcdProcess(tmp_path)
    process.start()
    try:
        async with Etcd(process.endpoint, deadline_s=DEADLINE_S) as etcd:
            users = EtcdUsers(etcd, Keys("default"))
            await users.make_roles()
            await users.require()
        with grpc.insecure_channel(process.endpoint) as channel:
            for password in ("known", ""):
                request = etcdrpc.AuthenticateRequest(name="root", password=password)
                with pytest.raises(grpc.RpcError, match="authentication failed"):
                    etcdrpc.AuthStub(channel).Authenticate(request, DEADLINE_S)
    finally:
        process.stop()


async def test_a_tool_needs_to_read_only_the_prefix_of_its_cluster(
    authority, tmp_path, monkeypatch
):
    keys, node, reader = Keys("default"), tmp_path / "node", tmp_path / "reader"
    authority.issue(new_id(Role.NODE), "host1", node, addresses=["127.0.0.1", "localhost"])
    authority.issue(user := new_id(Role.MONITOR), "reader", reader)
    process = EtcdProcess(tmp_path / "etcd", identity=node)
    process.start()
    try:
        async with Etcd(url := f"https://{process.endpoint}", DEADLINE_S, node) as etcd:
            users = EtcdUsers(etcd, keys)
            await users.make_roles()
            await etcd.administer("RoleAdd", name="narrow")
            await users._allow("narrow", "READ", keys.root)
            await users._add(user, "narrow")
            await users.require()
        monkeypatch.setattr("sheepfs.metadata.etcd.TCP", Mock(identity=Mock(directory=reader)))
        both = f"{url},{url.replace('127.0.0.1', 'localhost')}"
        async with open_store(Mock(etcd=both, cluster="default")) as (store, _):
            assert await store.get(keys.config) is None
            assert len(await trio.to_thread.run_sync(store._identify)) == 2
            with pytest.raises(DeniedError):
                await store.get("\0")
    finally:
        process.stop()


@slow
@pytest.mark.parametrize("role", [Role.MOUNT, Role.MONITOR])
async def test_a_limited_role_cannot_watch_all_keys_also_after_an_upgrade(
    authority, tmp_path, role, monkeypatch
):
    keys, node, limited = Keys("other"), tmp_path / "node", tmp_path / "limited"
    authority.issue(me := new_id(Role.NODE), "host1", node, addresses=["127.0.0.1"])
    process = EtcdProcess(tmp_path / "etcd", identity=node)
    process.start()

    def may_watch_all():
        files = (limited / name for name in (AUTHORITY, KEY, CERTIFICATE))
        credentials = grpc.ssl_channel_credentials(*(file.read_bytes() for file in files))
        everything = etcdrpc.WatchCreateRequest(key=b"\0", range_end=b"\0")
        with grpc.secure_channel(process.endpoint, credentials) as channel:
            requests = iter([etcdrpc.WatchRequest(create_request=everything)])
            return not next(etcdrpc.WatchStub(channel).Watch(requests, DEADLINE_S)).canceled

    try:
        async with Etcd(f"https://{process.endpoint}", DEADLINE_S, node) as etcd:
            identities, users = Identities(etcd, keys), EtcdUsers(etcd, keys)
            await identities.adopt(authority)
            await identities.register(me, "host1", time.time() + 60)
            await identities.issue(limited, new_id(role), "limited")
            await identities.limit_etcd()
            assert not may_watch_all()

            await users._allow(users._name(role), "READ", "\0")  # As 0.4 did.
            for _ in range(2):
                await identities.finish_upgrade()
            assert not may_watch_all()
        monkeypatch.setattr("sheepfs.metadata.etcd.TCP", Mock(identity=Mock(directory=limited)))
        await probe_etcd(f"https://{process.endpoint}", "other")
    finally:
        process.stop()


def test_without_a_certificate_the_reason_is_said() -> None:
    with pytest.raises(UsageError, match="--identity"):
        Etcd("https://127.0.0.1:2379")


async def test_members_are_seen_again_that_want_a_newer_certificate(tmp_path: Path) -> None:
    """After another authority has taken over, and etcd has restarted for it."""
    old, new = Authority.create("test"), Authority.create("test")
    directory = tmp_path / "identity"
    old.issue(new_id(Role.NODE), "host1", directory, addresses=["127.0.0.1", "localhost"])
    process = EtcdProcess(tmp_path / "etcd", identity=directory)
    process.start()
    port = process.endpoint.rpartition(":")[2]
    try:
        endpoints = f"https://127.0.0.1:{port},https://localhost:{port}"
        async with Etcd(endpoints, identity=directory) as store:
            assert len(await trio.to_thread.run_sync(store._identify)) == 2
            process.stop()
            shutil.rmtree(directory)
            new.issue(new_id(Role.NODE), "host1", directory, addresses=["127.0.0.1", "localhost"])
            process.start()
            with trio.fail_after(DEADLINE_S):
                while len(await trio.to_thread.run_sync(store._identify)) < 2:
                    await trio.sleep(0.1)
    finally:
        process.stop()
