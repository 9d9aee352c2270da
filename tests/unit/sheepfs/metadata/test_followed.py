"""Records of which only the changes are read: they are as if all had been read anew."""

from __future__ import annotations

import random

import pytest
import trio

from fakes.memory_etcd import FakeEtcd
from sheepfs.core.keys import Keys
from sheepfs.core.kv import Delete, KeyValue, Put, Transaction
from sheepfs.metadata.followed import KEPT_S, Followed
from sheepfs.metadata.transactions import Records

KEYS = Keys("test")
NAMES = ("a", "ä", "b", "\udcff", "\U0001f411", "bad")


def parse(kv: KeyValue) -> tuple[str, bytes, int]:
    if kv.value == b"bad":
        raise ValueError("it cannot be read")
    return kv.key.removeprefix(KEYS.vdis), kv.value, kv.mod_revision


async def put(etcd: FakeEtcd, key: str, value: bytes) -> None:
    await etcd.commit(Transaction([], [Put(key, value)]))


@pytest.mark.parametrize("seed", range(30))
async def test_whatever_happens_they_are_as_if_read_anew(
    seed: int, autojump_clock: trio.abc.Clock, monkeypatch: pytest.MonkeyPatch
) -> None:
    rng = random.Random(seed)
    etcd = FakeEtcd()
    records = Records(etcd.server.client(), KEYS)
    followed = Followed(records, KEYS.vdis, parse)
    if seed % 2:
        monkeypatch.setattr("sheepfs.metadata.followed.MANY", 20)
        await etcd.commit(Transaction([], [Put(f"{KEYS.vdis}{n}", b"") for n in range(20)]))
    await put(etcd, KEYS.fencing, b"1")
    saved = etcd.server.save()
    for number in range(60):
        for _ in range(rng.choice((0, 1, 1, 4))):
            key = KEYS.vdis + rng.choice(NAMES)
            value = rng.choice((b"x", b"y", b"bad"))
            change = Put(key, value) if rng.random() < 0.7 else Delete(key)
            await etcd.commit(Transaction([], [change]))
        if rng.random() < 0.05:
            saved = etcd.server.save()
        if rng.random() < 0.05:
            etcd.server.restore(
                saved, bump=rng.choice((1, 1000)) + etcd.server.revision, is_hidden=True
            )
            await put(etcd, KEYS.fencing, b"accepted %d" % number)
        if rng.random() < 0.1:
            # One who asks gives up half-way.
            with trio.move_on_after(0):
                await followed.all()
        if rng.random() < 0.03:
            await trio.sleep(KEPT_S + 1)
        assert await followed.all() == await records.read_all(KEYS.vdis, parse)


async def test_only_changes_are_read() -> None:
    etcd = FakeEtcd()
    parsed = 0

    def counted(kv: KeyValue) -> str:
        nonlocal parsed
        parsed += 1
        return kv.key

    followed = Followed(Records(etcd, KEYS), KEYS.vdis, counted)
    for number in range(50):
        await put(etcd, f"{KEYS.vdis}{number}", b"")
    await followed.all()
    await followed.all()
    parsed = 0
    await put(etcd, f"{KEYS.vdis}7", b"changed")
    await put(etcd, f"{KEYS.vdis}new", b"")
    assert len(await followed.all()) == 51
    assert parsed == 2
