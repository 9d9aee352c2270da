"""What sheepctl's recovery commands do, without their work on systemd, etcd's files and drives."""

from __future__ import annotations

import time
from collections.abc import Sequence
from contextlib import suppress

from sheepfs.admin.base.client import open_client
from sheepfs.admin.base.session import Address, Session
from sheepfs.core.errors import UsageError
from sheepfs.core.keys import Keys
from sheepfs.core.metadata_export import Export
from sheepfs.core.seen import HighestSeen
from sheepfs.core.timeline import Past, id_of
from sheepfs.metadata import transfer
from sheepfs.metadata.store import Store
from sheepfs.net.link import connect_node
from sheepfs.recovery import admission, hold, procedure, sources, witnesses
from sim.hosts import Drive
from sim.world import CLUSTER
from storaged.membership import etcd_witness
from storaged.store import superblock
from storaged.store.saved_map import past_on

KEYS = Keys(CLUSTER)


def client():
    """Connect to whichever etcd the current program reaches."""
    return open_client(Address("etcd", CLUSTER))


async def export(store: Store) -> Export:
    return await transfer.export_metadata(store, KEYS, time.time())


async def recover(store: Store, own: Sequence[Drive]) -> None:
    """`metadata recover`, on the private copy of a member."""
    heard = await witnesses.ask(store, KEYS, connect_node, _testimonies(own))
    await procedure.continue_member(store, KEYS, heard, time.time())


def _testimonies(drives: Sequence[Drive]) -> dict[int, witnesses.Testimony]:
    found = {}
    for drive in drives:
        with suppress(FileNotFoundError):
            fd = drive.disk.open(etcd_witness.NOTE)
            memory = etcd_witness.decode_note(drive.disk.pread(fd, 4096, 0))
            drive.disk.close(fd)
            block = superblock.read(drive.disk)
            seen = HighestSeen(block.epoch, 0, 0)
            found[block.node] = witnesses.Testimony(seen, memory, id_of(block.chain))
    return found


def _pasts(drives: Sequence[Drive]) -> list[Past]:
    return [
        past_on(drive.disk, block) for drive in drives if (block := superblock.read(drive.disk))
    ]


def fitted(source: Export, own: Sequence[Drive]) -> Export | None:
    """Return a copy as `cluster restore` imports it on a host; None if it refuses the copy."""
    with suppress(UsageError):
        return sources.for_drives(sources.Copy(source), _pasts(own))
    return None


def choices(copies: Sequence[Export], own: Sequence[Drive]) -> list[Export]:
    """Return the copy that `cluster restore` takes, or those that it offers."""
    return [copy.export for copy in sources.newest(map(sources.Copy, copies), _pasts(own))]


async def restore(store: Store, source: Export) -> None:
    """`cluster restore`, into a new etcd. It can be repeated."""
    if await store.get(KEYS.config) is None:
        await procedure.import_metadata(store, KEYS, source, time.time(), lambda _: None)


async def accept(store: Store) -> None:
    await procedure.accept(store, await procedure.propose_acceptance(store, KEYS, time.time()))


async def newer_sources(session: Session, copies: dict[str, list[Export]]) -> list[Export]:
    """Let each host report its copies. Return those that health then names, and dismiss them."""
    store, current = session.store, await session.cluster_map()
    by_id = {}
    for host, exports in copies.items():
        own = list(map(sources.Copy, exports))
        by_id |= {copy.id: copy.export for copy in own}
        await sources.report_newer(store, KEYS, current, host, own)
    reported = await sources.newer_copies(store, KEYS, current)
    await sources.dismiss(store, KEYS, reported)
    return [by_id[each.copy] for each in reported]


async def diverged(session: Session) -> list[admission.DivergedRecord]:
    return await admission.diverged(session.store, KEYS)


async def give_up(session: Session, drives: Sequence[admission.DivergedRecord]) -> None:
    for drive in drives:
        await admission.give_up(session.store, KEYS, drive)


async def awaits_adoption(session: Session) -> bool:
    return await hold.awaits_adoption(session.store, KEYS)
