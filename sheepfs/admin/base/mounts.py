"""The mount on this host, for programs that hand its files to virtual machines."""

from __future__ import annotations

import os
from pathlib import Path

import trio

from sheepfs.core.errors import UsageError
from sheepfs.core.quoting import command, printable
from sheepfs.mount.mountpoint import connection_at, resolve
from sheepfs.mount.worker_paths import front_of

SHOWN_S = 3.0
SHOWN_PAUSES_S = (0.01, 0.02, 0.05, 0.1, 0.2, 0.5, 1.0)


def real_path(path: Path) -> Path:
    """Return the path as the kernel names it, without touching a mount that is there."""
    return Path(resolve(str(path)))


def check_mount(path: Path) -> None:
    """Refuse a path at which sheepfs is not mounted (UsageError)."""
    resolved = resolve(str(path))
    if (front := front_of(resolved)) != resolved:
        raise UsageError(f"{printable(str(path))} is a worker: use its mount, {printable(front)}")
    if connection_at(resolved) is None:
        advice = command("sheepfs", path)
        raise UsageError(f"{printable(str(path))} is not a sheepfs mount: {advice}")


async def wait_visible(path: Path) -> None:
    """Wait until the mount shows a new file.

    A timeout is not an error: the file exists even if the mount is slow to show it.
    """
    with trio.move_on_after(SHOWN_S):
        for pause_s in SHOWN_PAUSES_S:
            if await trio.to_thread.run_sync(os.path.exists, path, abandon_on_cancel=True):
                return
            await trio.sleep(pause_s)
