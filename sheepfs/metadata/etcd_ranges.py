"""Reading many keys from etcd: pages of a range, and stretches of its history."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from itertools import groupby
from typing import Any

from sheepfs.core.kv import KeyValue
from sheepfs.metadata.etcd_member import etcdrpc, grpc
from sheepfs.metadata.store import Revision

_NO_END = b"\0"
_TOO_MUCH = (grpc.StatusCode.DEADLINE_EXCEEDED, grpc.StatusCode.RESOURCE_EXHAUSTED)


def end_of(prefix: bytes) -> bytes:
    """Return the first key after all that start with a prefix."""
    stem = prefix.rstrip(b"\xff")
    return stem[:-1] + bytes([stem[-1] + 1]) if stem else _NO_END


def _common_prefix(one: bytes, other: bytes) -> bytes:
    while not other.startswith(one):
        one = one[:-1]
    return one


def key_value(kv: Any) -> KeyValue:
    """Convert etcd's message."""
    key = kv.key.decode(errors="surrogateescape")
    return KeyValue(key, kv.value, kv.create_revision, kv.mod_revision, kv.lease)


class Pages:
    """The range of each page of a listing.

    Whatever the limit, etcd walks its index to the end of a range. So a page asks only for the keys
    that begin like the last page's, or a listing would take quadratic time.
    """

    def __init__(self, prefix: bytes) -> None:
        self.start, self.end = prefix or b"\0", end_of(prefix)
        self._prefix = self._stem = prefix

    def advance(self, first: bytes, last: bytes, has_more: bool) -> bool:
        """Take a page's first and last key, empty if it has none; return whether one follows."""
        if has_more:
            self.start = last + b"\0"
            self._stem = _common_prefix(first, last)
        elif self.end == end_of(self._prefix):
            return False
        else:
            self.start, self._stem = self.end, self._stem[:-1] if last else self._prefix
        self.end = end_of(self._stem)
        return True


def read_history(channel: Any, first: int, last: int, timeout_s: float) -> list[Revision]:
    """See `Store.replay`. Blocks; raises grpc.RpcError."""
    done = threading.Event()

    def requests() -> Iterator[Any]:
        create = etcdrpc.WatchCreateRequest(key=b"\x01", range_end=b"\xff", start_revision=first)
        yield etcdrpc.WatchRequest(create_request=create)
        done.wait()  # etcd ends a watch at our half-close.

    found: list[Revision] = []
    call = etcdrpc.WatchStub(channel).Watch(requests(), timeout_s)
    try:
        for reply in call:
            # etcd never splits a revision between two replies.
            for number, events in groupby(reply.events, lambda event: event.kv.mod_revision):
                found.append(_revision(number, list(events)))
                if number >= last:
                    return found
            if reply.canceled:
                break
    except grpc.RpcError as error:
        if error.code() not in _TOO_MUCH:
            raise
    finally:
        done.set()
        call.cancel()
    return found


def _revision(number: int, events: list[Any]) -> Revision:
    return Revision(
        number,
        [key_value(event.kv) for event in events if event.type == event.PUT],
        [key_value(event.kv).key for event in events if event.type != event.PUT],
    )
