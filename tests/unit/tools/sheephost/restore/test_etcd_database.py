"""The steps of `metadata recover` for a member without its log, on a real etcd."""

import shutil

import pytest

from e2e.soak import slow
from sheepfs.admin.base.session import open_store
from sheepfs.core.errors import TerminalError
from sheepfs.core.kv import Put, Transaction
from sheepfs.core.records import ClusterConfig, FencingRecord
from sheepfs.identity.authority import Authority, new_id
from sheepfs.identity.credentials import Identity
from sheepfs.identity.roles import Role
from sheepfs.net.transport import TCP
from sheephost.restore import etcd_alone, etcd_database
from sheephost.system import host_etcd


@pytest.fixture
def data(tmp_path, monkeypatch):
    identity, data = tmp_path / "identity", tmp_path / "data"
    data.mkdir(mode=0o700)
    Authority.create("test").issue(new_id(Role.NODE), "host1", identity, addresses=["127.0.0.1"])
    monkeypatch.setattr(TCP, "identity", Identity(identity))
    monkeypatch.setattr(etcd_alone, "_AS_ETCD", ())
    monkeypatch.setattr(etcd_alone, "DATA", data)
    monkeypatch.setattr(host_etcd, "DATA", data)
    monkeypatch.setattr(host_etcd, "SETTINGS", tmp_path / "settings")
    host_etcd.SETTINGS.write_text(f"{host_etcd.MARK}ETCD_ADVERTISE_CLIENT_URLS=https://127.0.0.1\n")
    yield data
    shutil.rmtree(data)


async def read_config(running):
    async with running as where, open_store(where) as (store, keys):
        return await store.get(keys.config)


@slow
async def test_a_database_alone_becomes_a_member_with_the_same_revisions(data, monkeypatch):
    def stop_before_the_log(*command, run=etcd_database.run, **environment):
        if command[0] == "mv" and command[1].name == "wal":
            raise TerminalError("interrupted")
        run(*command, **environment)

    identity, database = TCP.identity.directory, data / "member/snap/db"
    assert not etcd_database.has_cluster(data, "test")
    running = etcd_alone._running(data, identity, "test")
    async with running as where, open_store(where) as (store, keys):
        assert not etcd_database.has_cluster(data, "test")
        await store.commit(Transaction([], [Put(keys.config, ClusterConfig("c" * 32).encode())]))
        before = await store.get(keys.config)
        await store.make_room()  # This has etcd write its database.
    shutil.rmtree(data / "member/wal")
    assert etcd_database.has_cluster(data, "test")

    content = database.read_bytes()
    assert await read_config(etcd_alone.trial(identity, "test")) == before
    assert database.read_bytes() == content

    with monkeypatch.context() as patch:
        patch.setattr(etcd_database, "run", stop_before_the_log)
        with pytest.raises(TerminalError, match="interrupted"):
            await etcd_alone.drop_other_members(identity, "test")
    assert not host_etcd.HostEtcd.has_data()
    await etcd_alone.drop_other_members(identity, "test")
    running = etcd_alone._running(data, identity, "test")
    async with running as where, open_store(where) as (store, keys):
        assert await store.get(keys.config) == before
        assert FencingRecord.decode((await store.get(keys.fencing)).value).timeline
