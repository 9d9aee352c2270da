"""A FUSE file system that stores nothing: it answers each request as soon as it has read it.

It shows what the kernel's side of FUSE costs. Every name in it is the same file of zeros.
Source: linux, include/uapi/linux/fuse.h.
"""

from __future__ import annotations

import errno
import os
import stat
import struct
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from sheepfs.mount import mountpoint, protocol
from sheepfs.mount.protocol import Op, OpenFlag

_LOOKUP, _GETATTR = 1, 3
_ROOT, _FILE = 1, 2
_VALID_S = 3600
_ATTRIBUTES = struct.Struct("<QQ44xIIII12x")
"""inode, size, mode, links, uid, gid."""


@contextmanager
def empty_file(directory: Path, size_bytes: int) -> Iterator[Path]:
    """Mount on a directory while the block runs, and yield the file. Raises MountError."""
    device = mountpoint.mount(str(directory), allow_other=False, read_only=False)
    os.set_blocking(device, True)
    threading.Thread(target=_serve, args=(device, size_bytes), daemon=True).start()
    try:
        yield directory / "empty.raw"
    finally:
        mountpoint.unmount(str(directory))


def _serve(device: int, size_bytes: int) -> None:
    request = bytearray(protocol.RECEIVE_BUFFER)
    zeros = memoryview(bytes(protocol.MAX_WRITE))
    unpack, header = struct.Struct("<4xIQQ32xI").unpack_from, protocol.OUT_HEADER.pack
    read, write = int(Op.READ), int(Op.WRITE)
    # Reading fails once the file system is unmounted.
    with open(device, "rb", 0) as file, suppress(OSError):
        while file.readinto(request):
            op, unique, node, size = unpack(request)
            if op == read:
                os.writev(device, (header(16 + size, 0, unique), zeros[:size]))
            elif op == write:
                os.write(device, protocol.encode_written(unique, size))
            elif op == Op.INIT:
                version = struct.pack("<II56x", 7, 38)
                reply = bytearray(protocol.encode_reply(unique, version))
                protocol.amend_init(reply, protocol.decode_init_flags(request))
                os.write(device, reply)
            elif op not in (Op.FORGET, Op.BATCH_FORGET, Op.INTERRUPT):
                os.write(device, _reply(op, unique, node, size_bytes))


def _reply(op: int, unique: int, node: int, size_bytes: int) -> bytes:
    node = _FILE if op == _LOOKUP else node
    mode = (stat.S_IFDIR if node == _ROOT else stat.S_IFREG) | 0o700
    attributes = _ATTRIBUTES.pack(node, size_bytes, mode, 1, os.getuid(), os.getgid())
    payload = {
        _LOOKUP: struct.pack("<Q8xQQ8x", node, _VALID_S, _VALID_S) + attributes,
        _GETATTR: struct.pack("<Q8x", _VALID_S) + attributes,
        Op.OPEN: struct.pack("<8xI4x", OpenFlag.DIRECT_IO | OpenFlag.PARALLEL_DIRECT_WRITES),
    }.get(op)
    if payload is None:
        return protocol.encode_error(unique, errno.ENOSYS)
    return protocol.encode_reply(unique, payload)
