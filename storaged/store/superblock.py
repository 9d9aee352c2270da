"""The superblock `sheepfs.json`: which cluster and node a data directory belongs to.

Always holds:
- It is written last when a store is created, so a directory without it holds none of our data. Such
  a directory is refused unless it is empty or a half-created store.
- It is replaced as a whole, and carries a checksum. On a full disk it is overwritten instead, one
  copy after the other, so that a crash tears at most one.
- A second copy, which is never older, stands in for a damaged one. It is in `tmp/`, which older
  versions empty at startup: they do not update it, so it must not survive them.
- It gets format 8, which older versions refuse, once a segment store is complete and before it
  holds anything.
"""

from __future__ import annotations

import json
import logging
from contextlib import suppress
from dataclasses import asdict, dataclass

from xxhash import xxh3_64_hexdigest

from sheepfs.core.errors import MALFORMED, CorruptError, WrongClusterError
from sheepfs.core.quoting import cause
from sheepfs.core.timeline import Chain, Past, encode_chain, parse_chain
from storaged.store.disk import (
    Disk,
    fits,
    make_directory,
    must_succeed,
    read_if_good,
    replace_file,
    write_all,
)
from storaged.store.format import FORMAT

log = logging.getLogger(__name__)
NAME = "sheepfs.json"
SECOND = "tmp/superblock.second"
LOCK = "lock"
LOST_LOG, LOST_INDEX, LOST_SEGMENT = "log", "index", "segments/"
"""What `Superblock.lost` may name. A segment's number follows its prefix."""
WITH_LOG = 3
"""The format of a directory that is as `FORMAT` says, and has an intent log."""
WITH_PACKS = 4
"""The format of a directory whose objects may name packs, with or without an intent log."""
WITH_SEGMENTS = 8
"""The format of a directory with a segment store; fields say the rest."""
WITH_WIDE_IDS = 9
"""The same, and its objects may have ids of format 2 (sheepfs.core.geometry)."""
WITH_FENCE_RANGES = 10
"""The same, and `tokens.log` may have ranges of ids, which older versions would ignore."""
WITH_CLASS_IDS = 11
"""The same, and its objects may have ids of format 3, which name a device class."""
_NEWEST = WITH_CLASS_IDS
_DIRECTORIES = ("objects", "quarantine", "tmp")
_SKELETON = {*_DIRECTORIES, LOCK, "dirty.log", "tokens.log", "lost+found"}


@dataclass(frozen=True, slots=True)
class Superblock:
    """A data directory's identity and history.

    Attributes:
        node: None until the cluster gave an id.
        epoch: the highest epoch in which it was served, recorded with a short delay; 0: none yet,
            or written by an older version.
        ended: the last consecutive runs (incarnations) that stopped cleanly; with object files,
            valid only while the index of the last stop exists.
        log: the nonce of the intent log; 0: there is none.
        has_packs: objects may name packs.
        has_withheld: an earlier release may have tagged blocks (sheepfs.core.withheld).
        has_segments: the objects are in a segment store, or being converted to it.
        is_converting: beside the segment store there may be object files, which overrule it.
        lost: the parts of the segment store whose loss is not dealt with yet. With "log" among
            them, the node is behind.
        has_wide_ids: its cluster may issue wide layer ids.
        has_fence_ranges: `tokens.log` may have ranges of ids.
        has_class_ids: disks of its cluster may have a device class.
        chain: the timeline that `epoch` belongs to.
        written: the last epoch in which an object changed. Only a clean stop records it; else 0.
    """

    cluster: str
    uuid: str
    node: int | None = None
    epoch: int = 0
    ended: tuple[int, ...] = ()
    log: int = 0
    has_packs: bool = False
    has_withheld: bool = False
    has_segments: bool = False
    is_converting: bool = False
    lost: tuple[str, ...] = ()
    has_wide_ids: bool = False
    has_fence_ranges: bool = False
    has_class_ids: bool = False
    chain: Chain = ()
    written: int = 0

    @property
    def past(self) -> Past:
        """What the directory has been through. After a crash, any epoch may have had writes."""
        return Past(self.chain, max(self.epoch, self.written), self.written or self.epoch)

    @property
    def format(self) -> int:
        """The directory's format number."""
        if self.has_segments and self.has_class_ids:
            return WITH_CLASS_IDS
        if self.has_segments and self.has_fence_ranges:
            return WITH_FENCE_RANGES
        if self.has_segments:
            return WITH_WIDE_IDS if self.has_wide_ids else WITH_SEGMENTS
        return WITH_PACKS if self.has_packs else WITH_LOG if self.log else FORMAT


def _checksum(fields: dict[str, object]) -> str:
    return xxh3_64_hexdigest(json.dumps(fields, sort_keys=True).encode())


def _encode(superblock: Superblock) -> bytes:
    fields: dict[str, object] = {"format": superblock.format, **asdict(superblock)}
    del fields["has_wide_ids"], fields["has_fence_ranges"], fields["has_class_ids"]
    if not fields.pop("has_segments"):
        del fields["has_withheld"], fields["has_packs"]
    if not superblock.log:
        del fields["log"]
    if not superblock.is_converting:
        del fields["is_converting"]
    if not superblock.lost:
        del fields["lost"]
    if not superblock.written:
        del fields["written"]
    if fields.pop("chain"):
        fields["timelines"] = encode_chain(superblock.chain)
    fields["check"] = _checksum(fields)
    return json.dumps(fields, indent=1).encode() + b"\n"


def write(disk: Disk, superblock: Superblock) -> None:
    """Replace both copies of the superblock durably (OSError)."""
    for path in (SECOND, NAME):
        if not fits(replace_file, disk, path, _encode(superblock)):
            _overwrite(disk, path, _encode(superblock))


def _overwrite(disk: Disk, path: str, data: bytes) -> None:
    old = read_if_good(disk, path)
    if not old:
        replace_file(disk, path, data)
    else:
        fd = disk.open(path)
        try:
            write_all(disk, fd, data.ljust(len(old)), 0)
            must_succeed(disk.fdatasync, fd)
        finally:
            disk.close(fd)


def repair(disk: Disk, superblock: Superblock) -> None:
    """Rewrite both copies, unless both are this superblock or the disk is full (OSError)."""
    if any(read_if_good(disk, path) != _encode(superblock) for path in (SECOND, NAME)):
        fits(write, disk, superblock)


def read(disk: Disk) -> Superblock | None:
    """Read the superblock; None if there is none. Nothing is changed.

    Raises:
        WrongClusterError: the directory was made by a version with another format.
        CorruptError: both copies are damaged.
        OSError: the disk failed.
    """
    try:
        return _decode(_read_start(disk, NAME))
    except FileNotFoundError:
        return None
    except (CorruptError, OSError) as error:
        with suppress(CorruptError, OSError):
            second = _decode(_read_start(disk, SECOND))
            log.error("%s is unusable, so its second copy is used: %s", NAME, error)
            return second
        raise


def _read_start(disk: Disk, path: str) -> bytes:
    """Read far more than a superblock holds, but not all of a large file in its place."""
    fd = disk.open(path)
    try:
        disk.drop_cache(fd)  # It may have what a failed sync never wrote (I5).
        data = b""
        while len(data) < 1 << 20 and (piece := disk.pread(fd, 1 << 20, len(data))):
            data += piece
        return data
    finally:
        disk.close(fd)


def _decode(data: bytes) -> Superblock:
    try:
        fields = json.loads(data)
        found = int(fields["format"])
        # Another format may have another checksum, but one flipped bit also makes a 3 of a 2.
        check = fields.pop("check", None)
        others = set(range(FORMAT, _NEWEST + 1)) - {found}
        if any(check == _checksum(fields | {"format": other}) for other in others):
            raise CorruptError(f"{NAME}: the checksum does not match format {found}")
        if found > _NEWEST:
            raise WrongClusterError(
                f"the data directory has format {found}; this version knows up to {_NEWEST}"
            )
        if found < WITH_SEGMENTS and found not in (FORMAT, WITH_LOG, WITH_PACKS):
            raise WrongClusterError(
                f"the data directory has format {found}, which was never released: let a daemon of"
                " commit 483db170 convert it first"
            )
        if check != _checksum(fields):
            raise CorruptError(f"{NAME}: the checksum does not match")
        node = fields["node"]
        return Superblock(
            str(fields["cluster"]),
            str(fields["uuid"]),
            None if node is None else int(node),
            int(fields.get("epoch", 0)),
            tuple(int(run) for run in fields.get("ended", ())),
            int(fields["log"] if found == WITH_LOG else fields.get("log", 0)),
            bool(fields["has_packs"]) if found >= WITH_SEGMENTS else found == WITH_PACKS,
            bool(fields.get("has_withheld")),
            found >= WITH_SEGMENTS,
            bool(fields.get("is_converting")),
            tuple(map(str, fields.get("lost", ()))),
            found >= WITH_WIDE_IDS,
            found >= WITH_FENCE_RANGES,
            found >= WITH_CLASS_IDS,
            parse_chain(fields.get("timelines")),
            int(fields.get("written", 0)),
        )
    except MALFORMED as error:
        raise CorruptError(f"{NAME} is damaged: {cause(error)}") from error


def check_vacant(disk: Disk) -> None:
    """Refuse a directory that holds anything but what a half-made store leaves.

    Raises WrongClusterError: there is something else in it.
    """
    foreign = set(disk.listdir("")) - _SKELETON
    if not foreign and "objects" in disk.listdir(""):
        foreign = set(disk.listdir("objects"))
    if foreign:
        raise WrongClusterError(
            f"the directory holds {sorted(foreign)[0]!r} and no {NAME}: it is not an empty"
            " directory and not a data directory of sheepfs"
        )


def make_directories(disk: Disk) -> None:
    """Make the directories of a store (OSError)."""
    made = [make_directory(disk, name) for name in _DIRECTORIES]
    if any(made):
        disk.fsync_dir("")
