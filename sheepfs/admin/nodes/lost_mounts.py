"""Finding the mounts that have vanished while programs were writing to their disks.

Always holds:
- A mount counts as lost only if it has no lease in etcd, and no storage node hears it. A mount that
  merely cannot reach etcd goes on working (I10).
- Some node must have seen the mount since its own start. Otherwise a blackout would leave an alarm
  for each VM that is not started again.
- The evidence is each disk's holder record (sheepfs.metadata.claims). So a mount is reported until
  it returns, its host mounts anew, or each of its disks is attached elsewhere or unlocked.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping
from contextlib import suppress
from typing import NamedTuple

from sheepfs.admin.base.session import Session
from sheepfs.core.clustermap import ClusterMap
from sheepfs.core.errors import ProtocolError, VdiNotFoundError
from sheepfs.core.heartbeat import witnesses
from sheepfs.core.names import DELETED
from sheepfs.core.node_status import Statuses, answering
from sheepfs.core.quoting import command
from sheepfs.core.records import HolderRecord
from sheepfs.core.votes import across_hosts
from sheepfs.core.wire import Op
from sheepfs.metadata.claims import ASKED
from sheepfs.mount.worker_paths import front_of
from sheepfs.runtime.tasks import for_each

NAMED = 5
"""Disks that a message lists."""
AT_ONCE = 16


class LostMount(NamedTuple):
    """A mount that has vanished, and the disks that it held."""

    host: str
    path: str
    disks: tuple[str, ...]

    @property
    def reason(self) -> str:
        """What is wrong."""
        more = f" and {len(self.disks) - NAMED} more" if len(self.disks) > NAMED else ""
        return (
            f"the mount {self.path} on {self.host} has vanished with open disks: the programs that"
            f" use {', '.join(self.disks[:NAMED])}{more} hang, or have died with their host"
        )

    @property
    def remedy(self) -> str:
        """What to do about it."""
        return (
            f"start the mount on {self.host}; `journalctl -u 'sheepfs-mount@*'` there says why it"
            " ended. If that host is dead, start its VMs on other hosts, or release each"
            f" disk: {command('sheepctl vdi unlock --force', self.disks[0])}"
        )


async def find_lost_mounts(
    session: Session, cluster_map: ClusterMap, statuses: Statuses
) -> list[LostMount]:
    """Return the lost mounts, by host. If all holders have locks, no node is asked."""
    suspects = await _holders_without_lease(session)
    running = answering(statuses)
    lost: dict[str, list[str]] = defaultdict(list)

    async def examine(client: str) -> None:
        up = [n for n in witnesses(cluster_map, client) if n in running]
        nodes = across_hosts(cluster_map.nodes[n] for n in up)[:ASKED]
        answers = (await session.ask(nodes, Op.STATUS, {"client": client})).values()
        said = [answer for answer in answers if not isinstance(answer, str)]
        is_heard = any(answer.get("heard", True) for answer in said)
        is_known = any(answer.get("known", True) for answer in said)
        if is_heard or not is_known:
            return
        for vdi, holder in suspects[client].items():
            with suppress(VdiNotFoundError, ProtocolError):
                name, record, _ = await session.catalog.vdis.find(vdi)
                if record.generation == holder.generation and not name.startswith(DELETED):
                    lost[holder.owner].append(name)

    await for_each(examine, list(suspects), AT_ONCE)
    return sorted(LostMount(*_place(owner), tuple(sorted(disks))) for owner, disks in lost.items())


async def dismiss_lost_mount(session: Session, host: str, path: str) -> None:
    """End the alarm about a mount whose programs are gone, as after a reboot of its host."""
    records, openers = await session.catalog.holders.without_lock()
    for vdi, holder in records.items():
        its_host, its_path = _place(holder.owner)
        if (its_host, front_of(its_path)) == (host, path) and holder.owner not in openers:
            await session.catalog.holders.abandon(vdi, holder)


async def _holders_without_lease(session: Session) -> Mapping[str, Mapping[int, HolderRecord]]:
    """Return a mount's client id -> VDI -> holder record, for the disks of programs."""
    records, openers = await session.catalog.holders.without_lock()
    # Openers have leases. They show a mount that offers a disk for a migration, which has no
    # lock, and a new mount after a reboot of the host.
    alive = set(map(_place, openers))
    suspects: dict[str, dict[int, HolderRecord]] = defaultdict(dict)
    for vdi, holder in records.items():
        if _place(holder.owner) not in alive:
            suspects[holder.client][vdi] = holder
    return suspects


def _place(owner: str) -> tuple[str, str]:
    """Return the host and the mount point of `host:pid:mountpoint`."""
    return owner.partition(":")[0], owner.split(":", 2)[-1]
