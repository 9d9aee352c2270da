"""The shard files of a data directory whose daemon is not running.

Always holds:
- A file that is there and cannot be used is reported, never taken for an absent one.
- A shard in quarantine is not listed, but is read in place of an absent one.
"""

from __future__ import annotations

from array import array
from bisect import bisect_right
from collections.abc import Iterator
from contextlib import suppress
from functools import cached_property
from itertools import chain, groupby
from pathlib import Path
from typing import NamedTuple

from sheepfs.core.errors import CorruptError
from sheepfs.core.geometry import OBJECT_SIZE
from sheepfs.core.stripes import MAX_DATA, MAX_PARITY, is_pack
from storaged.cold.pack_format import MAX_HEADER_SIZE, ShardHeader, decode_header, decode_shard
from storaged.cold.shard_quarantine import PREFIX
from storaged.cold.shards import ShardName
from storaged.store.disk import Disk, read_around

_ROOT = "packs"
_SLOTS = range(MAX_DATA + MAX_PARITY)


class StoredShard(NamedTuple):
    """One shard file. Without a `header`, `problem` says why."""

    name: ShardName
    header: ShardHeader | None
    problem: str = ""

    @property
    def size(self) -> int:
        """Bytes of the file, according to its header; 0 without one."""
        if self.header is None:
            return 0
        pack, slot = self.header.pack, self.name.slot
        return pack.header_size(slot) + pack.payload_size(slot)


class ShardFiles:
    """There may be millions, so at most their ids are in memory. `cluster`: the hash of its id."""

    def __init__(self, path: Path, disk: Disk, cluster: int) -> None:
        self._path = path
        self._disk = disk
        self._cluster = cluster

    def names(self, prefix: str = "") -> Iterator[ShardName]:
        """Yield the names of all shards, stripe by stripe; with `PREFIX`, those in quarantine."""
        root = prefix + _ROOT
        if root not in self._disk.listdir(""):
            return
        for pool in sorted(self._disk.listdir(root)):
            for pg in sorted(self._disk.listdir(f"{root}/{pool}")) if pool.isdecimal() else ():
                for file in sorted(self._disk.listdir(f"{root}/{pool}/{pg}")):
                    pack, _, slot = file.partition(".")
                    try:
                        name = ShardName(int(pg, 16), int(pack, 16), int(slot))
                    except ValueError:
                        continue
                    is_shard = is_pack(name.pack) and name.slot in _SLOTS
                    if is_shard and name.path == f"{_ROOT}/{pool}/{pg}/{file}":
                        yield name

    def of_pack(self, pg: int | None, pack: int) -> list[StoredShard]:
        """Return the shards of a pack that are here; a node that changed slots has several."""
        stripes = self._stripes_with(pack) if pg is None else {pg}
        found = (self.shard(ShardName(each, pack, slot)) for each in stripes for slot in _SLOTS)
        return [shard for shard in found if shard is not None]

    def _stripes_with(self, pack: int) -> set[int]:
        """Search the stripes: only etcd knows how many groups there are."""
        return {pg for pg, ids in self._packs if ids[bisect_right(ids, pack) - 1] == pack}

    @cached_property
    def _packs(self) -> list[tuple[int, array[int]]]:
        stripes = groupby(chain(self.names(), self.names(PREFIX)), lambda name: name.pg)
        return [(pg, array("Q", sorted(name.pack for name in names))) for pg, names in stripes]

    def shard(self, name: ShardName) -> StoredShard | None:
        """Read a shard's header; None if there is no such file."""
        try:
            data = self._read(name, MAX_HEADER_SIZE, 0)
            return StoredShard(name, decode_header(self._cluster, name.pack, name.slot, data))
        except (FileNotFoundError, NotADirectoryError):
            return None
        except (CorruptError, OSError) as error:
            return StoredShard(name, None, _problem(error))

    def verify(self, name: ShardName) -> str:
        """Read a whole shard; return what is wrong with it, if anything."""
        try:
            data = self._read(name, MAX_HEADER_SIZE + OBJECT_SIZE, 0)
            decode_shard(self._cluster, name.pack, name.slot, data)
        except (CorruptError, OSError) as error:
            return _problem(error)
        return ""

    def unchecked(self, name: ShardName, length: int, offset: int) -> bytes:
        """Read a range of a file, with zeros for whatever cannot be read."""
        with suppress(OSError):
            return self._read(name, length, offset).ljust(length, b"\0")
        return bytes(length)

    def path_of(self, name: ShardName) -> Path:
        """Return a shard's file, for messages."""
        return self._path / name.path

    def _read(self, name: ShardName, length: int, offset: int) -> bytes:
        try:
            fd = self._disk.open(name.path)
        except FileNotFoundError:
            fd = self._disk.open(PREFIX + name.path)
        try:
            return read_around(self._disk, fd, length, offset)[0]
        finally:
            self._disk.close(fd)


def _problem(error: CorruptError | OSError) -> str:
    if isinstance(error, OSError):
        return f"cannot be read: {error.strerror or error}"
    return str(error).partition(": ")[2] or str(error)
