"""A restored etcd is refused although its revision is higher, and an intact one never is."""

import os
import subprocess
from contextlib import suppress

import pytest
import trio

from e2e.soak import gate_cases, in_soak, slow
from fakes.etcd_process import EtcdProcess
from fakes.waiting import DEADLINE_S, wait_until
from sheepfs.core.errors import UsageError
from sheepfs.core.keys import Keys
from sheepfs.core.kv import Delete, Put, Transaction
from sheepfs.core.records import FencingRecord
from sheepfs.metadata.etcd import Etcd
from sheepfs.metadata.etcd_member import etcdrpc, grpc
from sheepfs.metadata.history import WentBackError
from sheepfs.metadata.restored import refuse_lost_write

KEYS = Keys("test")
KEY = KEYS.vdi("a")


@pytest.fixture
def process(tmp_path):
    process = EtcdProcess(tmp_path)
    process.start()
    yield process
    process.stop()


def client(*processes):
    store = Etcd(",".join(each.endpoint for each in processes))
    store.trust(KEYS.fencing)
    return store


async def put(store, key=KEY, value=b"", times=1):
    for _ in range(times):
        revision = await store.commit(Transaction([], [Put(key, value)]))
    return revision


def compact(process, revision):
    command = ["etcdctl", "--endpoints", process.endpoint, "compact", "--physical", str(revision)]
    subprocess.run(command, env={**os.environ, "ETCDCTL_API": "3"}, check=True)


async def bump(process):
    """Do what `--bump-revision --mark-compacted` does, which etcd 3.4.23 lacks."""
    async with client(process) as store:
        compact(process, await put(store, KEYS.curves + "uncounted", times=10))


async def test_writers_readers_and_watchers_refuse_a_bumped_etcd_until_it_is_accepted(process):
    async with client(process) as store:
        await put(store)
    process.save()
    async with client(process) as writer, client(process) as reader, client(process) as watcher:
        async with watcher.watch(KEY):
            await wait_until(lambda: watcher.memory().last_write.number)
            await writer.commit(Transaction([], [Delete(KEY)]))
            await wait_until(lambda: watcher.memory() == writer.memory())
        await reader.get(KEYS.config)
        process.restore()
        await bump(process)
        stores = writer, reader, watcher
        for store in stores:
            with pytest.raises(WentBackError, match="has lost the write"):
                await store.get(KEY)
        memory = writer.memory()
        async with client(process) as later:
            compact(process, await put(later, times=5))
            with pytest.raises(WentBackError):
                await put(writer)
            with pytest.raises(UsageError, match="metadata accept"):
                await refuse_lost_write(later, KEYS, "a node", memory)
            await put(later, KEYS.fencing, FencingRecord(1 << 40).encode())
            await refuse_lost_write(later, KEYS, "a node", memory)
        with trio.fail_after(DEADLINE_S):
            while writer.memory().is_refused:
                try:
                    await put(writer)
                except WentBackError:
                    await trio.lowlevel.checkpoint()


def is_connected(member):
    """Let gRPC reconnect, with a request that none of the member's checks sees."""
    with suppress(grpc.RpcError):
        return bool(member.client().kvstub.Range(etcdrpc.RangeRequest(key=b"any"), 1).header)
    return False


@pytest.mark.parametrize("first", ["broken watch", "read", "write"])
async def test_later_writes_do_not_hide_the_loss_from_a_new_connection(process, monkeypatch, first):
    monkeypatch.setattr("sheepfs.metadata.etcd_member._PROOF_LASTS_S", 0)
    process.save()
    async with client(process) as store, client(process) as later:
        await put(store)
        process.restore()
        await put(later, KEYS.curves + "uncounted", times=3)
        await put(later, times=3)
        if first == "broken watch":
            store._members[0].forget()
        else:  # gRPC reconnects by itself.
            await wait_until(lambda: is_connected(store._members[0]))
        with pytest.raises(WentBackError, match="has lost the write"):
            await (store.get(KEY) if first == "read" else put(store, KEYS.vdi("b")))
        assert await later.get(KEYS.vdi("b")) is None


async def read(store):
    await store.get(KEY)


class TimedOutError(grpc.RpcError):
    def code(self):
        return grpc.StatusCode.DEADLINE_EXCEEDED

    def details(self):
        return "Deadline Exceeded"


def miss_next_check(member):
    """Let the next read of the member's timeline get no answer in time."""
    reach = member.reach

    def time_out_once(client, timeout_s):
        member.reach = reach
        raise TimedOutError

    member.reach = time_out_once


async def put_with_a_late_check(store):
    miss_next_check(store._members[0])
    await put(store)


async def renew(store):
    await store.keep_alive(1)


@slow
@gate_cases("put-1")
@pytest.mark.parametrize("writes_there", [0, 1, 5])
@pytest.mark.parametrize("first", [read, put, put_with_a_late_check, renew])
async def test_a_connection_that_returns_by_itself_reaches_no_other_timeline(
    process, monkeypatch, first, writes_there
):
    """The other side may be behind, level or ahead. Its count of writes then proves nothing."""
    monkeypatch.setattr("sheepfs.metadata.etcd_member._PROOF_LASTS_S", 0)
    async with client(process) as store, client(process) as other_side:
        store.stay_on("")
        await put(store, KEYS.config)  # Both sides now have the lease that transactions need.
        process.save()
        await put(store, times=2)
        memory = store.memory()
        process.restore()
        process.save()  # A recovery starts the member once in private.
        await put(other_side, KEYS.fencing, FencingRecord(1 << 40, timeline="one").encode())
        for _ in range(writes_there):
            await put(other_side, KEYS.vdi("b"))
        await wait_until(lambda: is_connected(store._members[0]))
        with pytest.raises(WentBackError, match="is on timeline one"):
            await first(store)
        assert store.memory().last_write == memory.last_write
        assert await other_side.get(KEY) is None


@in_soak
async def test_a_write_in_an_unchecked_term_is_remembered(process, monkeypatch):
    monkeypatch.setattr("sheepfs.metadata.etcd_member._PROOF_LASTS_S", DEADLINE_S)
    async with client(process) as store:
        await put(store, times=2)
        member = store._members[0]
        member.checked_term = (0, 0, 0)  # As if etcd had held an election since.
        miss_next_check(member)
        revision = await put(store)
        assert store.memory().last_write.revision == revision


@pytest.mark.parametrize("is_deleted", [False, True])
async def test_deletion_compaction_and_a_restart_lose_no_write(process, is_deleted):
    async with client(process) as store, client(process) as other:
        await put(store)
        memory = store.memory()
        if is_deleted:
            await other.commit(Transaction([], [Delete(KEY)]))
        await bump(process)
        process.stop()
        process.start()
        store._members[0].forget()
        await refuse_lost_write(store, KEYS, "a node", memory)
        assert await put(store)


@slow
async def test_a_member_that_has_missed_writes_is_not_refused(tmp_path):
    members = first, late, _ = [EtcdProcess(tmp_path / name, name) for name in "abc"]
    try:
        for member in members:
            member.join([other for other in members if other is not member])
            member.launch()
        for member in members:
            member.wait()
        late.stop()
        first.wait()
        async with Etcd(f"{first.endpoint},{late.endpoint}", DEADLINE_S) as store:
            revision = await put(store, times=20)
            first.stop()
            late.start()
            assert (await store.get(KEY)).mod_revision == revision
    finally:
        for member in members:
            member.stop()
