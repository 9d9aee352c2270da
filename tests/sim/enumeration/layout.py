"""What a data directory holds, and how to damage one with object files."""

from __future__ import annotations

from collections.abc import Callable
from enum import Enum, auto
from typing import NamedTuple

from offline.rescuing import salvage_of

from fakes.drive import Drive
from fakes.faulty_disk import BLOCK, FaultyDisk
from sheepfs.core.geometry import is_map_object
from sim.directories import copy_of, put_file, remove_file
from storaged.store import intent_format
from storaged.store.format import META_OFFSET

TARGET = 1
"""The block of each data object that is damaged, unless all of it is."""
_TABLE = META_OFFSET + BLOCK
_PAYLOAD = 3 * BLOCK
"""Where a small shard's payload begins."""
_RECORDS = ("sheepfs.json", "tokens.log", "dirty.log", "index", "tmp/running.index", "tmp/changes")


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


def _objects(disk):
    return _below(disk, "objects")


def _data(disk):
    return [path for path in _objects(disk) if not is_map_object(_oid(path))]


def _maps(disk):
    return [path for path in _objects(disk) if is_map_object(_oid(path))]


def _shards(disk):
    return _below(disk, "packs")


def _log(disk):
    return list(filter(disk.exists, [intent_format.NAME]))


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


def _roll_back(disk, path, earlier):
    if earlier.exists(path):
        put_file(disk, path, earlier)


def _lose_write(disk, path, earlier):
    if TARGET in disk.blocks_of(path):
        old = _read(earlier, path, TARGET * BLOCK) if earlier.exists(path) else bytes(BLOCK)
        disk.replace_block(path, TARGET, old)


def _flip_logged_data(disk, path, _):
    for number in disk.blocks_of(path):
        block = _read(disk, path, number * BLOCK)
        if block != bytes(BLOCK) and not block.startswith(b"SHEEP"):
            disk.rot(path, number * BLOCK + 100)


def _flip_frames(disk, path, _):
    """Damage one of the two headers of each frame."""
    places = {_read(disk, path, n * BLOCK): n for n in sorted(disk.blocks_of(path))}
    for block, number in places.items():
        if block.startswith(intent_format.MAGIC):
            disk.rot(path, number * BLOCK + 20)


def _restore_directory(disk, earlier):
    vars(disk).update(vars(copy_of(earlier)))


def _empty(disk, _):
    vars(disk).update(vars(FaultyDisk()))


_AT = TARGET * BLOCK + 100
DAMAGES = {
    "none": Damage(lambda disk, earlier: None, while_running=True),
    "flip-data": Damage(_flip(_data, _AT), Reach.TARGET, while_running=True),
    "flip-table": Damage(_flip(_data, _TABLE + 8 * TARGET), Reach.ALL, while_running=True),
    "flip-header": Damage(_flip(_data, META_OFFSET + 25), Reach.ALL, while_running=True),
    "flip-sources": Damage(_flip(_data, META_OFFSET + 512 + TARGET), Reach.ALL),
    "flip-map": Damage(_flip(_maps, 1), Reach.ALL, while_running=True),
    "flip-map-header": Damage(_flip(_maps, META_OFFSET + 25), Reach.ALL),
    "flip-log-data": Damage(_each(_log, _flip_logged_data), Reach.ALL, needs_crash=True),
    "flip-log-frames": Damage(_each(_log, _flip_frames), needs_crash=True),
    "flip-records": Damage(_flip(_records, 20)),
    "unreadable-data": Damage(_unreadable(_data, _AT), Reach.TARGET, while_running=True),
    "unreadable-header": Damage(_unreadable(_data, META_OFFSET), Reach.ALL),
    "lost-write": Damage(_each(_data, _lose_write), Reach.TARGET, while_running=True),
    "stale-objects": Damage(_each(_data, _roll_back), Reach.ALL, is_rollback=True),
    "stale-maps": Damage(_each(_maps, _roll_back), Reach.ALL, is_rollback=True),
    "stale-directory": Damage(_restore_directory, Reach.ALL, hits_shards=True, is_rollback=True),
    "missing-objects": Damage(_each(_data, _remove), Reach.ALL),
    "missing-maps": Damage(_each(_maps, _remove), Reach.ALL),
    "missing-log": Damage(_each(_log, _remove), Reach.ALL, needs_crash=True),
    "truncated-objects": Damage(_each(_data, _truncate), Reach.ALL),
    "truncated-maps": Damage(_each(_maps, _truncate), Reach.ALL),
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
    return bool(Drive(disk).objects() if Drive(disk).has_segments else _objects(disk))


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
    salvage, found = salvage_of([disk]), set()
    for oid in map(_oid, _data(disk)):
        content = salvage.object(oid).content()
        found |= {bytes(content[n * BLOCK : (n + 1) * BLOCK]) for n in range(count)}
    return found
