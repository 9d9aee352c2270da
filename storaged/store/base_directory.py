"""What a data directory has besides its objects: its lock, identity, tokens, notes and reserve.

Always holds: one process at a time has it open, and only one that names the right cluster.
"""

from __future__ import annotations

import dataclasses
import logging
import threading
import uuid
from abc import ABC, abstractmethod
from pathlib import Path
from typing import Any, Self

from sheepfs import durable
from sheepfs.core.errors import ShortageError, UsageError, WrongClusterError
from sheepfs.core.geometry import serial_of
from storaged.store import superblock
from storaged.store.disk import (
    Disk,
    DiskHealth,
    FileDisk,
    disk_error,
    read_if_good,
    replace_file,
)
from storaged.store.object_catalog import ObjectCatalog
from storaged.store.reserve import SpaceGuard
from storaged.store.superblock import Superblock
from storaged.store.token_log import TokenLog

log = logging.getLogger(__name__)

_IN_USE = 32_768
"""Entries that the catalog keeps unpacked."""
KEPT_RUNS = 16
"""How many ended runs are remembered, in case the cluster noticed none of them."""


class Directory(ABC):
    """One open data directory.

    Attributes:
        superblock: the cluster and node that it belongs to.
    """

    path: Path
    """Its path, for messages."""
    was_clean: bool
    """The last stop was clean (or the store is new)."""
    ended: tuple[int, ...] = ()
    """Earlier runs (incarnations) of this node whose changes are all durable here: each of them,
    and every run since, stopped cleanly. Empty after an unclean stop."""
    run: int = 0
    """The run that has the store open, once it has a number. A clean stop records it."""

    def __init__(self, disk: Disk, block: Superblock, reserve_bytes: int | None) -> None:
        """Wire the parts together; use `open`."""
        self.disk = disk
        self.superblock = block
        self.health = DiskHealth()
        self.catalog = ObjectCatalog(self.health, _IN_USE)
        self._tokens = TokenLog(disk, self.health, self._allow_fence_ranges)
        self.highest_token = self._tokens.highest
        self.tokens = self._tokens.all
        self.set_token = self._tokens.set
        self.set_tokens = self._tokens.set_all
        self.repair_tokens = self._tokens.repair
        self.space = SpaceGuard(disk, reserve_bytes)
        self.health.make_room = self.space.make_room
        self._recording = threading.RLock()
        self._lock_fd = -1

    @classmethod
    def open(
        cls,
        path: Path,
        *,
        cluster: str = "",
        node_uuid: str = "",
        create: bool = False,
        disk: Disk | None = None,
        reserve_bytes: int | None = None,
        recorded: int = 0,
    ) -> Self:
        """Open a data directory. Blocks.

        Args:
            path: the directory; with `create` it is created and initialised if needed.
            cluster: id of the cluster it must belong to; "" takes any.
            node_uuid: the expected uuid, also given to a new node; "" accepts or generates any.
            disk: how to reach the directory; None uses the real file system.
            reserve_bytes: space that only logs, deletes and discards may use; None: 5 % of the
                disk, at most 1 GiB.
            recorded: the log position that the cluster has recorded for its node.

        Raises:
            WrongClusterError: it belongs to another cluster or node, is not a store, or has a newer
                format.
            UsageError: another process has it open.
            CorruptError: superblock or tokens are damaged; recreate the directory.
            DiskError, NoSpaceError: the file system refused.
        """
        try:
            if disk is None:
                if create:
                    durable.make_directories(path, 0o700)
                disk = FileDisk(path)
            lock_fd = _lock(disk, path, create)
            try:
                block = superblock.read(disk)
                made = block is None
                if block is None:
                    superblock.check_vacant(disk)
                    block = Superblock(cluster, node_uuid or uuid.uuid4().hex)
                _check_identity(block, cluster, node_uuid)
                superblock.make_directories(disk)
                store = cls(disk, block, reserve_bytes)
                try:
                    store._load(made, recorded)
                except Exception:
                    store.close(clean=False)
                    raise
            except BaseException:
                disk.close(lock_fd)
                raise
        except OSError as error:
            raise disk_error(error, str(path)) from error
        store._lock_fd = lock_fd
        store.path = path
        return store

    @staticmethod
    def cluster_of(path: Path, disk: Disk | None = None) -> str:
        """Return the id of the cluster that a directory belongs to; "" if it is not there or new.

        Raises WrongClusterError, CorruptError, DiskError as `open` does.
        """
        block = Directory.superblock_of(path, disk)
        return block.cluster if block else ""

    @staticmethod
    def superblock_of(path: Path, disk: Disk | None = None) -> Superblock | None:
        """Like `cluster_of`, for the whole superblock."""
        try:
            return superblock.read(disk or FileDisk(path))
        except FileNotFoundError:
            return None
        except OSError as error:
            raise disk_error(error, str(path)) from error

    def _record(self, **changes: Any) -> None:
        """Change fields of the superblock durably (OSError)."""
        with self._recording:
            block = dataclasses.replace(self.superblock, **changes)
            self.health.insist(superblock.write, self.disk, block)
            self.superblock = block

    @property
    def epoch(self) -> int:
        """The highest recorded epoch in which the directory was served."""
        return self.superblock.epoch

    @property
    def last_layer(self) -> int:
        """The highest layer serial of any object seen since startup; 0: none."""
        return serial_of(self.catalog.last_layer)

    def set_node_id(self, node_id: int) -> None:
        """Keep the node's id durably. Blocks. Raises UsageError (it has another), DiskError."""
        self.health.check()
        if self.superblock.node not in (None, node_id):
            raise UsageError(f"the data directory is node {self.superblock.node}, not {node_id}")
        try:
            self._record(node=node_id)
        except OSError as error:
            raise disk_error(error, superblock.NAME) from error

    def set_epoch(self, epoch: int) -> None:
        """Raise the recorded epoch durably; a lower one is ignored. Blocks.

        Raises:
            NoSpaceError: nothing changed.
            DiskError: the disk failed; the store is out of use.
        """
        self.health.check()
        if epoch <= self.epoch:
            return
        try:
            self._record(epoch=epoch)
        except OSError as error:
            raise self.health.refuse(error, superblock.NAME) from error

    def allow_packs(self) -> None:
        """Record durably that objects may name packs. Blocks. Raises NoSpaceError, DiskError."""
        if not self.superblock.has_packs:
            self._raise_format(has_packs=True)

    def allow_wide_ids(self) -> None:
        """Like `allow_packs`, for object ids of format 2."""
        if not self.superblock.has_wide_ids:
            self._raise_format(has_wide_ids=True)

    def _allow_fence_ranges(self) -> None:
        if not self.superblock.has_fence_ranges:
            self._raise_format(has_wide_ids=True, has_fence_ranges=True)

    def _raise_format(self, **changes: bool) -> None:
        self.health.check()
        try:
            self._record(**changes)
        except OSError as error:
            raise self.health.refuse(error, superblock.NAME) from error

    def note(self, name: str) -> bytes:
        """Return the last note of a name; empty if none can be read. Blocks. Raises DiskError."""
        try:
            return read_if_good(self.disk, name) or b""
        except OSError as error:
            raise disk_error(error, name) from error

    def write_note(self, name: str, data: bytes | bytearray) -> None:
        """Replace a small file beside the objects durably. Blocks.

        Raises:
            NoSpaceError: the former one is still there.
            DiskError: the disk failed; the store is out of use.
        """
        self.health.check()
        try:
            replace_file(self.disk, name, data)
        except OSError as error:
            raise self.health.refuse(error, name) from error

    def close(self, clean: bool = True) -> None:
        """Close the directory. Blocks.

        If `clean`, flush all and prepare a fast start; else leave it as a killed
        process would. Raises DiskError: the flush failed; it is closed all the same, uncleanly.
        """
        try:
            if clean:
                self._stop_cleanly()
        except ShortageError as error:
            log.warning("%s; all is flushed, but the next start is as after a crash", error)
        finally:
            self._close_parts()
            self._tokens.close()
            if self._lock_fd >= 0:
                self.disk.close(self._lock_fd)
                self._lock_fd = -1

    def _ended_with_this_run(self) -> tuple[int, ...]:
        return (*self.ended, self.run)[-KEPT_RUNS:] if self.run else self.ended

    @abstractmethod
    def _load(self, made: bool, recorded: int) -> None:
        """Load the tokens and the catalog, or complete a new directory (OSError, SheepError)."""

    @abstractmethod
    def _stop_cleanly(self) -> None: ...

    @abstractmethod
    def _close_parts(self) -> None: ...


def _lock(disk: Disk, path: Path, create: bool) -> int:
    """Take the directory's lock, without leaving a lock file in an unrelated directory."""
    if superblock.NAME not in disk.listdir(""):
        if not create:
            raise WrongClusterError(f"{path} is not a sheepfs data directory")
        superblock.check_vacant(disk)
    try:
        return disk.lock(superblock.LOCK)
    except BlockingIOError as error:
        raise UsageError(
            f"{path} is in use by another daemon, or being inspected offline"
        ) from error


def _check_identity(block: Superblock, cluster: str, node_uuid: str) -> None:
    if cluster and block.cluster != cluster:
        raise WrongClusterError(
            f"the data directory belongs to cluster {block.cluster or '(none)'}, not {cluster}"
        )
    if node_uuid and block.uuid != node_uuid:
        raise WrongClusterError(f"the data directory is node {block.uuid}, not {node_uuid}")
