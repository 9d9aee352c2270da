"""The leader fetches only the keys that have changed."""

from sheepfs.core.kv import Delete, Put, Transaction
from storaged.leader.mirror import Mirror


async def test_all_is_fetched_only_after_a_deletion_or_a_restore(fake_etcd):
    mirror, fetched = Mirror(), []

    async def since(revision):
        reading = await fake_etcd.read(["fencing"], ["a/"], revision)
        fetched.extend(reading.changed)
        return reading

    for changes, count in (
        ([Put(f"a/{n}", b"") for n in range(1, 6)], 5),
        ([Put("b", b"")], 0),
        ([Put("a/0", b""), Put("a/3", b"new")], 2),
        ([Delete("a/1"), Put("a/7", b"")], 1 + 6),
        ([Put("fencing", b"")], 6),
        ([Put("b", b"")], 0),
    ):
        await fake_etcd.commit(Transaction([], changes))
        fetched.clear()
        assert (await mirror.read(since, "fencing")).changed == (await fake_etcd.list("a/"))[0]
        assert len(fetched) == count
