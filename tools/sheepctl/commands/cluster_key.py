"""`sheepctl cluster key`: the one key that the administrator saves."""

from __future__ import annotations

import codecs
import sys
from argparse import Namespace
from contextlib import nullcontext
from pathlib import Path

import trio

from sheepctl.output import answer
from sheepfs.admin.base.session import open_session
from sheepfs.admin.base.settings import ENCRYPTION
from sheepfs.core.errors import TerminalError, UsageError
from sheepfs.identity.cluster_key import ClusterKey
from sheepfs.identity.files import write
from sheephost.drives.drive_sealing import CONFIRM_THE_KEY, KEEP_THE_EARLIER_KEY, note_key
from sheephost.restore.sealing import install_key

_MOST_BYTES = 1 << 16


async def cluster_key(arguments: Namespace) -> int:
    if arguments.install and arguments.out:
        raise UsageError("--install and --out: choose one")
    if arguments.saved:
        return await _confirm(arguments)
    if arguments.install:
        saved = read_cluster_key(arguments.install)
        async with open_session(arguments) as session:
            await install_key(session, saved)
        return answer(arguments, {"id": saved.id}, f"this host has the cluster key {saved.id} now")
    async with open_session(arguments) as session:
        key = await session.catalog.secrets.key()
        setting = await ENCRYPTION.get(session)
    if key is None:
        raise TerminalError(
            "this cluster has no key. It needs certificates (docs/operation/security.md); if it has"
            " them, `sheepctl cluster upgrade` makes the key"
        )
    if not arguments.out:
        return answer(arguments, {"id": key.id, "key": key.text}, key.text)
    if await trio.Path(arguments.out).exists():
        raise UsageError(
            f"{arguments.out} is there already: choose another name. Keep an earlier key, which"
            " older copies of the metadata need"
        )
    heading = f"# The key of the sheepfs cluster {arguments.cluster}. It opens all its secrets."
    write(Path(arguments.out), f"{heading}\n{key.text}\n".encode(), 0o600)
    return answer(
        arguments,
        {"id": key.id, "file": arguments.out},
        f"{arguments.out} has the cluster key. Keep it secret, and away from the cluster.",
        *([CONFIRM_THE_KEY] if setting.is_used and setting.saved_key != key.id else []),
    )


async def _confirm(arguments: Namespace) -> int:
    """Only a copy that was read back counts: a key that was printed or written may be lost."""
    if arguments.install or arguments.out:
        raise UsageError("--saved takes neither --install nor --out")
    saved = read_cluster_key(arguments.saved)
    async with open_session(arguments) as session:
        await note_key(session, saved=saved)
    line = f"This is the current cluster key, {saved.id}. Keep the copy away from the cluster."
    more = [KEEP_THE_EARLIER_KEY] if saved.generation > 1 else []
    return answer(arguments, {"id": saved.id}, line, *more)


def read_cluster_key(path: str) -> ClusterKey:
    """Read a saved key from a file, or with `-` from standard input. Raises UsageError."""
    try:
        # Standard input stays open: the guard asks later whether it is a terminal.
        with nullcontext(sys.stdin.buffer) if path == "-" else open(path, "rb") as file:
            return ClusterKey.parse(_decode(file.read(_MOST_BYTES)))
    except OSError as error:
        # The path is not quoted: it may be the key itself, given in the file's place.
        raise UsageError(f"cannot read the key's file: {error.strerror}") from error


def _decode(saved: bytes) -> str:
    """Read a file as the editors of Linux and Windows save it."""
    if saved.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)):
        return saved.decode("utf-16", "replace")
    try:
        return saved.decode()
    except UnicodeDecodeError:
        return saved.decode("cp1252", "replace")
