"""What every Store does: the same tests run against the fake and against a real etcd."""

from __future__ import annotations

import itertools
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
import trio

from fakes.etcd_process import EtcdProcess
from fakes.memory_etcd import FakeEtcd, FakeServer, Saved
from fakes.waiting import DEADLINE_S
from sheepfs.core.errors import OutcomeUnknownError, UsageError
from sheepfs.core.kv import Delete, KeyValue, Put, Transaction, Unchanged
from sheepfs.core.records import FencingRecord
from sheepfs.metadata import etcd
from sheepfs.metadata.etcd import Etcd, LeaseGoneError, LeaseKeeper, Store
from sheepfs.metadata.history import WentBackError
from sheepfs.metadata.outcomes import MARKS, AnswerLostError

_runs = itertools.count()


@pytest.fixture(params=["fake", "real"])
async def store(request: pytest.FixtureRequest) -> AsyncIterator[Store]:
    if request.param == "fake":
        yield FakeEtcd()
    else:
        process: EtcdProcess = request.getfixturevalue("etcd_process")
        async with Etcd(process.endpoint) as etcd:
            yield etcd


@pytest.fixture
def root() -> str:
    """A prefix that no other test uses."""
    return f"/conformance/{next(_runs)}/"


async def put(store: Store, key: str, value: bytes = b"", lease: int = 0) -> int:
    revision = await store.commit(Transaction([], [Put(key, value, lease)]))
    assert revision is not None
    return revision


async def found(store: Store, key: str) -> KeyValue:
    kv = await store.get(key)
    assert kv is not None
    return kv


async def until_gone(store: Store, key: str) -> None:
    with trio.fail_after(DEADLINE_S):
        while await store.get(key) is not None:
            await trio.sleep(0.02)


async def test_key_that_was_never_put_is_none(store: Store, root: str) -> None:
    assert await store.get(root + "a") is None


async def test_put_gives_the_revision_that_the_key_then_has(store: Store, root: str) -> None:
    first = await put(store, root + "a", b"one")
    second = await put(store, root + "a", b"two")
    assert second > first
    assert await store.get(root + "a") == KeyValue(root + "a", b"two", first, second, 0)


async def test_history_has_every_revision_whole(store: Store, root: str) -> None:
    lease = await store.grant(60)
    first = await put(store, root + "a")
    await store.commit(Transaction([], [Delete(root + "a"), Put(root + "b", b"b", lease)]))
    leased = await found(store, root + "b")
    await store.revoke(lease)
    _, last = await store.list(root)
    await put(store, root + "later")
    history = await store.replay(first, last)
    assert [each.number for each in history] == list(range(first, last + 1))
    both = history[leased.mod_revision - first]
    assert leased in both.put
    assert root + "a" in both.deleted
    assert [root + "b"] in [each.deleted for each in history]
    assert await store.replay(first, first) == history[:1]


async def test_pages_miss_no_key_of_any_shape(store: Store, root: str, monkeypatch) -> None:
    monkeypatch.setattr(etcd, "PAGE_KEYS", 2)
    names = [root + "".join(c) for n in range(4) for c in itertools.product("ab\udcff", repeat=n)]
    await store.commit(Transaction([], [Put(key, b"") for key in (*names, root[:-1] + "0")]))
    assert [kv.key for kv in (await store.list(root))[0]] == sorted(names)


async def test_key_made_again_has_a_new_create_revision(store: Store, root: str) -> None:
    first = await put(store, root + "a")
    await store.commit(Transaction([], [Delete(root + "a")]))
    second = await put(store, root + "a")
    assert (await found(store, root + "a")).create_revision == second > first


async def test_all_keys_of_one_transaction_have_one_revision(store: Store, root: str) -> None:
    revision = await store.commit(Transaction([], [Put(root + "a", b""), Put(root + "b", b"")]))
    assert (await found(store, root + "a")).mod_revision == revision
    assert (await found(store, root + "b")).mod_revision == revision


async def test_failed_condition_changes_nothing(store: Store, root: str) -> None:
    revision = await put(store, root + "a", b"old")
    changes = [Put(root + "a", b"new"), Put(root + "b", b"new")]
    conditions = [Unchanged(root + "a", revision), Unchanged(root + "b", revision)]
    assert await store.commit(Transaction(conditions, changes)) is None
    assert (await found(store, root + "a")).value == b"old"
    assert await store.get(root + "b") is None


async def test_condition_zero_means_absent(store: Store, root: str) -> None:
    create = Transaction([Unchanged(root + "a", 0)], [Put(root + "a", b"")])
    assert await store.commit(create) is not None
    assert await store.commit(create) is None


async def test_condition_on_an_old_revision_fails_after_a_change(store: Store, root: str) -> None:
    first = await put(store, root + "a", b"same")
    await put(store, root + "a", b"same")
    change = Transaction([Unchanged(root + "a", first)], [Put(root + "a", b"")])
    assert await store.commit(change) is None


async def test_delete_of_a_missing_key_succeeds(store: Store, root: str) -> None:
    assert await store.commit(Transaction([], [Delete(root + "missing")])) is not None


async def test_key_twice_in_one_transaction_is_refused(store: Store, root: str) -> None:
    with pytest.raises(UsageError, match="duplicate key"):
        await store.commit(Transaction([], [Put(root + "a", b""), Put(root + "a", b"")]))
    with pytest.raises(UsageError, match="duplicate key"):
        await store.commit(Transaction([], [Put(root + "a", b""), Delete(root + "a")]))


async def test_transaction_with_too_many_changes_is_refused(store: Store, root: str) -> None:
    with pytest.raises(UsageError, match="too many operations"):
        await store.commit(Transaction([], [Put(f"{root}{i}", b"") for i in range(3970)]))


@pytest.mark.parametrize("count", [127, 128, 700])
async def test_large_transaction_happens_whole_or_not_at_all(
    store: Store, root: str, count: int
) -> None:
    keys = [f"{root}{i}" for i in range(count)]
    puts = [Put(key, b"") for key in keys]
    for wrong in (keys[0], keys[count // 2], keys[-2], keys[-1]):
        conditions = [Unchanged(key, int(key == wrong)) for key in keys]
        assert await store.commit(Transaction(conditions, puts)) is None
        assert (await store.list(root))[0] == []
    revision = await store.commit(Transaction([Unchanged(key, 0) for key in keys], puts))
    assert [kv.mod_revision for kv in (await store.list(root))[0]] == [revision] * count


class LossyEtcd(Etcd):
    """Loses transactions, or answers to them, as the fake does when it is told."""

    def __init__(self, endpoint: str) -> None:
        super().__init__(endpoint)
        self._lost = ""

    def lose_next_reply(self, *, for_good: bool = False) -> None:
        self._lost = "replies" if for_good else "reply"

    def fail_next_commit(self) -> None:
        self._lost = "transaction"

    def heal(self) -> None:
        self._lost = ""

    async def _send(self, txn: Transaction) -> int | None:
        lost = self._lost
        if lost != "replies":
            self._lost = ""
        revision = None if lost == "transaction" else await super()._send(txn)
        if lost:
            raise AnswerLostError("the answer was lost")
        return revision


@pytest.fixture(params=["fake", "real"])
async def lossy(request: pytest.FixtureRequest) -> AsyncIterator[FakeEtcd | LossyEtcd]:
    if request.param == "fake":
        yield FakeEtcd()
    else:
        process: EtcdProcess = request.getfixturevalue("etcd_process")
        async with LossyEtcd(process.endpoint) as etcd:
            yield etcd


async def test_commit_whose_answer_is_lost_gives_its_revision_all_the_same(
    lossy: FakeEtcd | LossyEtcd, root: str
) -> None:
    first = await put(lossy, root + "a", b"one")
    lossy.lose_next_reply()
    change = Transaction([Unchanged(root + "a", first)], [Put(root + "a", b"two")])
    revision = await lossy.commit(change)
    assert await lossy.get(root + "a") == KeyValue(root + "a", b"two", first, revision or 0, 0)


async def test_commit_that_gets_lost_is_done_again_and_its_copy_never_happens(
    lossy: FakeEtcd | LossyEtcd, root: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    sent: list[Transaction] = []
    send = lossy._send

    async def note(txn: Transaction) -> int | None:
        sent.append(txn)
        return await send(txn)

    monkeypatch.setattr(lossy._outcomes, "_send", note)
    lossy.fail_next_commit()
    revision = await put(lossy, root + "a", b"new")
    assert (await found(lossy, root + "a")).mod_revision == revision
    await lossy.commit(Transaction([], [Delete(root + "a")]))
    # As if the network had kept it for so long.
    assert await send(sent[0]) is None
    assert await lossy.get(root + "a") is None


async def test_commit_that_gets_lost_and_comes_too_late_is_refused(
    lossy: FakeEtcd | LossyEtcd, store: Store, root: str
) -> None:
    create = Transaction([Unchanged(root + "a", 0)], [Put(root + "a", b"")])
    await put(lossy, root + "a")
    lossy.fail_next_commit()
    assert await lossy.commit(create) is None


async def test_commit_of_which_nobody_can_tell_says_so(
    lossy: FakeEtcd | LossyEtcd, root: str
) -> None:
    lossy.lose_next_reply(for_good=True)
    with pytest.raises(OutcomeUnknownError, match="check before you repeat it"):
        await lossy.commit(Transaction([], [Put(root + "a", b"")]), patience_s=0.3)
    lossy.heal()
    assert await lossy.get(root + "a") is not None


async def test_what_tells_of_transactions_does_not_pile_up(store: Store, root: str) -> None:
    before = len((await store.list(MARKS))[0])

    async def put_many(number: int) -> None:
        for _ in range(20):
            await put(store, f"{root}{number}")

    async with trio.open_nursery() as nursery:
        for number in range(3):
            nursery.start_soon(put_many, number)
    assert len((await store.list(MARKS))[0]) <= before + 3


async def test_commits_go_on_when_the_lease_of_their_marks_has_ended(
    store: Store, root: str
) -> None:
    """As after a night in which the host slept."""
    await put(store, root + "a")
    for mark in (await store.list(MARKS))[0]:
        await store.revoke(mark.lease)
    await put(store, root + "a")
    lease = await store.grant(60)
    await store.revoke(lease)
    with pytest.raises(LeaseGoneError):
        await put(store, root + "a", lease=lease)


async def test_list_is_sorted_and_keeps_to_its_prefix(store: Store, root: str) -> None:
    for name in ("b", "a", "aa", "a/x", "\u00e9"):
        await put(store, root + "in/" + name)
    last = await put(store, root + "in0")
    keys, revision = await store.list(root + "in/")
    names = [kv.key.removeprefix(root + "in/") for kv in keys]
    assert names == ["a", "a/x", "aa", "b", "\u00e9"]
    assert revision == last


async def test_list_of_nothing_is_empty_with_a_revision(store: Store, root: str) -> None:
    last = await put(store, root + "a")
    assert await store.list(root + "none/") == ([], last)


async def test_list_of_more_keys_than_a_page_is_complete(store: Store, root: str) -> None:
    for batch in range(21):
        changes = [Put(f"{root}{batch * 100 + i:05}", b"x") for i in range(100)]
        await store.commit(Transaction([], changes))
    keys, _ = await store.list(root)
    assert [kv.key for kv in keys] == [f"{root}{i:05}" for i in range(2100)]


async def test_a_long_list_may_take_longer_than_the_deadline_of_a_call(
    etcd_process: EtcdProcess, root: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    decode = etcd.key_value

    def slowly(kv: Any) -> KeyValue:
        time.sleep(0.05)
        return decode(kv)

    monkeypatch.setattr(etcd, "PAGE_KEYS", 10)
    monkeypatch.setattr(etcd, "key_value", slowly)
    async with Etcd(etcd_process.endpoint, deadline_s=2.0) as store:
        await store.commit(Transaction([], [Put(f"{root}{i:02}", b"x") for i in range(50)]))
        keys, _ = await store.list(root)
        assert len(keys) == 50


async def test_read_sends_a_known_key_only_if_it_has_changed(store: Store, root: str) -> None:
    a, b = root + "a", root + "b"
    await put(store, a)
    await put(store, b)
    known, other = await store.get(a), await store.get(b)
    assert (await store.read([a], [], 0, known)).found[0] is known
    for change in Put(root + "c", b""), Put(a, b"new"), Delete(a):
        await store.commit(Transaction([], [change]))
        reading = await store.read([a, b], [b], 0, known)
        assert set(reading.found) == {await store.get(a), other} - {None}
        assert (reading.changed, reading.total) == ([other], 1)


async def test_read_gives_keys_and_what_has_changed_in_one_snapshot(
    store: Store, root: str
) -> None:
    keys = [f"{root}{i:03}" for i in range(250)]
    for first in range(0, 250, 100):
        await store.commit(Transaction([], [Put(key, b"x") for key in keys[first : first + 100]]))
    _, before = await store.list(root)
    assert await store.read([], [root], before) == ([], [], before, 250)
    changes: list[Put | Delete] = [Delete(keys[0]), Put(keys[9], b"y"), Put(root + "new", b"")]
    await store.commit(Transaction([], changes))
    last = await put(store, "other" + root)
    reading = await store.read([*keys, root + "none"], [root, "other" + root], before)
    found, changed, revision, count = reading
    assert [kv.key for kv in found] == keys[1:]
    assert found[8].value == b"y"
    assert sorted(kv.key for kv in changed) == [keys[9], root + "new", "other" + root]
    assert (revision, count) == (last, 251)


async def test_key_that_is_not_utf8_comes_and_goes(store: Store, root: str) -> None:
    key = root + b"\xff\xfe".decode(errors="surrogateescape")
    await put(store, key, b"\0\xff")
    keys, _ = await store.list(root)
    assert [(kv.key, kv.value) for kv in keys] == [(key, b"\0\xff")]
    await store.commit(Transaction([], [Delete(key)]))
    assert await store.get(key) is None


async def test_revoked_lease_takes_its_keys_along(store: Store, root: str) -> None:
    lease = await store.grant(60)
    await put(store, root + "leased", lease=lease)
    await put(store, root + "kept")
    assert (await found(store, root + "leased")).lease == lease
    await store.revoke(lease)
    assert await store.get(root + "leased") is None
    assert await store.get(root + "kept") is not None
    assert not await store.keep_alive(lease)
    await store.revoke(lease)


async def test_put_without_a_lease_detaches_the_key_from_it(store: Store, root: str) -> None:
    lease = await store.grant(60)
    await put(store, root + "a", lease=lease)
    await put(store, root + "a")
    await store.revoke(lease)
    assert (await found(store, root + "a")).lease == 0


async def test_lease_that_is_not_renewed_ends(store: Store, root: str) -> None:
    lease = await store.grant(1)
    await put(store, root + "leased", lease=lease)
    assert await store.keep_alive(lease)
    await until_gone(store, root + "leased")
    assert not await store.keep_alive(lease)


async def test_put_with_an_ended_lease_changes_nothing(store: Store, root: str) -> None:
    lease = await store.grant(60)
    await store.revoke(lease)
    changes = [Put(root + "a", b""), Put(root + "leased", b"", lease)]
    with pytest.raises(LeaseGoneError):
        await store.commit(Transaction([], changes))
    assert await store.get(root + "a") is None


async def test_watch_hints_at_the_start_and_at_each_kind_of_change(store: Store, root: str) -> None:
    lease = await store.grant(60)
    with trio.fail_after(DEADLINE_S):
        async with store.watch(root, poll_s=3600) as hints:
            await hints.receive()
            # The real one hints once more when the watch stands: drain until it is quiet.
            await drain(hints)
            await put(store, root + "a", lease=lease)
            await hints.receive()
            await drain(hints)
            await put(store, root + "b")
            await hints.receive()
            await drain(hints)
            await store.revoke(lease)
            await hints.receive()


async def test_watch_hints_at_changes_below_each_of_its_prefixes(store: Store, root: str) -> None:
    with trio.fail_after(DEADLINE_S):
        async with store.watch(f"{root}a/", f"{root}c/", poll_s=3600) as hints:
            await hints.receive()
            for key in ("a/1", "c/1"):
                await drain(hints)
                await put(store, root + key)
                await hints.receive()
            await drain(hints)
            await put(store, f"{root}b/1")
            with trio.move_on_after(0.05) as limit:
                await hints.receive()
            assert limit.cancelled_caught


async def test_watch_gives_one_hint_for_many_changes(store: Store, root: str) -> None:
    with trio.fail_after(DEADLINE_S):
        async with store.watch(root, poll_s=3600) as hints:
            await hints.receive()
            for number in range(20):
                await put(store, f"{root}{number}")
            assert hints.statistics().current_buffer_used == 1


async def test_watch_hints_again_and_again_without_a_change(store: Store, root: str) -> None:
    with trio.fail_after(DEADLINE_S):
        async with store.watch(root, poll_s=0.02) as hints:
            for _ in range(5):
                await hints.receive()


async def test_watch_ends_when_its_block_is_left_by_an_error(store: Store, root: str) -> None:
    with trio.fail_after(DEADLINE_S), pytest.raises(ZeroDivisionError):
        async with store.watch(root):
            raise ZeroDivisionError


async def test_keeper_holds_a_lease_beyond_its_time_to_live(store: Store, root: str) -> None:
    keeper = LeaseKeeper(store, ttl_s=1)
    async with trio.open_nursery() as nursery:
        assert await nursery.start(keeper.run) == keeper.lease
        await put(store, root + "leased", lease=keeper.lease)
        await trio.sleep(2.5)
        assert await store.get(root + "leased") is not None
        assert keeper.is_certain
        assert not keeper.lost.is_set()
        await keeper.revoke()
    assert await store.get(root + "leased") is None


async def test_keeper_says_when_its_lease_is_gone(store: Store) -> None:
    keeper = LeaseKeeper(store, ttl_s=1)
    with trio.fail_after(DEADLINE_S):
        async with trio.open_nursery() as nursery:
            await nursery.start(keeper.run)
            await store.revoke(keeper.lease)
            await keeper.lost.wait()
    assert not keeper.is_certain


class FakeBackup:
    """`save` and `restore` of a fake server."""

    def __init__(self) -> None:
        self._server = FakeServer()
        self._saved: Saved | None = None

    def client(self) -> Store:
        return self._server.client()

    async def save(self) -> None:
        self._saved = self._server.save()

    async def restore(self) -> None:
        assert self._saved is not None
        self._server.restore(self._saved)


class RealBackup:
    """`save` and `restore` of a real etcd."""

    def __init__(self, process: EtcdProcess) -> None:
        self._process = process

    def client(self) -> Store:
        return Etcd(self._process.endpoint)

    async def save(self) -> None:
        await trio.to_thread.run_sync(self._process.save)

    async def restore(self) -> None:
        await trio.to_thread.run_sync(self._process.restore)


@pytest.fixture(params=["fake", "real"])
def backup(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[FakeBackup | RealBackup]:
    """An etcd of the test's own, which can go back."""
    if request.param == "fake":
        yield FakeBackup()
        return
    process = EtcdProcess(tmp_path)
    process.start()
    yield RealBackup(process)
    process.stop()


Call = Callable[[], Awaitable[object]]


async def assert_refused(calls: dict[str, Call]) -> None:
    for call in calls.values():
        with pytest.raises(WentBackError, match="sheepctl metadata accept"):
            await call()


@pytest.mark.parametrize("first", ["list", "commit", "keep_alive"])
async def test_a_store_that_went_back_is_refused_and_left_alone(
    backup: FakeBackup | RealBackup, root: str, first: str
) -> None:
    store = backup.client()
    lease = await store.grant(60)
    await put(store, root + "a", b"old", lease)
    await backup.save()
    await put(store, root + "a", b"new")
    await put(store, root + "a", b"newer")
    async with store.watch(root, poll_s=0.05) as hints:
        await drain_for(hints, 0.3)
        await backup.restore()
        calls: dict[str, Call] = {
            "get": lambda: store.get(root + "a"),
            "list": lambda: store.list(root),
            "commit": lambda: put(store, root + "b"),
            "grant": lambda: store.grant(60),
            "keep_alive": lambda: store.keep_alive(lease),
            "revoke": lambda: store.revoke(lease),
        }
        with trio.fail_after(DEADLINE_S):
            await assert_refused({first: calls[first]})
            await assert_refused(calls)
            await assert_refused(calls)
            for _ in range(3):
                await hints.receive()
    other = backup.client()
    # Who has seen nothing else is served: it is an etcd like any other.
    assert (await found(other, root + "a")).value == b"old"
    assert await other.get(root + "b") is None
    # And grows beyond what was seen: too late to be trusted again.
    for _ in range(5):
        await put(other, root + "c")
    await assert_refused(calls)
    await other.aclose()
    await store.aclose()


async def test_a_store_that_was_restarted_is_not_taken_for_one_that_went_back(
    backup: FakeBackup | RealBackup, root: str
) -> None:
    store = backup.client()
    await put(store, root + "a")
    await backup.save()
    await backup.restore()
    last = await put(store, root + "a")
    assert (await found(store, root + "a")).mod_revision == last
    await store.aclose()


async def test_calls_at_the_same_time_are_not_taken_for_going_back(store: Store, root: str) -> None:
    async def work(number: int) -> None:
        lease = await store.grant(60)
        for _ in range(20):
            await put(store, f"{root}{number}", lease=lease)
            await store.list(root)
            assert await store.keep_alive(lease)
        await store.revoke(lease)

    async with trio.open_nursery() as nursery:
        for number in range(8):
            nursery.start_soon(work, number)


async def test_a_keeper_renews_no_lease_in_a_store_that_went_back(
    backup: FakeBackup | RealBackup, root: str
) -> None:
    store = backup.client()
    keeper = LeaseKeeper(store, ttl_s=2)
    async with trio.open_nursery() as nursery:
        await nursery.start(keeper.run)
        await put(store, root + "leased", lease=keeper.lease)
        await backup.save()
        await put(store, root + "a")
        await backup.restore()
        other = backup.client()
        await until_gone(other, root + "leased")
        assert not keeper.lost.is_set()
        assert not keeper.is_certain
        nursery.cancel_scope.cancel()
    await other.aclose()
    await store.aclose()


async def test_a_store_that_went_back_is_used_again_once_it_is_vouched_for(
    backup: FakeBackup | RealBackup, root: str
) -> None:
    store, key = backup.client(), root + "fencing"
    store.trust(key)
    await put(store, root + "a", b"old")
    await backup.save()
    for _ in range(3):
        await put(store, root + "a", b"new")
    async with store.watch(root, poll_s=3600) as hints:
        await drain_for(hints, 0.3)
        await backup.restore()
        with pytest.raises(WentBackError):
            await store.get(root + "a")
        other = backup.client()
        await put(other, key, FencingRecord(1 << 40).encode())
        with trio.fail_after(DEADLINE_S):
            while True:
                try:
                    assert (await found(store, root + "a")).value == b"old"
                    break
                except WentBackError:
                    await trio.sleep(0.05)
            await put(store, root + "a", b"newest")
            await hints.receive()
    await other.aclose()
    await store.aclose()


async def drain_for(hints: trio.MemoryReceiveChannel[None], seconds: float) -> None:
    with trio.move_on_after(seconds):
        async for _ in hints:
            pass


async def drain(hints: trio.MemoryReceiveChannel[None]) -> None:
    while True:
        with trio.move_on_after(0.2) as quiet:
            await hints.receive()
        if quiet.cancelled_caught:
            return
