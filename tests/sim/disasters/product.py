"""What sheepctl's recovery commands do, without their work on systemd, etcd's files and drives."""

from __future__ import annotations

import time
from collections.abc import Sequence

from sheepfs.api.client import open_client
from sheepfs.api.session import Address, Session
from sheepfs.core.keys import Keys
from sheepfs.core.metadata_export import Export
from sheepfs.metadata import restore_hold, transfer
from sheepfs.metadata.store import Store
from sim.hosts import Drive
from sim.world import CLUSTER

KEYS = Keys(CLUSTER)


def client():
    """Connect to whichever etcd the current program reaches."""
    return open_client(Address("etcd", CLUSTER))


async def export(store: Store) -> Export:
    return await transfer.export_metadata(store, KEYS, time.time())


async def recover(store: Store, own: Sequence[Drive]) -> None:
    """`metadata recover`, on the private copy of a member."""


def choose(own: Sequence[Export]) -> Export:
    return max(own, key=Export.position)


async def restore(store: Store, source: Export) -> None:
    """`cluster restore`, into a new etcd. It can be repeated."""
    if await store.get(KEYS.config) is None:
        await transfer.import_metadata(store, KEYS, source, time.time(), lambda _: None)
    await restore_hold.require_adoption(store, KEYS)


async def accept(store: Store) -> None:
    await transfer.accept(store, await transfer.propose_acceptance(store, KEYS, time.time()))


async def newer_source(session: Session, copies: Sequence[Export]) -> Export | None:
    return None


async def diverged(session: Session) -> list[int]:
    return []


async def give_up(session: Session, nodes: Sequence[int]) -> None:
    pass


async def may_schedules_run(session: Session) -> bool:
    return not await restore_hold.awaits_adoption(session.store, KEYS)


async def doubts(client, found) -> dict[str, list[str]]:
    result = {}
    while found:
        disk = found.pop()
        for origin in disk.origins:
            result.setdefault(origin, []).append(disk.name)
    return result


async def keep(client, name) -> None:
    pass
