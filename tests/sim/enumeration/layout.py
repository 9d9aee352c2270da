"""What a data directory holds, and how to damage what lies beside its segment store."""

from __future__ import annotations

from collections.abc import Callable
from enum import Enum, auto
from typing import NamedTuple

from fakes.drive import Drive
from fakes.faulty_disk import BLOCK, FaultyDisk
from sim.directories import copy_of, put_file, remove_file
from storaged.legacy.headers import META_OFFSET

TARGET = 1
"""The block of each data object that is damaged, unless all of it is."""
_PAYLOAD = 3 * BLOCK
"""Where a small shard's payload begins."""
_RECORDS = ("sheepfs.json", "tokens.log")


class Reach(Enum):
    """What a damaged node can no longer supply of its replicas."""

    NOTHING = auto()
    TARGET = auto()
    ALL = auto()


class Damage(NamedTuple):
    """A kind of damage.

    Attributes:
        apply: takes the disk, and an earlier copy of it.
        hits_shards: the node's shards are damaged too.
        is_rollback: what is left is consistent in itself, and only outdated.
        is_evident: files are gone, which a node can see without reading any.
        while_running: it can happen under a running daemon.
        needs_crash: it hits what only a crash leaves.
        may_be_fatal: the daemon may refuse the directory, which the operator then empties.
        second: what happens to the disk of another node.
    """

    apply: Callable[[FaultyDisk, FaultyDisk], None]
    reach: Reach = Reach.NOTHING
    hits_shards: bool = False
    is_rollback: bool = False
    is_evident: bool = False
    while_running: bool = False
    needs_crash: bool = False
    may_be_fatal: bool = False
    second: Callable[[FaultyDisk, FaultyDisk], None] | None = None


def _below(disk, directory):
    return disk.paths(directory) if disk.exists(directory) else []


def _oid(path):
    return int(path.rpartition("/")[2][:16], 16)


def _shards(disk):
    return _below(disk, "packs")


def _records(disk):
    return list(filter(disk.exists, _RECORDS))


def _read(disk, path, offset, length=BLOCK):
    fd = disk.open(path)
    try:
        return disk.pread(fd, length, offset)
    finally:
        disk.close(fd)


def _each(files, change):
    def apply(disk, earlier):
        for path in files(disk):
            change(disk, path, earlier)

    return apply


def _flip(files, offset):
    return _each(files, lambda disk, path, _: disk.rot(path, offset))


def _unreadable(files, offset):
    return _each(files, lambda disk, path, _: disk.make_unreadable(path, offset))


def _remove(disk, path, _):
    remove_file(disk, path)


def _truncate(disk, path, _):
    put_file(disk, path, None)


def _restore_directory(disk, earlier):
    vars(disk).update(vars(copy_of(earlier)))


def _empty(disk, _):
    vars(disk).update(vars(FaultyDisk()))


UNPOLLED = "stale-unpolled"
"""The directory goes back by less than the leader's poll of log positions lags."""
DAMAGES = {
    "none": Damage(lambda disk, earlier: None, while_running=True),
    "flip-records": Damage(_flip(_records, 20)),
    "stale-directory": Damage(_restore_directory, Reach.ALL, hits_shards=True, is_rollback=True),
    UNPOLLED: Damage(_restore_directory, Reach.ALL, hits_shards=True, is_rollback=True),
    "empty-drive": Damage(_empty, Reach.ALL, hits_shards=True, is_evident=True),
    "flip-shard": Damage(_flip(_shards, _PAYLOAD + 100), hits_shards=True, while_running=True),
    "flip-shard-header": Damage(_flip(_shards, 100), hits_shards=True, while_running=True),
    "flip-two-shards": Damage(
        _flip(_shards, _PAYLOAD + 100),
        hits_shards=True,
        while_running=True,
        second=_flip(_shards, _PAYLOAD + 2 * BLOCK + 100),
    ),
    "unreadable-shard": Damage(_unreadable(_shards, _PAYLOAD), hits_shards=True),
    "missing-shards": Damage(_each(_shards, _remove), hits_shards=True, is_evident=True),
    "truncated-shards": Damage(_each(_shards, _truncate), hits_shards=True),
}


def has_replicas(disk: FaultyDisk) -> bool:
    return Drive(disk).has_segments and bool(Drive(disk).objects())


def shards_on(disk: FaultyDisk) -> dict[tuple[int, int], bytes | None]:
    """Return (pack, slot) -> content of each shard; None if it cannot be read."""
    found = {}
    for path in _shards(disk):
        name = _oid(path), int(path.rpartition(".")[2])
        try:
            found[name] = _read(disk, path, 0, META_OFFSET)
        except OSError:
            found[name] = None
    return found


def blocks_on(disk: FaultyDisk, count: int) -> set[bytes]:
    """Return what a disk can supply by itself of the first blocks of all data objects."""
    if Drive(disk).has_segments:
        with Drive(disk).view() as view:
            read = (block for oid in view.oids() for block in view.blocks(oid, range(count)))
            return {bytes(block) for block in read if not isinstance(block, Exception)}
    return set()
