"""Reads and writes disk formats other than raw through qemu-nbd, without a raw copy.

Always holds:
- QEMU gets open descriptors and an explicit format. It never probes, and opens no backing file.
- Its socket has no name by the time it runs, so nobody else can connect.
- It ends with this process, even if that is killed.
"""

from __future__ import annotations

import fcntl
import json
import os
import re
import shutil
import socket
import stat
import subprocess
import tempfile
from collections.abc import AsyncIterator
from contextlib import ExitStack, asynccontextmanager
from typing import Any

import trio

from sheepfs.admin.transfer.image_formats import SECTOR, ImageError, shown
from sheepfs.admin.transfer.nbd import NbdClient, NbdError
from sheepfs.admin.transfer.unpacking import CheckedImage
from sheepfs.core.errors import SheepError
from sheepfs.runtime import syscalls

_DRIVERS = {"vhd": "vpc"}
_CREATE_OPTIONS = {"vhd": ("-o", "force_size=on")}
"""Without it the size is rounded to a geometry of cylinders."""
_NO_LOCKS = {"locking": "off"}
"""An import locks its files itself (source_locks.py), and would take QEMU's locks for a VM's."""
_ACTIVATE = 'LISTEN_PID=$$ LISTEN_FDS=1 exec "$@" 3<&0 </dev/null'
"""Socket activation: standard input becomes the listening socket."""


def require(program: str) -> None:
    """Refuse to go on without one of QEMU's programs (SheepError)."""
    if shutil.which(program) is None:
        raise SheepError(f"formats other than raw need {program}: install the package qemu-utils")


async def qemu_img(*arguments: str) -> bytes:
    """Run qemu-img; return its output. Raises SheepError with its last line."""
    require("qemu-img")
    done = await trio.run_process(
        ["qemu-img", *arguments], capture_stdout=True, capture_stderr=True, check=False
    )
    if done.returncode:
        lines = done.stderr.decode(errors="replace").strip().splitlines()
        raise SheepError(shown(lines[-1], 300) if lines else f"qemu-img: exit {done.returncode}")
    return done.stdout


class _Inherited(ExitStack):
    """The files that qemu-nbd inherits."""

    def __init__(self) -> None:
        super().__init__()
        self.fds: list[int] = []

    def path(self, fd: int) -> str:
        # Above the descriptors that the shell and socket activation use.
        self.fds.append(fcntl.fcntl(fd, fcntl.F_DUPFD_CLOEXEC, 10))
        self.callback(os.close, self.fds[-1])
        return f"/proc/self/fd/{self.fds[-1]}"

    def node(self, fd: int) -> dict[str, Any]:
        driver = "host_device" if stat.S_ISBLK(os.fstat(fd).st_mode) else "file"
        return {"driver": driver, "filename": self.path(fd)}


@asynccontextmanager
async def read_image(image: CheckedImage) -> AsyncIterator[NbdClient]:
    """Open an image for reading. Raises ImageError if QEMU cannot read it."""
    file = image.file
    is_part = file.size != os.lseek(file.fd, 0, os.SEEK_END)
    part = {"driver": "raw", "offset": file.start, "size": file.size + -file.size % SECTOR}
    options: dict[str, Any] = {"driver": _DRIVERS.get(image.format, image.format)}
    with _Inherited() as inherited:
        if image.extent_size is None:
            node = inherited.node(file.fd) | _NO_LOCKS
            options["file"] = {**part, "file": node} if is_part else node
        else:
            # QEMU opens an extent only through a descriptor. The user's own never reaches it.
            descriptor = syscalls.memfd_create("descriptor")
            inherited.callback(os.close, descriptor)
            os.write(descriptor, _descriptor(image.extent_size, inherited.path(file.fd)))
            options["file"] = inherited.node(descriptor)
            if is_part:
                options |= {f"extents.0.{key}": value for key, value in part.items()}
            extent_file = "extents.0.file" if is_part else "extents.0"
            options |= {f"{extent_file}.{key}": value for key, value in _NO_LOCKS.items()}
        if image.format == "vhd":
            options["force_size_calc"] = "current_size"
        try:
            async with _serve(options, inherited.fds, "--read-only") as client:
                yield client
        except NbdError as error:
            raise ImageError(f"not readable as {image.format}: {error}") from error


def _descriptor(size: int, path: str) -> bytes:
    return (
        "# Disk DescriptorFile\nversion=1\nCID=fffffffe\nparentCID=ffffffff\n"
        f'createType="twoGbMaxExtentSparse"\nRW {size // SECTOR} SPARSE "{path}"\n'
    ).encode()


@asynccontextmanager
async def write_image(fd: int, file: str, image_format: str, size: int) -> AsyncIterator[NbdClient]:
    """Make an empty file an image of `size` bytes, to be filled in the block.

    Args:
        file: the name that it will have.

    Raises:
        SheepError: the format cannot hold that size, or the file cannot be written.
    """
    driver = _DRIVERS.get(image_format, image_format)
    with tempfile.TemporaryDirectory(prefix="sheepfs-") as folder:
        # A VMDK records the name under which it is created.
        link = os.path.join(folder, re.sub(r'["\n]', "_", os.path.basename(file)))
        os.symlink(f"/proc/{os.getpid()}/fd/{fd}", link)
        options = _CREATE_OPTIONS.get(image_format, ())
        try:
            await qemu_img("create", "-q", "-f", driver, *options, link, str(size + -size % SECTOR))
        except SheepError as error:
            cause = str(error).rpartition(f"{link}: ")[2]
            raise SheepError(f"{file} cannot be made as {image_format}: {cause}") from error
    with _Inherited() as inherited:
        node = {"driver": driver, "file": inherited.node(fd)}
        try:
            async with _serve(node, inherited.fds) as client:
                yield client
                await client.flush()
        except NbdError as error:
            raise SheepError(f"{file} cannot be written: {error}") from error


@asynccontextmanager
async def _serve(options: dict[str, Any], fds: list[int], *flags: str) -> AsyncIterator[NbdClient]:
    """Run qemu-nbd for the block. Raises NbdError, with QEMU's own words if it has any."""
    require("qemu-nbd")
    command = ["qemu-nbd", *flags, "json:" + json.dumps({**options, "backing": None})]
    if shutil.which("setpriv"):  # Without it, qemu-nbd still ends when its connection does.
        command = ["setpriv", "--pdeathsig", "KILL", *command]
    with (
        socket.socket(socket.AF_UNIX) as connection,
        open(syscalls.memfd_create("stderr"), "w+b") as log,  # noqa: ASYNC230
    ):
        process = _spawn(command, fds, connection, log.fileno())
        try:
            with trio.socket.from_stdlib_socket(connection) as ours:
                client = NbdClient(trio.SocketStream(ours))
                await client.negotiate()
                yield client
                await client.disconnect()
            if await trio.to_thread.run_sync(process.wait, abandon_on_cancel=True):
                raise NbdError(f"qemu-nbd ended with {process.returncode}")
        except NbdError as error:
            said = os.pread(log.fileno(), 4096, 0).decode(errors="replace").partition("\n")[0]
            said = re.sub(r"^qemu-nbd: (Failed .*?\}': )?| ?'?/proc/self/fd/\d+'?", "", said)
            raise NbdError(shown(said, 120) or str(error)) from error
        finally:
            process.kill()
            with trio.CancelScope(shield=True):
                await trio.to_thread.run_sync(process.wait)


def _spawn(
    command: list[str], fds: list[int], connection: socket.socket, log: int
) -> subprocess.Popen[bytes]:
    """Start a server whose only client is `connection`.

    Not in a worker thread: the death signal comes when the thread that started the process ends.
    """
    with socket.socket(socket.AF_UNIX) as listener:
        with tempfile.TemporaryDirectory(prefix="sheepfs-") as folder, ExitStack() as stack:
            # Through a descriptor, since the path of a socket has at most 107 bytes.
            stack.callback(os.close, folder_fd := os.open(folder, os.O_PATH))
            listener.bind(path := f"/proc/self/fd/{folder_fd}/nbd")
            listener.listen(1)
            connection.connect(path)
        return subprocess.Popen(
            ["/bin/sh", "-c", _ACTIVATE, "sh", *command],
            stdin=listener.fileno(),
            stdout=subprocess.DEVNULL,
            stderr=log,
            pass_fds=fds,
            start_new_session=True,
        )
