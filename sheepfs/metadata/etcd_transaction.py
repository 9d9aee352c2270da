"""A transaction as a request to etcd, even if it has more than the 128 operations that etcd allows.

That limit counts along each path of nested transactions, so a large one is sent as parts of one
request. A part whose conditions do not hold would not stop the others by itself. So its failure
branch has an invalid operation: etcd validates all chosen branches before it applies any, and
refuses the whole request.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from sheepfs.core.kv import Delete, KeyValue, Put, Transaction, Unchanged
from sheepfs.metadata.etcd_member import etcdrpc
from sheepfs.metadata.history import LAST_WRITE, is_counted

_LIMIT = 128
_PART = _LIMIT // 2
_OUTER = 2
"""The last operations are not nested, so that etcd's check of its quota sees a put."""
PART_FAILED = "etcdserver: key not found"
"""How etcd refuses a request in which a condition of a part does not hold."""


def encode_key(key: str) -> bytes:
    """Keys that others made need not be UTF-8: they come and go as surrogates."""
    return key.encode(errors="surrogateescape")


def encode_transaction(txn: Transaction) -> Any:
    """Return the TxnRequest of a transaction that ends with its mark (outcomes.py)."""
    if not is_counted(txn):
        return _encode(txn)
    request = _encode(Transaction(txn.conditions, [*txn.changes, Put(LAST_WRITE, b"")]))
    request.success[-1].request_put.prev_kv = True  # The reply then has the key's version.
    return request


def _encode(txn: Transaction) -> Any:
    request = etcdrpc.TxnRequest()
    if max(len(txn.conditions), len(txn.changes)) <= _LIMIT:
        _fill(request, txn.conditions, txn.changes)
        return request
    conditions, changes = txn.conditions[:-_OUTER], txn.changes[:-_OUTER]
    for first in range(0, max(len(conditions), len(changes)), _PART):
        part = request.success.add().request_txn
        _fill(part, conditions[first : first + _PART], changes[first : first + _PART])
        # Keeping the value of a missing key is invalid. Below its mark, a client may write.
        invalid = part.failure.add().request_put
        invalid.key = encode_key(f"{txn.conditions[-1].key}/{first}")
        invalid.ignore_value = True
    _fill(request, txn.conditions[-_OUTER:], txn.changes[-_OUTER:])
    return request


def read_if_changed(request: Any, known: KeyValue) -> None:
    """Add a key to a request of reads. If the request succeeds, it is unchanged and left out."""
    _fill(request, [Unchanged(known.key, known.mod_revision)], [])
    request.failure.extend(request.success)
    request.failure.add().request_range.key = encode_key(known.key)


def _fill(request: Any, conditions: Sequence[Unchanged], changes: Sequence[Put | Delete]) -> None:
    for condition in conditions:
        request.compare.add(
            key=encode_key(condition.key),
            target=etcdrpc.Compare.MOD,
            result=etcdrpc.Compare.EQUAL,
            mod_revision=condition.mod_revision,
        )
    for change in changes:
        operation = request.success.add()
        if isinstance(change, Put):
            operation.request_put.key = encode_key(change.key)
            operation.request_put.value = change.value
            operation.request_put.lease = change.lease
        else:
            operation.request_delete_range.key = encode_key(change.key)
