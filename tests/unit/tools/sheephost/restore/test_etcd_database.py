"""The steps of `metadata recover` for a member without its log, on a real etcd."""

import shutil

import pytest

from e2e.soak import slow
from fakes.machine import FakeMachine
from sheepfs.core.errors import TerminalError
from sheepfs.core.kv import Put, Transaction
from sheepfs.core.records import ClusterConfig, FencingRecord
from sheepfs.identity.authority import Authority, new_id
from sheepfs.identity.roles import Role
from sheephost.machine.machine import Machine
from sheephost.restore import etcd_alone, etcd_database
from sheephost.system import host_etcd


class WithRealEtcd(FakeMachine):
    """Runs etcd as this user on the loopback address, and the programs that handle its files."""

    stops_before_the_log = False
    free_local_port = Machine.free_local_port
    missing_programs = Machine.missing_programs
    open_etcd = Machine.open_etcd

    def execute(self, line, environment=None):
        if line[0] not in ("chown", "cp", "mv", "rm", "etcdctl", "etcdutl"):
            return super().execute(line)
        if self.stops_before_the_log and line[0] == "mv" and line[1].endswith("/wal"):
            raise TerminalError("interrupted")
        return Machine.execute(self, line, environment)

    def launch(self, line, *rest):
        return Machine.launch(self, line[line.index("etcd") :], *rest)


@pytest.fixture
def machine(tmp_path):
    machine = WithRealEtcd(tmp_path)
    machine.etcd_data.mkdir(mode=0o700, parents=True)
    identity = machine.identity_dir
    Authority.create("test").issue(new_id(Role.NODE), "host1", identity, addresses=["127.0.0.1"])
    machine.use_identity(identity)
    settings = f"{host_etcd.MARK}ETCD_ADVERTISE_CLIENT_URLS=https://127.0.0.1\n"
    machine.write(machine.etcd_settings, settings)
    yield machine
    shutil.rmtree(machine.etcd_data)


async def read_config(machine, running):
    async with running as where, machine.open_store(where) as (store, keys):
        return await store.get(keys.config)


@slow
async def test_a_database_alone_becomes_a_member_with_the_same_revisions(machine):
    identity, data = machine.identity_dir, machine.etcd_data
    database = data / "member/snap/db"
    assert not etcd_database.has_cluster(data, "test")
    running = etcd_alone._running(machine, data, identity, "test")
    async with running as where, machine.open_store(where) as (store, keys):
        assert not etcd_database.has_cluster(data, "test")
        await store.commit(Transaction([], [Put(keys.config, ClusterConfig("c" * 32).encode())]))
        before = await store.get(keys.config)
        await store.make_room()  # This has etcd write its database.
    shutil.rmtree(data / "member/wal")
    assert etcd_database.has_cluster(data, "test")

    content = database.read_bytes()
    assert await read_config(machine, etcd_alone.trial(machine, identity, "test")) == before
    assert database.read_bytes() == content

    machine.stops_before_the_log = True
    with pytest.raises(TerminalError, match="interrupted"):
        await etcd_alone.drop_other_members(machine, identity, "test")
    machine.stops_before_the_log = False
    assert not host_etcd.has_data(machine)
    await etcd_alone.drop_other_members(machine, identity, "test")
    running = etcd_alone._running(machine, data, identity, "test")
    async with running as where, machine.open_store(where) as (store, keys):
        assert await store.get(keys.config) == before
        assert FencingRecord.decode((await store.get(keys.fencing)).value).timeline
