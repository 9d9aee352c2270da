"""What a simulated cluster takes: space on its drives, requests, and memory."""

from __future__ import annotations

import copy
import gc
import sys
from array import array
from collections import Counter, deque
from types import ModuleType

from ageing.drives import LOGS_MIB, STORE, with_store
from ageing.site import Usage

from fakes.faulty_disk import BLOCK, FaultyDisk
from sheepfs.core.wire import REPLY, Op
from sheepfs.net.connection import Connection
from sim.machine import SimEtcd

PACKAGES = ("sheepfs.", "storaged.", "trio")
_CONTAINERS = (dict, list, set, frozenset, tuple, deque, array)


class MeteredDisk(FaultyDisk):
    """`peak_bytes`: the most that it has held since this was set; None: nobody watches."""

    peak_bytes = None

    def usage(self):
        """Return its bytes and files. One that is unlinked counts until it is closed."""
        files = {*self._files(self._root), *self._fds.values()}
        if history := self._root.names.get("history"):
            assert BLOCK * len(history.blocks) <= LOGS_MIB["history"] << 20
            files.remove(history)
        usage = Usage(BLOCK * sum(len(file.blocks) for file in files), len(files))
        if not self.exists("tables/0"):
            return usage
        unmetered = copy.copy(self)
        unmetered.calls = []
        found = (self._parent(path) for path in self.paths() if path.startswith(STORE))
        blocks = sum(len(directory.names[name].blocks) for directory, name in found)
        return with_store(usage, unmetered, blocks * BLOCK)

    def pwrite(self, fd, data, offset, /):
        blocks = self._file(fd).blocks
        before = len(blocks)
        done = super().pwrite(fd, data, offset)
        may_grow = len(blocks) > before or self._file(fd) is self._root.names.get("manifest")
        if self.peak_bytes is not None and may_grow:
            self.peak_bytes = max(self.peak_bytes, self.usage()[0])
        return done


def count_requests(put, counts):
    """Have all hosts' requests to nodes and to etcd counted; `put` patches an attribute."""
    next_frame = Connection._next_frame
    call, listed, read = SimEtcd._call, SimEtcd.list, SimEtcd.read

    def counted_frame(self):
        frame = next_frame(self)
        if frame and not frame[0].op & REPLY and frame[0].op not in (Op.PING, Op.PROBE):
            counts["messages"] += 1
        return frame

    def counted_call(self):
        counts["etcd calls"] += 1
        return call(self)

    async def counted_list(self, prefix):
        found, revision = await listed(self, prefix)
        counts["keys read"] += sum("/curves/" not in kv.key for kv in found)
        return found, revision

    def counted_read(self, keys, prefixes, after, known=None):
        counts["keys read"] += len(keys)
        return read(self, keys, prefixes, after, known)

    put(SimEtcd, "read", counted_read)
    put(Connection, "_next_frame", counted_frame)
    put(SimEtcd, "_call", counted_call)
    put(SimEtcd, "list", counted_list)


def items_in_memory() -> Counter[str]:
    """Count the instances of each class of the product, and the items in each of its attributes.

    Unlike the size of the process, this is exact, leaves the fakes out, and names what leaks.
    """
    gc.collect()
    counts = Counter[str]()
    for name, module in sys.modules.items():
        if name.startswith(PACKAGES):
            _count_attributes(name, module, counts)
    for found in gc.get_objects():
        module = type(found).__module__
        if isinstance(module, str) and module.startswith(PACKAGES):
            name = f"{module}.{type(found).__name__}"
            counts[name] += 1
            if not module.startswith("trio"):
                _count_attributes(name, found, counts)
    return counts


def _count_attributes(name: str, owner: object | ModuleType, counts: Counter[str]) -> None:
    slots = (slot for kind in type(owner).__mro__ for slot in vars(kind).get("__slots__", ()))
    for attribute in (*getattr(owner, "__dict__", ()), *slots):
        if not attribute.startswith("__") and (items := _items(getattr(owner, attribute, None))):
            counts[f"{name}.{attribute}"] += items


def _items(value: object, depth: int = 3) -> int:
    if not isinstance(value, _CONTAINERS) or getattr(value, "maxlen", None):
        return 0
    if isinstance(value, array) or not depth:
        return len(value)
    inner = value.values() if isinstance(value, dict) else value
    return len(value) + sum(_items(each, depth - 1) for each in inner)
