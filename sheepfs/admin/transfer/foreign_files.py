"""Released helpers for image files that sheepfs itself no longer calls, and names that moved."""

from __future__ import annotations

import os
from contextlib import ExitStack

import trio

from sheepfs.admin.transfer.files import (
    STREAM,
    absolute,
    check_stdout,
    check_target,
    file_errors,
    is_seekable,
    new_file,
    open_input,
    read_at,
    read_stream,
    spool,
    spool_directory,
    spool_file,
    write_all,
    write_at,
    write_file,
)
from sheepfs.admin.transfer.image_formats import DESCRIPTOR, FORMATS, HEAD, identify, kind_by_name
from sheepfs.admin.transfer.qemu import qemu_img
from sheepfs.admin.transfer.sources import FileRange, Source
from sheepfs.admin.transfer.unpacking import Unpacker, naming
from sheepfs.core.errors import UsageError

__all__ = [
    "FORMATS", "STREAM", "absolute", "check_foreign", "check_stdout", "check_target", "convert",
    "file_errors", "format_of", "guess_format", "is_seekable", "new_file", "open_input",
    "qemu_img", "read_at", "read_stream", "spool", "spool_directory", "spool_file", "write_all",
    "write_at", "write_file",
]  # fmt: skip


def format_of(start: bytes) -> str:
    """Return the format that an image's first bytes suggest; empty for raw."""
    kind = "vdi" if start.startswith(b"<<<") else identify(start).replace(DESCRIPTOR, "vmdk")
    return kind if kind in FORMATS and kind != "raw" else ""


def guess_format(path: str, fd: int) -> str:
    """Return the format of a disk image by its name; refuse a raw one that looks like another."""
    if (named := kind_by_name(path)) in FORMATS:
        return named
    if is_seekable(fd) and (name := format_of(os.pread(fd, HEAD, 0))):
        raise UsageError(
            f"{path} looks like {name}: say --format {name}, or --format raw to take its"
            " bytes as they are"
        )
    return "raw"


async def check_foreign(path: str, image_format: str) -> None:
    """Refuse an image that refers to other files: it could expose any file on this host."""
    with open_input(path) as fd, naming(path), ExitStack() as files:
        source = Source(path, FileRange(fd, 0, os.lseek(fd, 0, os.SEEK_END)))
        pieces = Unpacker(files, image_format).pieces(source, None, None)
        await trio.to_thread.run_sync(next, pieces, None)


async def convert(source: str, from_format: str, target: str, to_format: str) -> None:
    """Convert a disk image; zeros become holes. Nothing of it is durable yet."""
    await qemu_img(
        *("convert", "-f", from_format, "-O", to_format),
        *(absolute(source), absolute(target)),
    )
