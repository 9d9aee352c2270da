"""Nodes remember etcd's last write: for their next run, for programs that start, and for health."""

from contextlib import asynccontextmanager

import pytest
import trio

from fakes.memory_console import MAP
from fakes.memory_etcd import FakeServer
from fakes.waiting import wait_until
from sheepfs.admin.base.session import Session
from sheepfs.admin.disks.steps import create_vdi
from sheepfs.admin.health.health import get_health
from sheepfs.admin.nodes.nodes import ok_to_stop
from sheepfs.cluster.connecting import join
from sheepfs.core.errors import UnreachableError, UsageError
from sheepfs.core.keys import Keys
from sheepfs.core.kv import Put, Transaction
from sheepfs.core.records import ClusterConfig
from sheepfs.core.seen import EtcdMemory, LastWrite
from sheepfs.metadata.catalog import Catalog
from sheepfs.recovery.procedure import accept, propose_acceptance
from sheepfs.runtime.tasks import plain_errors
from storaged.daemon import Daemon, Machine, Options
from storaged.membership.etcd_witness import NOTE, decode_note, encode_note
from storaged.membership.membership import ALIVE_TTL_S

KEYS = Keys("test")
FORMAT_1 = b'{"format": 1, "memory": [5, [6, 7], true]}\nf985ba847873c4de\n'


def test_the_note_keeps_its_format_and_a_damaged_one_is_ignored():
    memory = EtcdMemory(5, LastWrite(6, 7), is_refused=True)
    assert (encode_note(memory), decode_note(FORMAT_1)) == (FORMAT_1, memory)
    assert decode_note(FORMAT_1.replace(b"[6", b"[9")) == decode_note(b"") == EtcdMemory()


@asynccontextmanager
async def running(path, server):
    options = Options(path, "127.0.0.1:1", "test", "127.0.0.1:0", None, "z", 1.0, 4)
    daemon, ready = Daemon(options, Machine(etcd=lambda _: server.client())), trio.Event()
    with plain_errors():
        async with trio.open_nursery() as nursery:
            nursery.start_soon(daemon.run, lambda _: ready.set())
            await wait_until(ready.is_set)
            yield
            daemon.stop()


async def test_a_lost_write_that_issued_no_id_is_refused_until_it_is_accepted(tmp_path):
    path, server = tmp_path / "node", FakeServer()
    write = Transaction([], [Put(KEYS.setting("other"), b"")])
    async with running(path, server):
        await wait_until((path / NOTE).exists)
        older = server.save()
        server.commit(write)
        server.restore(older, 1 << 30)
        await wait_until(lambda: decode_note((path / NOTE).read_bytes()).is_refused)
        for _ in range(5):
            server.commit(write)
        with pytest.raises(UsageError, match="node 1: it has lost the write"):
            async with join(server.client(), "test", "a mount"):
                pytest.fail("it was let in")
        catalog = Catalog(server.client(), KEYS)
        session = Session.over(catalog, await catalog.config())
        with pytest.raises(UsageError, match="node 1: it has lost the write"):
            await session.refuse_restored()
        assert any("metadata accept" in line for line in (await get_health(session)).reasons)
        assert "metadata accept" in (await ok_to_stop(session, [1])).problems[-1]
    with pytest.raises(UsageError, match="data directory: it has lost the write"):
        async with running(path, server):
            pytest.fail("it has started")
    for lease in older.leases:
        server.revoke(lease)
    await accept(catalog.store, await propose_acceptance(catalog.store, KEYS, 0.0))
    async with running(path, server):
        pass


async def test_without_a_link_to_a_node_only_a_renewed_lease_vouches_for_etcd(autojump_clock):
    def no_route(*_):
        raise UnreachableError("no route")

    store = FakeServer().client()
    session = Session(store, KEYS, Catalog(store, KEYS), ClusterConfig(MAP.cluster), no_route)
    stale = Put(KEYS.alive_node(1), b"", await store.grant(ALIVE_TTL_S))
    await store.commit(Transaction([], [Put(KEYS.map, MAP.encoded), stale]))
    with pytest.raises(UnreachableError, match="no disk can be created"):
        await create_vdi(session, "vm.raw", 4096, 3)
    await store.commit(Transaction([], [Put(stale.key, b"", await store.grant(3600))]))
    assert (await create_vdi(session, "vm.raw", 4096, 3)).size == 4096
