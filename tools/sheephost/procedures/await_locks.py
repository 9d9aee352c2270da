"""`sheepctl host await-locks`: guests start once their disks can be used.

libvirt and Proxmox VE try an automatic start only once, so the mount's unit waits for two things:

- The locks of the former mount have ended. etcd renews all leases when it starts, so however long
  the power was off, its disks stay locked for the first seconds.
- The placement groups serve. After an outage they may wait for a late host.

Every wait has a limit, because the rest of the boot waits too.

The unit runs this only for a new mount, so no program waits for the former one any more. The
command records that, which ends the alarm about a vanished mount.
"""

from __future__ import annotations

import math
import os
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

import trio

from sheepfs.admin.base.session import Where
from sheepfs.admin.nodes.lost_mounts import dismiss_lost_mount
from sheepfs.admin.nodes.readiness import Readiness, readiness
from sheepfs.core.node_status import answering
from sheepfs.metadata.store import NO_ANSWER
from sheepfs.mount.mountpoint import resolve
from sheepfs.mount.worker_paths import front_of
from sheepfs.runtime.feedback import note
from sheephost.machine.machine import Machine
from sheephost.plan.guard import run_plan
from sheephost.plan.operator import Operator
from sheephost.plan.plan import Plan
from sheephost.plan.steps import Step

LONGEST_S = 60.0
"""For the locks."""
POLL_S = 0.5
WHOLE_S = 600.0
"""For everything. It must stay below the unit's TimeoutStartSec, or systemd stops the mount."""
LATE_HOST_S = 300.0
"""For absent nodes, without which no disk works."""
SOUND_POOL_S = 30.0
"""For absent nodes, from when the disks of some pool work without them."""
GROUPS_POLL_S = 2.0
SAY_EVERY_S = 15.0


class Awaited(NamedTuple):
    """The mount's real path, and why guests may still fail to start."""

    mount: str
    problems: Sequence[str]


async def await_locks(machine: Machine, operator: Operator, where: Where, path: Path) -> Awaited:
    """Wait until the disks of a new mount can be used, or for too long."""
    began, mount = trio.current_time(), resolve(str(path))
    of_locks: list[str] = []
    of_groups: list[str] = []

    async def locks() -> None:
        if not await _await_locks(machine, where, mount):
            of_locks.append(f"disks may still be locked for {mount}")

    async def groups() -> None:
        of_groups.extend(await _await_groups(machine, where, began))

    steps = [Step("wait for the former locks", locks), Step("wait for the groups", groups)]
    await run_plan(operator, Plan(steps))
    return Awaited(mount, [*of_groups, *of_locks])


async def _await_locks(machine: Machine, where: Where, mount: str) -> bool:
    """Return whether the locks of the former mount have ended in time."""
    host = machine.name()
    former: set[tuple[int, int]] | None = None
    with trio.move_on_after(LONGEST_S):
        while True:
            with suppress(*NO_ANSWER):
                async with machine.open_session(where) as session:
                    locks = (await session.catalog.vdis.locks()).values()
                on_host = (lock for lock in locks if lock.owner.startswith(f"{host}:"))
                own = (lock for lock in on_host if front_of(lock.owner).endswith(f":{mount}"))
                held = {(lock.vdi, lock.generation) for lock in own}
                # Locks that come later are those of the mount that runs.
                former = held if former is None else former & held
                if not former:
                    async with machine.open_session(where) as session:
                        await dismiss_lost_mount(session, host, mount)
                    return True
            await trio.sleep(POLL_S)
    return False


async def _await_groups(machine: Machine, where: Where, began: float) -> tuple[str, ...]:
    """Wait until all groups serve, or for too long; return why some do not."""
    found = Readiness(lacking=("the cluster does not answer",))
    said_at, sound_since = -math.inf, math.inf
    with trio.move_on_at(began + WHOLE_S):
        while (found := await _look(machine, where)).reasons:
            now = trio.current_time()
            is_sound = found.has_sound_pool and not found.resuming
            sound_since = min(sound_since, now) if is_sound else math.inf
            if not found.resuming and now >= min(began + LATE_HOST_S, sound_since + SOUND_POOL_S):
                break
            if _has_mount_ended(machine):
                break
            if now >= said_at + SAY_EVERY_S:
                said_at = now
                note(f"guests cannot start yet: {'; '.join(found.reasons)}")
            await trio.sleep(GROUPS_POLL_S)
    return found.reasons


def _has_mount_ended(machine: Machine) -> bool:
    """Return whether the unit's mount has crashed. systemd restarts it only after this command."""
    pid = os.environ.get("MAINPID", "")
    return pid.isdecimal() and not (machine.proc / pid).exists()


async def _look(machine: Machine, where: Where) -> Readiness:
    try:
        async with machine.open_session(where) as session:
            cluster_map = await session.cluster_map()
            if not cluster_map.nodes:
                return Readiness()  # A new cluster has no disks to wait for.
            statuses = answering(await session.statuses(cluster_map))
    except NO_ANSWER as error:
        return Readiness(lacking=(f"etcd does not answer: {error}",))
    # A node that has not seen this map yet cannot say which of its groups are peering.
    newest = {
        node: status
        for node, status in statuses.items()
        if status.epoch is None or status.epoch >= cluster_map.epoch
    }
    return readiness(cluster_map, newest)
