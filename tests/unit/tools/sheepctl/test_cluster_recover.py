"""`sheepctl cluster recover`: whom the nodes that are left refuse."""

from __future__ import annotations

from sheepfs.admin.repair.losses import token_of
from sheepfs.core.kv import KeyValue
from sheepfs.core.records import FencingRecord, LockRecord


def test_after_an_import_a_holders_token_counts_from_the_base() -> None:
    lock = KeyValue("locks/7", LockRecord(7, 4, "host1:1:/mnt", 0).encode(), 812, 812, 1)
    assert token_of(lock, FencingRecord()) == (7, 812)
    assert token_of(lock, FencingRecord(base=1 << 40)) == (7, (1 << 40) + 812)
    told = KeyValue("locks/7", LockRecord(7, 4, "host1:1:/mnt", 99).encode(), 812, 812, 1)
    assert token_of(told, FencingRecord(base=1 << 40)) == (7, 99)
