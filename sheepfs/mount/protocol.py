"""The kernel's FUSE protocol, as far as the mount answers it: bytes to values and back, no I/O.

Always holds:
- A reply to the kernel has exactly the length that its operation asks for; the kernel refuses
  any other with EINVAL and the request would hang.
- Nothing here trusts a length: a request too short for its operation raises ProtocolError.
Source: include/uapi/linux/fuse.h, protocol 7.31 to 7.45; fields are host-endian (little here).
"""

from __future__ import annotations

import os
import struct
from collections.abc import Callable
from enum import IntEnum, IntFlag
from functools import partial
from typing import NamedTuple

from sheepfs.core.backend import Capacity
from sheepfs.core.errors import ProtocolError
from sheepfs.core.names import MAX_NAME_BYTES
from sheepfs.core.wire import Buffer

MAX_WRITE = 1 << 20
"""Bytes of one READ or WRITE request. It must never decrease: a mount keeps what its first process
agreed on with the kernel, whatever version takes over."""
MAX_PAGES = MAX_WRITE // os.sysconf("SC_PAGE_SIZE")
MAX_BACKGROUND = 2048
"""Asynchronous requests in flight, of all files together. QEMU submits up to 1,024 for each disk.
Each write keeps its data in memory, so the limit rises only when needed (queue_limit.py)."""
CONGESTION_THRESHOLD = MAX_BACKGROUND * 3 // 4
RECEIVE_BUFFER = MAX_WRITE + (64 << 10)
"""Bytes that the largest request fits in; reading the device with less loses the request."""


class Op(IntEnum):
    """Operations that the mount must know by name."""

    FORGET = 2
    UNLINK = 10
    RENAME = 12
    OPEN = 14
    READ = 15
    WRITE = 16
    STATFS = 17
    RELEASE = 18
    FSYNC = 20
    GETXATTR = 22
    FLUSH = 25
    INIT = 26
    READDIR = 28
    GETLK = 31
    SETLK = 32
    SETLKW = 33
    CREATE = 35
    INTERRUPT = 36
    DESTROY = 38
    IOCTL = 39
    BATCH_FORGET = 42
    FALLOCATE = 43
    READDIRPLUS = 44
    RENAME2 = 45
    LSEEK = 46
    COPY_FILE_RANGE = 47
    COPY_FILE_RANGE_64 = 53


class InitFlag(IntFlag):
    """Capabilities of INIT; bits from 32 on travel in `flags2`."""

    ASYNC_READ = 1 << 0
    POSIX_LOCKS = 1 << 1
    ASYNC_DIO = 1 << 15
    MAX_PAGES = 1 << 22
    INIT_EXT = 1 << 30
    DIRECT_IO_ALLOW_MMAP = 1 << 36
    HAS_RESEND = 1 << 39


class OpenFlag(IntFlag):
    """Flags of an OPEN or CREATE reply."""

    DIRECT_IO = 1 << 0
    PARALLEL_DIRECT_WRITES = 1 << 6


class LockType(IntEnum):
    """Type of a byte-range lock."""

    READ = 0
    WRITE = 1
    UNLOCK = 2


class FallocateMode(IntFlag):
    """Modes of fallocate(2) that the kernel passes on."""

    KEEP_SIZE = 0x01
    PUNCH_HOLE = 0x02
    ZERO_RANGE = 0x10


class Seek(IntEnum):
    """`whence` of LSEEK; the kernel handles all others."""

    DATA = 3
    HOLE = 4


NO_REPLY = frozenset({Op.FORGET, Op.BATCH_FORGET, Op.INTERRUPT, Op.DESTROY})
"""Requests that are not answered."""
_INTERRUPT_BIT = 1
"""Requests have even numbers; with this bit, it is the number of an INTERRUPT about one."""
RESENT = 1 << 63
"""In a request's number: the kernel sends it again; it may have been carried out before."""
IN_HEADER = struct.Struct("<IIQQIIIHH")
"""len, opcode, unique, nodeid, uid, gid, pid, total_extlen, padding."""
IN_ADDRESS = struct.Struct("<4xIQQ")
"""Of that header: operation, number of the request, node."""
IN_LENGTH = struct.Struct("<I")
IN_HEADER_SIZE = IN_HEADER.size
_PROCESS = struct.Struct("<I")
_PROCESS_AT = 32
"""Where the header of a request has the id of the process."""
OUT_HEADER = struct.Struct("<IiQ")
"""len, -errno, unique."""
OUT_HEADER_SIZE = OUT_HEADER.size

TRANSFER = struct.Struct("<QQIIQII")
"""READ and WRITE: fh, offset, size, read/write flags, lock owner, open flags, padding."""
WRITE_DATA = IN_HEADER_SIZE + TRANSFER.size
"""Where a WRITE request's data starts."""
_FALLOCATE = struct.Struct("<QQQII")
_LSEEK = struct.Struct("<QQII")
_COPY_RANGE = struct.Struct("<QQQQQQQ")
_LK = struct.Struct("<QQQQIIII")
_FLUSH = struct.Struct("<QIIQ")
_FH = struct.Struct("<Q")
_IOCTL = struct.Struct("<QIIQII")
_IOCTL_OUT = struct.Struct("<iIII")
"""The call's result, flags, numbers of iovecs; what the call gives back follows."""
DIRECT_IO_LIMITS = 0x800C581E
"""ioctl XFS_IOC_DIOINFO: _IOR('X', 30, three u32): alignment in memory, least and greatest size of
direct I/O, in bytes. QEMU asks it of any file. Source: QEMU, block/file-posix.c."""
_DIRECT_IO_LIMITS = struct.Struct("<III")
_UNIQUE = struct.Struct("<Q")
_FLAGS = struct.Struct("<I")
_READDIR_SIZE = struct.Struct("<I")
_READDIR_SIZE_AT = IN_HEADER_SIZE + 16
_GETXATTR_NAME_AT = IN_HEADER_SIZE + 8

_U64 = struct.Struct("<Q")
_FILE_LOCK = struct.Struct("<QQII")
STATFS_BLOCK = 4096
_STATFS_OUT = struct.Struct("<QQQ16xIII28x")
"""Blocks in all, free and available; the size of a block, the longest name, the size again."""
_WRITE_OUT = struct.Struct("<II")
_INVAL_INODE_OUT = struct.Struct("<Qqq")
_NOTIFY_INVAL_INODE = 2
_NOTIFY_RESEND = 7
_OPEN_OUT = struct.Struct("<QIi")
_ENTRY_OUT_SIZE = 128
_INIT_IN_FLAGS = struct.Struct("<IIII")
"""major, minor, max_readahead, flags."""
_INIT_OUT = struct.Struct("<IIIIHHIIHHI")
"""major, minor, max_readahead, flags, max_background, congestion, max_write, time_gran,
max_pages, map_alignment, flags2; 28 unused bytes follow."""
_MAX_WRITE = struct.Struct("<I")
_MAX_WRITE_AT = OUT_HEADER_SIZE + 20


class Fallocate(NamedTuple):
    """FALLOCATE; offset and length in bytes."""

    fh: int
    offset: int
    length: int
    mode: int


class Lseek(NamedTuple):
    """LSEEK; offset in bytes."""

    fh: int
    offset: int
    whence: int


class CopyRange(NamedTuple):
    """COPY_FILE_RANGE and COPY_FILE_RANGE_64; offsets and length in bytes."""

    source_fh: int
    source_offset: int
    target_node: int
    target_fh: int
    target_offset: int
    length: int
    flags: int


class LockRequest(NamedTuple):
    """GETLK, SETLK, SETLKW. `end` is the last byte locked, not the one after it."""

    fh: int
    owner: int
    start: int
    end: int
    type: int
    pid: int


class Flush(NamedTuple):
    """FLUSH: one close(2) of a process; `owner` identifies the process's POSIX locks."""

    fh: int
    owner: int


class Opened(NamedTuple):
    """What a reply to OPEN or CREATE opened."""

    fh: int
    flags: int


def _unpack(layout: struct.Struct, request: Buffer) -> tuple[int, ...]:
    if len(request) < IN_HEADER_SIZE + layout.size:
        raise ProtocolError(f"FUSE request of {len(request)} bytes is too short")
    return layout.unpack_from(request, IN_HEADER_SIZE)


def decode_fallocate(request: Buffer) -> Fallocate:
    """Decode a FALLOCATE request. Raises ProtocolError if it is too short."""
    return Fallocate._make(_unpack(_FALLOCATE, request)[:4])


def decode_lseek(request: Buffer) -> Lseek:
    """Decode an LSEEK request. Raises ProtocolError if it is too short."""
    return Lseek._make(_unpack(_LSEEK, request)[:3])


def decode_copy_range(request: Buffer) -> CopyRange:
    """Decode either COPY_FILE_RANGE request. Raises ProtocolError if it is too short."""
    return CopyRange._make(_unpack(_COPY_RANGE, request))


def decode_lock(request: Buffer) -> LockRequest:
    """Decode GETLK, SETLK or SETLKW. Raises ProtocolError if it is too short."""
    return LockRequest._make(_unpack(_LK, request)[:6])


def decode_flush(request: Buffer) -> Flush:
    """Decode a FLUSH request. Raises ProtocolError if it is too short."""
    fh, _, _, owner = _unpack(_FLUSH, request)
    return Flush(fh, owner)


def decode_ioctl(request: Buffer) -> int:
    """Return the command of an IOCTL request. Raises ProtocolError if it is too short."""
    return _unpack(_IOCTL, request)[2]


def encode_direct_io_limits(unique: int, least: int, greatest: int) -> bytes:
    """Return the reply to an IOCTL of `DIRECT_IO_LIMITS`, in bytes."""
    limits = _DIRECT_IO_LIMITS.pack(least, least, greatest)
    return encode_reply(unique, _IOCTL_OUT.pack(0, 0, 0, 0) + limits)


def asks_for_capabilities(request: Buffer) -> bool:
    """Return whether a GETXATTR request is about the file's capabilities."""
    return request[_GETXATTR_NAME_AT:] == b"security.capability\0"


def decode_fh(request: Buffer) -> int:
    """Return the file handle of a request that starts with one (FSYNC, RELEASE)."""
    return _unpack(_FH, request)[0]


def decode_read_size(request: Buffer) -> int:
    """Return how many bytes a READ asks for."""
    return _unpack(TRANSFER, request)[2]


def decode_interrupt(request: Buffer) -> int:
    """Return the number of the request that an INTERRUPT is about."""
    return _unpack(_UNIQUE, request)[0]


def decode_init_flags(request: Buffer) -> InitFlag:
    """Return the capabilities that the kernel offers in its INIT request."""
    _, _, _, flags = _unpack(_INIT_IN_FLAGS, request)
    if flags & InitFlag.INIT_EXT and len(request) >= IN_HEADER_SIZE + 20:
        flags |= int.from_bytes(request[IN_HEADER_SIZE + 16 : IN_HEADER_SIZE + 20], "little") << 32
    return InitFlag(flags)


def limit_readdir(request: bytearray, limit_bytes: int) -> None:
    """Lower the reply size that a READDIR or READDIRPLUS request allows, in place."""
    if len(request) < _READDIR_SIZE_AT + _READDIR_SIZE.size:
        raise ProtocolError(f"FUSE request of {len(request)} bytes is too short")
    (size,) = _READDIR_SIZE.unpack_from(request, _READDIR_SIZE_AT)
    _READDIR_SIZE.pack_into(request, _READDIR_SIZE_AT, min(size, limit_bytes))


def encode_reply(unique: int, payload: Buffer = b"") -> bytes:
    """Return a successful reply."""
    return OUT_HEADER.pack(OUT_HEADER_SIZE + len(payload), 0, unique) + payload


def encode_error(unique: int, code: int) -> bytes:
    """Return a reply that fails with errno `code` (0: succeeds with no payload)."""
    return OUT_HEADER.pack(OUT_HEADER_SIZE, -code, unique)


_WRITTEN = struct.Struct("<IiQI4x")
encode_written: Callable[[int, int], bytes] = partial(_WRITTEN.pack, _WRITTEN.size, 0)
"""Returns the reply to a WRITE, for the request's number and the bytes written."""


def pack_statfs(capacity: Capacity) -> bytes:
    """Return the payload of a STATFS reply.

    As with a reserve, not all that is free is available: writes fail once one node is full.
    """
    sizes = capacity.total, capacity.free, min(capacity.free, capacity.available)
    blocks = (max(0, size) // STATFS_BLOCK for size in sizes)
    return _STATFS_OUT.pack(*blocks, STATFS_BLOCK, MAX_NAME_BYTES, STATFS_BLOCK)


def pack_offset(offset: int) -> bytes:
    """Return the payload of an LSEEK reply."""
    return _U64.pack(offset)


def pack_copied(copied: int) -> bytes:
    """Return the payload of a COPY_FILE_RANGE reply, which has 32 bits for the length."""
    return _WRITE_OUT.pack(copied, 0)


def pack_copied_64(copied: int) -> bytes:
    """Return the payload of a COPY_FILE_RANGE_64 reply (protocol 7.45)."""
    return _U64.pack(copied)


def encode_changed(node: int) -> bytes:
    """Return the notification that makes the kernel ask again for a file's attributes.

    Negative offset: the attributes alone, no cached data. Notifications have number 0, and their
    kind stands where a reply has its error.
    """
    size = OUT_HEADER_SIZE + _INVAL_INODE_OUT.size
    return OUT_HEADER.pack(size, _NOTIFY_INVAL_INODE, 0) + _INVAL_INODE_OUT.pack(node, -1, 0)


def encode_resend() -> bytes:
    """Return the notification that makes the kernel resend unanswered requests (6.9)."""
    return OUT_HEADER.pack(OUT_HEADER_SIZE, _NOTIFY_RESEND, 0)


def encode_interrupt_reply(unique: int, code: int) -> bytes:
    """Return the reply to an INTERRUPT about a request, whether or not there was one.

    It leaves the request as it is, and fails with ENOENT unless the request waits for its reply.
    With `code` EAGAIN, an INTERRUPT that was sent is sent again.
    Source: fs/fuse/dev.c, fuse_dev_do_write.
    """
    return encode_error(unique | _INTERRUPT_BIT, code)


def decode_thread(request: Buffer) -> int:
    """Return the id of the thread that asks; 0 if it is outside the mount's pid namespace."""
    thread: int = _PROCESS.unpack_from(request, _PROCESS_AT)[0]
    return thread


def set_process(request: bytearray, number: int) -> None:
    """Put a number in place of the id of the process that asks."""
    _PROCESS.pack_into(request, _PROCESS_AT, number)


def allow_existing(request: bytearray) -> None:
    """Let a CREATE request open a file that exists, in place."""
    (flags,) = _FLAGS.unpack_from(request, IN_HEADER_SIZE)
    _FLAGS.pack_into(request, IN_HEADER_SIZE, flags & ~os.O_EXCL)


def pack_lock(start: int, end: int, kind: LockType, pid: int) -> bytes:
    """Return the payload of a GETLK reply: the lock in the way, or one of type UNLOCK."""
    return _FILE_LOCK.pack(start, end, kind, pid)


def amend_init(reply: bytearray, offered: InitFlag) -> None:
    """Make libfuse's INIT reply ask for what the data path wants and the kernel offers, in place.

    Args:
        reply: the whole reply with its header.
        offered: what the kernel's request offered.

    Raises:
        ProtocolError: not an INIT reply of protocol 7.23 or later.
    """
    if len(reply) < OUT_HEADER_SIZE + _INIT_OUT.size:
        raise ProtocolError(f"INIT reply of {len(reply)} bytes is too short")
    major, minor, readahead, flags, _, _, _, gran, _, align, flags2 = _INIT_OUT.unpack_from(
        reply, OUT_HEADER_SIZE
    )
    wanted = (
        InitFlag.ASYNC_READ
        | InitFlag.POSIX_LOCKS
        | InitFlag.ASYNC_DIO
        | InitFlag.MAX_PAGES
        | InitFlag.DIRECT_IO_ALLOW_MMAP
    ) & offered
    if wanted >> 32:
        wanted |= InitFlag.INIT_EXT
    _INIT_OUT.pack_into(
        reply,
        OUT_HEADER_SIZE,
        major,
        minor,
        readahead,
        flags | (wanted & 0xFFFFFFFF),
        MAX_BACKGROUND,
        CONGESTION_THRESHOLD,
        MAX_WRITE,
        gran,
        MAX_PAGES,
        align,
        flags2 | (wanted >> 32),
    )


def limit_writes(reply: bytearray) -> None:
    """Make libfuse's INIT reply allow no request beyond `RECEIVE_BUFFER`, in place.

    The kernel refuses a buffer that the largest write would not fit in, even on a read-only mount.
    """
    _MAX_WRITE.pack_into(reply, _MAX_WRITE_AT, MAX_WRITE)


def amend_open(reply: bytearray, op: int) -> Opened | None:
    """Allow parallel direct writes in a reply to OPEN or CREATE that has DIRECT_IO, in place.

    Returns:
        What was opened; None if the reply is an error.
    """
    length, code, _ = OUT_HEADER.unpack_from(reply)
    if code:
        return None
    at = OUT_HEADER_SIZE + (_ENTRY_OUT_SIZE if op == Op.CREATE else 0)
    if len(reply) < at + _OPEN_OUT.size or length != len(reply):
        raise ProtocolError(f"reply of {len(reply)} bytes to {Op(op).name} is too short")
    fh, flags, backing = _OPEN_OUT.unpack_from(reply, at)
    if flags & OpenFlag.DIRECT_IO:
        # The kernel serializes synchronous writers to one file without this.
        flags |= OpenFlag.PARALLEL_DIRECT_WRITES
        _OPEN_OUT.pack_into(reply, at, fh, flags, backing)
    return Opened(fh, flags)
