"""The simulation's etcd, metered, and without its scans of all leases and watches at each call.

It has no faults.
"""

from __future__ import annotations

import inspect
from collections import defaultdict
from dataclasses import fields, is_dataclass

import trio

from sheepfs.core.kv import KeyValue
from sim.machine import SimEtcd, SimEtcdServer

ETCD = "etcd"
EXPIRE_EVERY_S = 0.5
"""As the real one."""


class LargeServer(SimEtcdServer):
    def __init__(self, meter):
        super().__init__()
        self.meter = meter
        self.watches = defaultdict(dict)
        """Prefix -> hint -> its host."""

    def expire(self):
        """Left to `run`."""

    async def run(self):
        while True:
            await trio.sleep(EXPIRE_EVERY_S)
            super().expire()

    def _notify(self, keys=()):
        for prefix, watches in self.watches.items():
            # An event carries the value, although the product takes it only as a hint.
            if size := _size([self.keys.get(key, key) for key in keys if key.startswith(prefix)]):
                for hint, host in watches.items():
                    self.meter.count(ETCD, host, "etcd event", size)
                    hint()


class MeteredEtcd(SimEtcd):
    async def _call(self):
        await super()._call()
        self.server.meter.charge(ETCD)

    async def _watch(self, prefixes, hint):
        server, host = self.server, self._host.name
        server.meter.count(ETCD, host, "etcd watch", _size(prefixes), messages=2)
        for prefix in prefixes:
            server.watches[prefix][hint] = host
        try:
            hint()
            await trio.sleep_forever()
        finally:
            for prefix in prefixes:
                server.watches[prefix].pop(hint, None)


def _size(value):
    """Return the bytes of keys, values and numbers, without gRPC's framing."""
    if isinstance(value, KeyValue):
        return len(value.key) + len(value.value) + 24
    if isinstance(value, str | bytes):
        return len(value)
    if isinstance(value, list | tuple):
        return sum(map(_size, value))
    if is_dataclass(value):
        return sum(_size(getattr(value, field.name)) for field in fields(value))
    return 8


def _traffic(kind, arguments, result):
    if kind == "read" and result and len(arguments) > 3:
        # Of a known key, only the revision is sent.
        *arguments, known = arguments
        result = result._replace(found=[0 if kv is known else kv for kv in result.found])
    return _size((arguments, result))


def _metered(kind, method):
    async def call(self, *arguments, **options):
        meter, host, result = self.server.meter, self._host.name, None
        try:
            result = await method(self, *arguments, **options)
            return result
        finally:
            meter.charge("")
            size = _traffic(kind, arguments, result)
            meter.count(ETCD, host, f"etcd {kind}", size, messages=2)
            meter.charge(host)

    return call


MeteredEtcd._send = _metered("commit", SimEtcd._send)
for _name, _method in inspect.getmembers(SimEtcd, inspect.iscoroutinefunction):
    if not _name.startswith("_") and _name not in ("commit", "aclose"):
        setattr(MeteredEtcd, _name, _metered(_name, _method))
