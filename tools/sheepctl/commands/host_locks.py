"""`sheepctl host await-locks`: guests start once the locks from before a power cut have ended.

etcd renews all leases when it starts. So however long the power was off, the disks of the former
mount stay locked for the first seconds, just when libvirt would start their guests.

The unit runs this only for a new mount, so no program waits for the former one any more. The
command records that, which ends the alarm about a vanished mount.
"""

from __future__ import annotations

import socket
from argparse import Namespace
from contextlib import suppress

import trio

from sheepctl.output import answer
from sheepfs.api.analysis.lost_mounts import dismiss_lost_mount
from sheepfs.api.session import open_session
from sheepfs.metadata.store import NO_ANSWER
from sheepfs.mount.mountpoint import resolve

LONGEST_S = 60.0
POLL_S = 0.5


async def host_await_locks(arguments: Namespace) -> int:
    host, mount = socket.gethostname(), resolve(str(arguments.mount))
    former: set[tuple[int, int]] | None = None
    with trio.move_on_after(LONGEST_S):
        while True:
            with suppress(*NO_ANSWER):
                async with open_session(arguments) as session:
                    locks = (await session.catalog.vdis.locks()).values()
                held = {
                    (lock.vdi, lock.generation)
                    for lock in locks
                    if lock.owner.startswith(f"{host}:") and lock.owner.endswith(f":{mount}")
                }
                # Locks that come later are those of the mount that runs.
                former = held if former is None else former & held
                if not former:
                    async with open_session(arguments) as session:
                        await dismiss_lost_mount(session, host, mount)
                    return answer(arguments, {"ok": True}, f"no former mount at {mount} has locks")
            await trio.sleep(POLL_S)
    answer(arguments, {"ok": False}, f"disks may still be locked for {mount}")
    return 1
