"""Read-only listing and verification of a data directory whose daemon is not running.

Always holds:
- Nothing is written, and no daemon has the directory open meanwhile: a shared lock keeps one away.
- Damage is reported, never skipped: files without a good header, lost logs, directories that cannot
  be listed, unreadable blocks.
- A packed block is not in this directory's objects, so it is neither read nor damaged here.
- During a conversion, an old file overrules its object's record, as it does for a daemon.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Self

from sheepfs.core.errors import CorruptError, UsageError, WrongClusterError
from storaged.legacy import names
from storaged.legacy.index import stopped_cleanly
from storaged.offline.object_files import ObjectFiles
from storaged.offline.readonly import ReadOnlyDisk
from storaged.offline.segment_records import SegmentRecords
from storaged.offline.shard_files import ShardFiles
from storaged.offline.stored_copy import StoredCopy as StoredCopy
from storaged.store import superblock
from storaged.store.disk import DiskHealth, disk_error
from storaged.store.format import (
    block_sum,
    cluster_hash,
)
from storaged.store.superblock import LOST_LOG, Superblock
from storaged.store.token_log import TokenLog

_STEP = 256
"""Blocks read at once."""


class OfflineDirectory:
    """A data directory, to be read.

    Attributes:
        clean: the daemon's last stop was clean.
        marked: objects marked dirty. `marks_lost`: the log is damaged, any object may be.
        tokens: VDI -> highest fencing token. `tokens_lost`: that log is damaged.
        quarantined: names of the copies in quarantine, in order.
        shards: its shards, which are mostly of other nodes' objects.
    """

    def __init__(self, path: Path, disk: ReadOnlyDisk, block: Superblock) -> None:
        """Read the logs and the names of all objects (OSError); use `open`."""
        self.path = path
        self.superblock = block
        self._disk = disk
        self.shards = ShardFiles(path, disk, cluster_hash(block.cluster))
        self.tokens, self.tokens_lost = TokenLog(disk, DiskHealth()).read()
        self.quarantined = sorted(disk.listdir("quarantine"))
        # The superblock may be borrowed from a node with the other engine.
        has_tables = "tables" in disk.listdir("") and disk.listdir("tables")
        has_store = block.has_segments or has_tables
        self._records = (
            SegmentRecords(disk, has_lost_log=LOST_LOG in block.lost) if has_store else None
        )
        self.clean = bool(block.ended) if self._records else stopped_cleanly(disk)
        # The old logs go with the last file.
        has_files = not self._records or next(names.object_files(disk), None) is not None
        self._files = files = ObjectFiles(disk, block) if has_files else None
        self.marked, self.marks_lost = (files.marked, files.marks_lost) if files else (set(), False)
        if self._records:
            self.marked = {oid for oid in self.marked if files and oid in files}
            self.marked |= self._records.suspects()
            self.quarantined = self._records.quarantined(self.quarantined)

    @classmethod
    @contextmanager
    def open(cls, path: Path) -> Iterator[Self]:
        """Open a directory for as long as the block runs.

        Raises:
            WrongClusterError: it is not a data directory, or has another format.
            UsageError: it is not there, or a daemon has it open.
            CorruptError: its superblock is damaged.
            DiskError: it cannot be read.
        """
        try:
            disk = ReadOnlyDisk(path)
        except FileNotFoundError as error:
            raise UsageError(f"there is no directory {path}") from error
        except NotADirectoryError as error:
            raise UsageError(f"{path} is not a directory") from error
        except OSError as error:
            raise disk_error(error, str(path)) from error
        with ExitStack() as stack:
            try:
                stack.callback(disk.close_if_open, _lock(disk, path))
                try:
                    block = superblock.read(disk)
                except (WrongClusterError, CorruptError) as error:
                    raise type(error)(f"{path}: {error}") from error
                if block is None:
                    raise WrongClusterError(f"{path} is not a sheepfs data directory")
                directory = cls(path, disk, block)
            except OSError as error:
                raise disk_error(error, str(path)) from error
            yield directory

    @property
    def unlisted(self) -> dict[str, str]:
        """Directories, and files of the segment store, that cannot be read in full, and why."""
        return self._disk.unlisted | (self._records.damage if self._records else {})

    def oids(self) -> list[int]:
        """Return the ids of all objects in order."""
        return sorted({oid for part in (self._files, self._records) if part for oid in part.oids()})

    def __contains__(self, oid: int) -> bool:
        return bool(self.copies(oid))

    def copies(self, oid: int) -> list[StoredCopy]:
        """Read the header and table of every copy with this id; more than one is rare."""
        if self._files and oid in self._files:
            return self._files.copies(oid)
        return self._records.copies(oid) if self._records else []

    def blocks(self, copy: StoredCopy, numbers: Iterable[int]) -> dict[int, memoryview]:
        """Read own or inherited blocks, unchecked; `numbers` must be sorted.

        Leaves out packed ones, those whose file is gone, and those that the disk refuses.
        """
        files, records, wanted = self._files, self._records, list(numbers)
        if not (files and copy.oid in files):
            return records.blocks(copy, wanted) if records else {}
        found = files.blocks(copy, wanted)
        return records.with_staged(copy, wanted, found) if records else found

    def verify(self, copy: StoredCopy) -> list[int]:
        """Read all data of a copy whose table is good; return the blocks that do not match it."""
        table, packed = copy.table or (), copy.packed()
        wanted = [i for i, entry in enumerate(table) if entry and i not in packed]
        bad: list[int] = []
        for start in range(0, len(wanted), _STEP):
            part = wanted[start : start + _STEP]
            found = self.blocks(copy, part)
            bad += [i for i in part if i not in found or block_sum(found[i]) != table[i]]
        return bad


def _lock(disk: ReadOnlyDisk, path: Path) -> int:
    """Keep daemons away; a directory without a lock file was never opened by one, or is a copy."""
    try:
        return disk.lock(superblock.LOCK)
    except FileNotFoundError:
        return -1
    except BlockingIOError as error:
        raise UsageError(
            f"{path} is in use: a storage daemon runs there. Stop it first; a running cluster is"
            " checked with sheepctl vdi check and sheepctl cluster check"
        ) from error
