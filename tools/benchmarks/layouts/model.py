"""What the layouts share: data I/O, the table cache and checkpoints. The log itself is left out.

A *block* is numbered `oid * 1024 + index`. Its *address* counts 4 KiB through all data files.
"""

from __future__ import annotations

import os
import time
from abc import ABC, abstractmethod
from collections import OrderedDict
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Generic, TypeVar

from benchmarks.layouts.aio import READ, WRITE, Aio, checked, libc
from sheepfs.core.checksums import block_digests
from sheepfs.core.errors import CorruptError
from sheepfs.core.geometry import BLOCK_SIZE

LARGE = 256
"""A write of so many blocks bypasses the log and the page cache."""
LOG_BLOCKS = 8192
"""Half of the log: one half fills while the checkpoint of the other is synced."""
CACHED_TABLES = 16384
OPEN_FILES = 512
SYNCFS_FILES = 128
Table = TypeVar("Table")


class Model(ABC, Generic[Table]):
    """A store in one directory. It issues a layout's I/O, and survives no crash."""

    file_blocks: int

    def __init__(self, root: Path) -> None:
        root.mkdir(exist_ok=True)
        self.root = root
        self.longest_write_s = self.longest_sync_s = 0.0
        self.table_bytes = 0
        self._clean: OrderedDict[int, Table] = OrderedDict()
        self._dirty: dict[int, Table] = {}
        self._fds: OrderedDict[tuple[int | str, int], int] = OrderedDict()
        self._unsynced: set[int | str] = set()
        self._logged = 0
        self._aio = Aio()
        self._thread = ThreadPoolExecutor(1)
        self._syncing = self._thread.submit(self._sync, set())

    @abstractmethod
    def scan(self) -> Iterator[int]:
        """Open an existing store; yield the number of objects that each step adds."""

    @abstractmethod
    def delete(self, oids: range) -> None:
        """Delete a layer, given its objects. It has no writes since the last checkpoint."""

    @abstractmethod
    def _place(self, blocks: Sequence[int], checksums: list[int]) -> list[int]:
        """Enter blocks in their tables, and return their addresses."""

    @abstractmethod
    def _locate(self, block: int) -> tuple[int, int]:
        """Return a stored block's address and checksum."""

    @abstractmethod
    def _load(self, key: int) -> Table:
        """Read a table, or make an empty one."""

    @abstractmethod
    def _save(self) -> None:
        """Write the dirty tables."""

    def write(self, blocks: Sequence[int], data: memoryview) -> None:
        """Write a batch of distinct blocks, with one request for each contiguous run."""
        began = time.monotonic()
        runs = self._runs(self._place(blocks, block_digests(data)))
        if len(blocks) >= LARGE:
            self._aio.buffer[: len(data)] = data
            self._direct(WRITE, runs)
            self._unsynced.update(run[0] for run in runs)
        else:
            for file, offset, length in runs:
                self._pwrite(file, data[:length], offset)
                data = data[length:]
            self._logged += len(blocks)
        self.longest_write_s = max(self.longest_write_s, time.monotonic() - began)
        if self._logged >= LOG_BLOCKS:
            self._checkpoint()

    def read(self, blocks: Sequence[int]) -> memoryview:
        """Read stored blocks from the device, all at once. The next call overwrites the result."""
        addresses, checksums = zip(*map(self._locate, blocks), strict=True)
        self._direct(READ, self._runs(addresses))
        data = self._aio.buffer[: len(blocks) * BLOCK_SIZE]
        if tuple(block_digests(data)) != checksums:
            raise CorruptError("a block differs from its checksum")
        return data

    def flush(self) -> None:
        """Make a checkpoint and wait for it."""
        self._checkpoint()
        self._syncing.result()

    def close(self) -> None:
        """Release everything, without a checkpoint."""
        self._thread.shutdown()
        self._aio.close()
        while self._fds:
            os.close(self._fds.popitem()[1])

    def _checkpoint(self) -> None:
        self._syncing.result()
        self._save()
        self._clean.update(self._dirty)
        self._syncing = self._thread.submit(self._sync, self._unsynced)
        self._dirty, self._unsynced, self._logged = {}, set(), 0

    def _sync(self, files: set[int | str]) -> None:
        began = time.monotonic()
        many = len(files) > SYNCFS_FILES
        for file in {"."} if many else files:
            fd = os.open(f"{self.root}/{file}", os.O_RDONLY)
            try:
                if many:
                    checked(libc.syncfs(fd))
                os.fdatasync(fd)
            finally:
                os.close(fd)
        self.longest_sync_s = max(self.longest_sync_s, time.monotonic() - began)

    def _table(self, key: int, *, changing: bool = False) -> Table:
        if (table := self._dirty.get(key)) is None:
            if (table := self._clean.pop(key, None)) is None:
                table = self._load(key)
            (self._dirty if changing else self._clean)[key] = table
            while len(self._clean) > CACHED_TABLES:
                self._clean.popitem(last=False)
        return table

    def _fd(self, file: int | str, flags: int = 0) -> int:
        if (fd := self._fds.pop((file, flags), None)) is None:
            if len(self._fds) >= OPEN_FILES:
                os.close(self._fds.popitem(last=False)[1])
            fd = os.open(f"{self.root}/{file}", os.O_RDWR | os.O_CREAT | flags, 0o600)
            os.posix_fadvise(fd, 0, 0, os.POSIX_FADV_RANDOM)
        self._fds[file, flags] = fd
        return fd

    def _pwrite(self, file: int | str, data: memoryview, offset: int) -> None:
        self._unsynced.add(file)
        if (done := os.pwrite(self._fd(file), data, offset)) < len(data):
            self._pwrite(file, data[done:], offset + done)

    def _direct(self, operation: int, runs: list[list[int]]) -> None:
        requests = [(self._fd(file, os.O_DIRECT), offset, length) for file, offset, length in runs]
        self._aio.submit(operation, requests)
        self._aio.wait()

    def _runs(self, addresses: Sequence[int]) -> list[list[int]]:
        """Return file, offset and length of each contiguous run."""
        runs: list[list[int]] = []
        following = -1
        for address in addresses:
            file, index = divmod(address, self.file_blocks)
            if address == following and index:
                runs[-1][2] += BLOCK_SIZE
            else:
                runs.append([file, index * BLOCK_SIZE, BLOCK_SIZE])
            following = address + 1
        return runs
