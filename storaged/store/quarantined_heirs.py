"""Copies in quarantine as heirs: they go on naming their bases, and so keep those blocks.

Always holds:
- Before such a block changes, it is written to the file in quarantine, durably. Its header stays
  as it is: a reader tries that file, and then the base.
- An object with heirs is retired. Its file in quarantine is only a header, which names the
  object's own id as a base.
"""

from __future__ import annotations

import threading
from collections.abc import Iterable, Sequence
from contextlib import suppress

from sheepfs.core.errors import CorruptError
from sheepfs.core.geometry import BLOCK_SIZE, BLOCKS_PER_OBJECT, OBJECT_SIZE, layer_of, place_of
from sheepfs.core.stripes import is_pack
from storaged.store.disk import Disk, DiskHealth, read_around, write_all
from storaged.store.entry import Overlay, StoredObject, open_overlay
from storaged.store.format import (
    MAX_BASES,
    META_OFFSET,
    META_SIZE,
    SUMS,
    Sources,
    block_sum,
    decode_meta,
    encode_meta,
)
from storaged.store.retired import Group, opened

_ALL = SUMS[BLOCKS_PER_OBJECT]


class QuarantinedHeirs:
    """Thread-safe. Each file's header is read when it first matters. Methods raise OSError."""

    def __init__(self, disk: Disk, health: DiskHealth, cluster: int) -> None:
        self._disk = disk
        self._health = health
        self._cluster = cluster
        self._lock = threading.Lock()
        self._files: dict[int, dict[str, dict[int, Group] | None]] = {}
        """`place_of` -> name in quarantine -> its bases, once they are known."""
        self.places = self._files.keys()
        self._named: dict[int, set[int]] = {}
        """`place_of` -> the bases of all its files: a write must not ask each of them (I16)."""

    def add(self, name: str) -> None:
        """Take note of a file in quarantine."""
        place = place_of(_oid_of(name))
        with self._lock:
            self._named.pop(place, None)
            self._files.setdefault(place, {})[name] = None

    def remove(self, name: str) -> None:
        """Forget a file that has left the quarantine."""
        place = place_of(_oid_of(name))
        with self._lock:
            files = self._files.get(place, {})
            files.pop(name, None)
            self._named.pop(place, None)
            if not files:
                self._files.pop(place, None)

    def bases_of(self, name: str) -> dict[int, Group]:
        """Return the bases that a file keeps, packs excepted. May block."""
        files = self._files.get(place_of(_oid_of(name)), {})
        if (bases := files.get(name, {})) is None:
            overlay, _, group = self._read(name)
            bases = {base: group for base in overlay.used() if not is_pack(base)}
            with self._lock:
                if name in files:
                    files[name] = bases
        return bases

    def of(self, base: int) -> list[str]:
        """Return the files that inherit from a base. May block."""
        place = place_of(base)
        if (files := self._files.get(place)) is None or base not in self._named.get(place, (base,)):
            return []
        bases = {name: self.bases_of(name) for name in list(files)}
        with self._lock:
            if bases == self._files.get(place):
                self._named[place] = set().union(*bases.values())
        return [name for name in bases if base in bases[name]]

    def needed(self, base: int) -> set[int]:
        """Return the blocks of a base that the quarantine needs. May block."""
        return {i for name in self.of(base) for i in self._read(name)[0].inherited(base)}

    def preserve(self, base: int, path: str, blocks: Iterable[int], table: bytes = b"") -> None:
        """Save blocks of a base before they change, unless to the expected checksums in `table`."""
        for name in self.of(base):
            overlay, sums, _ = self._read(name)
            wanted = overlay.inherited(base).intersection(blocks)
            if table:
                new = _ALL.unpack(table)
                wanted = {i for i in wanted if new[i] != sums[i]}
            if wanted:
                with suppress(FileNotFoundError):
                    self._copy(path, f"quarantine/{name}", sorted(wanted), sums)

    def _copy(self, source: str, target: str, blocks: Iterable[int], sums: Sequence[int]) -> None:
        disk = self._disk
        with opened(disk, source) as old, opened(disk, target) as new:
            for i in blocks:
                block, there = (
                    read_around(disk, fd, BLOCK_SIZE, i * BLOCK_SIZE)[0] for fd in (old, new)
                )
                # What was saved at an earlier change stays.
                if any(block) and (block_sum(block) == sums[i] or not any(there)):
                    write_all(disk, new, block, i * BLOCK_SIZE)
            self._health.sync(disk.fdatasync, new)

    def write_stand_in(self, entry: StoredObject, path: str) -> None:
        """Make the file in quarantine of a synced object that is to be retired, durably. Blocks."""
        disk = self._disk
        with opened(disk, entry.path) as fd:
            meta, _ = read_around(disk, fd, META_SIZE, META_OFFSET)
            header = self._inheriting_all(entry.oid, meta)
            data = b"" if header else read_around(disk, fd, OBJECT_SIZE, 0)[0]
        temporary = f"tmp/{path.rpartition('/')[2]}"
        fd = disk.open(temporary, create=True, truncate=True)
        try:
            for at in range(0, len(data), BLOCK_SIZE):
                if any(block := data[at : at + BLOCK_SIZE]):
                    write_all(disk, fd, block, at)
            write_all(disk, fd, header or meta, META_OFFSET)
            self._health.sync(disk.fdatasync, fd)
            disk.rename(temporary, path)
        except OSError:
            with suppress(OSError):
                disk.unlink(temporary)
            raise
        finally:
            disk.close(fd)
        self._health.sync(disk.fsync_dir, "quarantine")

    def _inheriting_all(self, oid: int, meta: bytes) -> bytes | None:
        """Return header and table of a copy without blocks of its own, if there can be one."""
        try:
            header, table, sources = decode_meta(oid, self._cluster, meta)
        except CorruptError:
            return None
        numbers, layers = sources or Sources(bytes(BLOCKS_PER_OBJECT), ())
        if len(layers) == MAX_BASES:
            return None
        layers = (*layers, layer_of(oid))
        pairs = zip(numbers, _ALL.unpack(table), strict=True)
        numbers = bytes(number or (len(layers) if checksum else 0) for number, checksum in pairs)
        return bytes(encode_meta(header._replace(blocks=0), table, Sources(numbers, layers)))

    def _read(self, name: str) -> tuple[Overlay, Sequence[int], Group]:
        """Return a file's sources, checksums and group. If they are lost, it inherits nothing."""
        oid = _oid_of(name)
        with suppress(FileNotFoundError, CorruptError):
            with opened(self._disk, f"quarantine/{name}") as fd:
                meta, _ = read_around(self._disk, fd, META_SIZE, META_OFFSET)
            header, table, sources = decode_meta(oid, self._cluster, meta)
            if (overlay := open_overlay(oid, sources)) is not None:
                return overlay, _ALL.unpack(table), (header.pool, header.pg)
        return Overlay(bytearray(BLOCKS_PER_OBJECT), [], {}), (), (0, 0)


def _oid_of(name: str) -> int:
    return int(name.partition(".")[0], 16)
