"""A copy of the keys below some prefixes, so that the leader fetches only what has changed.

Always holds: `read` returns what a full read would have returned (I9).
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable

from sheepfs.core.kv import KeyValue
from sheepfs.metadata.store import Reading


class Mirror:
    """For one task, and one set of prefixes."""

    def __init__(self) -> None:
        self._keys: dict[str, KeyValue] = {}
        self._revision = 0
        self._voucher: list[KeyValue] = []

    async def read(self, since: Callable[[int], Awaitable[Reading]], fencing: str) -> Reading:
        """Return a reading whose `changed` has all keys, in their order.

        Args:
            since: `Store.read` with all but the revision.
            fencing: one of its single keys, which changes when etcd is restored.
        """
        reading = await since(self._revision)
        keys = self._keys | {kv.key: kv for kv in reading.changed}
        voucher = [kv for kv in reading.found if kv.key == fencing]
        is_restored = voucher != self._voucher or reading.revision < self._revision
        # All keys that exist are known by now, so equal counts mean that none was deleted.
        if self._revision and (is_restored or len(keys) != reading.total):
            reading = await since(0)
            keys = {kv.key: kv for kv in reading.changed}
        self._keys, self._revision, self._voucher = keys, reading.revision, voucher
        return reading._replace(changed=[keys[key] for key in sorted(keys)])
