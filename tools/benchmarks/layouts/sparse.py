"""One sparse file for each 64 GiB of a layer, with headers, checksums and data at fixed places."""

from __future__ import annotations

import os
from collections.abc import Iterator, Sequence
from pathlib import Path

from benchmarks.layouts.model import Model
from sheepfs.core.geometry import BLOCK_SIZE, BLOCKS_PER_OBJECT

OBJECTS = 16384
_DATA_BLOCKS = OBJECTS * BLOCKS_PER_OBJECT
_CHECKSUMS, _DATA = 32768, 65536
"""Where they begin in a file, in blocks. The headers begin at 0."""
_PAGE_WORDS, _HEADER_WORDS = BLOCK_SIZE // 8, 4


class Sparse(Model[memoryview]):
    """Its cached tables are pages of 64-bit words, by address.

    Args:
        fallocates: allocate each range before writing it, which ext4 does without preallocation.
    """

    file_blocks = _DATA + _DATA_BLOCKS

    def __init__(self, root: Path, *, fallocates: bool = False) -> None:
        super().__init__(root)
        self._fallocates = fallocates
        self._files = set(map(int, os.listdir(root)))

    def scan(self) -> Iterator[int]:
        for file in sorted(self._files):
            fd, end = self._fd(file), 0
            while (start := os.lseek(fd, end, os.SEEK_DATA)) < _CHECKSUMS * BLOCK_SIZE:
                end = os.lseek(fd, start, os.SEEK_HOLE)
                headers = memoryview(os.pread(fd, end - start, start)).cast("Q")
                yield sum(map(bool, headers[::_HEADER_WORDS]))

    def delete(self, oids: range) -> None:
        for file in {oid // OBJECTS for oid in oids} & self._files:
            for key in self._fds.keys() & {(file, 0), (file, os.O_DIRECT)}:
                os.close(self._fds.pop(key))
            os.unlink(f"{self.root}/{file}")
            self._files.remove(file)
            self._unsynced.add(".")

    def _place(self, blocks: Sequence[int], checksums: list[int]) -> list[int]:
        addresses = []
        for block, checksum in zip(blocks, checksums, strict=True):
            file, index = divmod(block, _DATA_BLOCKS)
            if file not in self._files:
                os.ftruncate(self._fd(file), self.file_blocks * BLOCK_SIZE)
                self._files.add(file)
                self._unsynced.add(".")
            start = file * self.file_blocks
            page, word = divmod(index // BLOCKS_PER_OBJECT * _HEADER_WORDS, _PAGE_WORDS)
            self._table(start + page, changing=True)[word] += 1  # The object's version.
            page, word = divmod(index, _PAGE_WORDS)
            self._table(start + _CHECKSUMS + page, changing=True)[word] = checksum
            addresses.append(start + _DATA + index)
        return addresses

    def _locate(self, block: int) -> tuple[int, int]:
        file, index = divmod(block, _DATA_BLOCKS)
        page, word = divmod(index, _PAGE_WORDS)
        start = file * self.file_blocks
        return start + _DATA + index, self._table(start + _CHECKSUMS + page)[word]

    def _load(self, key: int) -> memoryview:
        file, page = divmod(key, self.file_blocks)
        content = os.pread(self._fd(file), BLOCK_SIZE, page * BLOCK_SIZE)
        return memoryview(bytearray(content)).cast("Q")

    def _save(self) -> None:
        for key in sorted(self._dirty):
            file, page = divmod(key, self.file_blocks)
            self._pwrite(file, self._dirty[key].cast("B"), page * BLOCK_SIZE)
            self.table_bytes += BLOCK_SIZE

    def _pwrite(self, file: int | str, data: memoryview, offset: int) -> None:
        if self._fallocates:
            os.posix_fallocate(self._fd(file), offset, len(data))
        super()._pwrite(file, data, offset)
