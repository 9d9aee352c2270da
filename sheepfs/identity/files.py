"""The files of an identity, in PEM.

Always holds: private keys are readable only by their owner, and a file is durable once written.
"""

from __future__ import annotations

import os
import shutil
from codecs import BOM_UTF8
from contextlib import suppress
from pathlib import Path

from sheepfs.core.errors import UsageError
from sheepfs.core.quoting import command
from sheepfs.runtime import durable

AUTHORITY = "authority.crt"
"""The certificate of the cluster's authority; while another takes over, those of both."""
CERTIFICATE = "identity.crt"
KEY = "identity.key"
AUTHORITY_KEY = "authority.key"
"""Exists only where certificates are issued: its owner can impersonate anybody."""
_MAX_PEM_BYTES = 1 << 20


def read_pem(path: Path) -> bytes:
    """Read a certificate or key. Raises OSError, or ValueError: it is some other file."""
    with path.open("rb") as file:
        content = file.read(_MAX_PEM_BYTES + 1)
    if len(content) > _MAX_PEM_BYTES or b"-----BEGIN " not in content:
        raise ValueError(f"{path.name} is not a PEM file")
    return content


def refuse_byte_order_mark(directory: Path) -> None:
    """Raise UsageError for a file that gRPC cannot read: it would only say that etcd is away."""
    for path in (directory / name for name in (AUTHORITY, CERTIFICATE, KEY)):
        with suppress(OSError, ValueError):
            if read_pem(path).startswith(BOM_UTF8 + b"-----"):
                fix = command(r"sed -i '1s/^\xef\xbb\xbf//'", path)
                raise UsageError(f"{path} starts with a byte order mark; remove it: {fix}")


def write_identity(directory: Path, key: bytes, certificate: bytes, authorities: bytes) -> None:
    """Write an identity into a directory that has none.

    Raises UsageError: it has one, or cannot be written.
    """
    write(directory / KEY, key, 0o600)
    write(directory / CERTIFICATE, certificate, 0o644)
    if (directory / AUTHORITY).exists():
        replace(directory / AUTHORITY, authorities)
    else:
        write(directory / AUTHORITY, authorities, 0o644)


def replace(path: Path, content: bytes) -> None:
    """Atomically replace a certificate or authority file. Raises UsageError."""
    new = path.with_name(f".{path.name}.new")
    try:
        new.unlink(missing_ok=True)
        write(new, content, 0o644)
        owner = path.stat()
        shutil.chown(new, owner.st_uid, owner.st_gid)
        durable.replace(new, path)
    except OSError as error:
        raise UsageError(f"cannot replace {path}: {error.strerror}") from error


def write(path: Path, content: bytes, mode: int) -> None:
    """Write a file that is not there yet, with this mode whatever the umask. Raises UsageError."""
    try:
        durable.make_directories(path.parent, 0o750)
        descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, mode)
        try:
            with open(descriptor, "wb") as file:
                os.fchmod(descriptor, mode)
                file.write(content)
                file.flush()
                os.fsync(descriptor)
            durable.sync_name(path)
        except BaseException:
            path.unlink()  # A partial file would be mistaken for a key.
            raise
    except FileExistsError as error:
        raise UsageError(f"{path} is there already; remove it first to replace it") from error
    except OSError as error:
        raise UsageError(f"cannot write {path}: {error.strerror}") from error
