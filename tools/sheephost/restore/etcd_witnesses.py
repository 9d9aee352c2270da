"""What this host's drives remember of etcd, as witnesses for a recovery."""

from __future__ import annotations

from contextlib import AbstractAsyncContextManager, suppress
from pathlib import Path
from typing import NamedTuple

from sheepfs.admin.base.session import Session
from sheepfs.core.errors import SheepError
from sheepfs.core.seen import EtcdMemory, HighestSeen
from sheepfs.core.timeline import Past, id_of
from sheepfs.net.backoff import LONGEST_S, Backoff
from sheepfs.net.link import Link
from sheepfs.recovery import witnesses
from sheepfs.recovery.witnesses import Testimony
from sheepfs.recovery.witnesses import Witnesses as Witnesses
from sheephost.drives.host_disks import all_places
from sheephost.machine.machine import Machine
from storaged.membership.etcd_witness import NOTE, decode_note
from storaged.offline.readonly import ReadOnlyDisk
from storaged.store import superblock
from storaged.store.saved_map import past_on


async def ask_witnesses(machine: Machine, session: Session) -> Witnesses:
    """Ask all running nodes, and the drives of this host. Raises SheepError: etcd fails."""
    at_rest = {
        drive.node: Testimony(HighestSeen(drive.past.epoch), drive.memory, id_of(drive.past.chain))
        for drive in own_nodes(machine, session.config.cluster)
    }

    def connect(address: str, cluster: str) -> AbstractAsyncContextManager[Link]:
        # A node that refuses this etcd is busy retrying, and on a loaded host it greets late.
        # If it passed for stopped, the advice would be to shut its VMs down.
        return session.connect(address, cluster, backoff=Backoff(LONGEST_S))

    return await witnesses.ask(session.store, session.keys, connect, at_rest)


class OwnNode(NamedTuple):
    """What a data directory of this host says, whether its daemon runs or not."""

    node: int
    place: Path
    past: Past
    memory: EtcdMemory


def own_nodes(machine: Machine, cluster: str) -> list[OwnNode]:
    """Read this host's data directories of a cluster. A failed drive is left out."""
    nodes = []
    for place in all_places(machine):
        with suppress(SheepError, OSError):
            found = superblock.read(disk := ReadOnlyDisk(place))
            if found and found.node and found.cluster == cluster:
                note = (place / NOTE).read_bytes() if (place / NOTE).exists() else b""
                nodes.append(OwnNode(found.node, place, past_on(disk, found), decode_note(note)))
    return nodes
