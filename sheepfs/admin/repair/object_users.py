"""Find the VDIs and snapshots that use an object, from their stored maps."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection
from contextlib import suppress
from typing import NamedTuple

from sheepfs.cluster.cluster import Cluster
from sheepfs.core.errors import SheepError
from sheepfs.core.geometry import (
    OBJECT_SIZE,
    index_of,
    is_map_object,
)
from sheepfs.core.records import SnapshotRecord, VdiRecord
from sheepfs.core.stored_map import is_named
from sheepfs.replication.object_reader import ObjectReader


class User(NamedTuple):
    """A VDI or snapshot that uses an object: at byte `offset`, or (None) as part of its map."""

    name: str
    offset: int | None


async def users_of(cluster: Cluster, oids: Collection[int]) -> dict[int, list[User]]:
    """Find the users of some objects; unreadable maps are skipped.

    Raises:
        UnreachableError: etcd does not answer.
    """
    catalog = cluster.catalog
    records: list[tuple[str, VdiRecord | SnapshotRecord]] = [
        (name, record) for name, record, _ in await catalog.vdis.all_alive()
    ]
    records += [(snapshot.file, snapshot.record) for snapshot in await catalog.snapshots.all()]
    reader = ObjectReader(cluster.router, 0)
    users: dict[int, list[User]] = defaultdict(list)
    for name, record in records:
        for oid in oids:
            with suppress(SheepError):
                if await is_named(reader, record.map, record.maps, oid):
                    offset = None if is_map_object(oid) else index_of(oid) * OBJECT_SIZE
                    users[oid].append(User(name, offset))
    return users
