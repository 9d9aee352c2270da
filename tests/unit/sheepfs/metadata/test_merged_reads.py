"""Concurrent reads share calls to etcd, but never an answer from before they began."""

from __future__ import annotations

from types import SimpleNamespace

import pytest
import trio

from sheepfs.core.errors import UnreachableError
from sheepfs.core.keys import Keys
from sheepfs.core.kv import KeyValue
from sheepfs.metadata import merged_calls
from sheepfs.metadata.etcd import Etcd
from sheepfs.metadata.followed import Followed
from sheepfs.metadata.merged_calls import MOST_MERGED, MOST_SINGLE, MergedCalls
from sheepfs.metadata.store import Reading
from sheepfs.metadata.transactions import Records
from sheepfs.runtime.tasks import gather

pytestmark = pytest.mark.usefixtures("autojump_clock")


class SlowStore:
    """Every key but `absent` has the same value. An answer is under way for a second."""

    def __init__(self):
        self.calls, self.value = 0, b"old"

    async def read(self, keys, prefixes=(), after=0):
        self.calls += 1
        found = [KeyValue(key, self.value, 1, 1, 0) for key in keys if key != "absent"]
        await trio.sleep(1)
        if "denied" in keys:
            raise UnreachableError("denied")
        return Reading(found, [], 1, 0)

    async def get(self, key):
        return next(iter((await self.read([key])).found), None)

    async def list(self, prefix):
        return (await self.read([prefix])).found, 1


def merged_get(store):
    return MergedCalls(store.get, lambda keys: Etcd._get_many(store, keys)).call


@pytest.fixture
def merging(monkeypatch):
    monkeypatch.setattr(merged_calls, "MOST_SINGLE", 0)
    store = SlowStore()
    return SimpleNamespace(store=store, get=merged_get(store))


async def test_a_burst_takes_few_calls_and_each_reader_gets_its_key():
    store, keys = SlowStore(), [*map(str, range(2 * MOST_MERGED)), "50"]
    found = await gather(merged_get(store), [*keys, "absent"])
    assert [each and each.key for _, each in found] == [*keys, None]
    assert store.calls == MOST_SINGLE + 2


async def test_a_read_joins_no_call_that_was_sent_before(merging, nursery):
    nursery.start_soon(merging.get, "key")
    await trio.sleep(0.5)
    merging.store.value = b"new"
    assert (await merging.get("key")).value == b"new"


@pytest.mark.parametrize("patience_s", [merged_calls.GATHER_S / 2, 0.5, 9])
async def test_a_reader_that_fails_or_gives_up_harms_no_other(merging, nursery, patience_s):
    async def first():
        with pytest.raises((UnreachableError, trio.TooSlowError)), trio.fail_after(patience_s):
            await merging.get("denied")

    nursery.start_soon(first)
    await trio.sleep(merged_calls.GATHER_S / 4)
    assert (await merging.get("key")).key == "key"
    await trio.sleep(1)


async def test_callers_of_one_read_share_it():
    store = SlowStore()
    read = merged_calls.shared(lambda: store.get("map"))
    found = await gather(lambda _: read(), list(range(50)))
    assert {each.key for _, each in found} == {"map"}
    assert store.calls == MOST_SINGLE + 1


async def test_listings_that_queue_share_the_next_read(nursery):
    store = SlowStore()
    followed = Followed(Records(store, Keys("test")), "prefix", lambda each: each.value)
    await followed.all()
    nursery.start_soon(followed.all)
    await trio.sleep(1.5)
    store.value = b"new"
    found = await gather(lambda _: followed.all(), list(range(50)))
    assert {value for _, (value,) in found} == {b"new"}
    assert store.calls < 10
