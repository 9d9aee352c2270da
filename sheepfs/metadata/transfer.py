"""Exporting a cluster's metadata. `sheepfs.recovery.procedure` imports it.

Always holds: an export has the whole cluster map in `map`, however etcd stores it.
"""

from __future__ import annotations

from dataclasses import replace

from sheepfs.core.errors import UsageError
from sheepfs.core.keys import Keys
from sheepfs.core.kv import KeyValue
from sheepfs.core.map_log import with_whole_map
from sheepfs.core.metadata_export import Export
from sheepfs.core.records import ClusterConfig
from sheepfs.metadata.store import Store


async def export_metadata(store: Store, keys: Keys, created: float) -> Export:
    """Read all keys of a cluster that have no lease, at one revision.

    Args:
        created: seconds since 1970; informational.

    Raises:
        UsageError: there is no such cluster.
        ProtocolError: an essential record cannot be read.
        UnreachableError: etcd does not answer.
    """
    return (await read_cluster(store, keys, created))[0]


async def read_cluster(
    store: Store, keys: Keys, created: float
) -> tuple[Export, dict[str, KeyValue]]:
    """Return the export, and all keys as they are."""
    found, revision = await store.list(keys.root)
    name = keys.cluster_name
    # A daemon of 0.6 or earlier may have put the leader key without a lease.
    values = {kv.key: kv.value for kv in found if not kv.lease and kv.key != keys.leader}
    if keys.importing in values:
        raise UsageError(_half_done(name))
    if keys.config not in values:
        raise UsageError(f"there is no cluster called {name!r} in this etcd")
    cluster = ClusterConfig.decode(values[keys.config]).cluster
    plain = {key.removeprefix(keys.root): value for key, value in values.items()}
    export = Export(cluster, name, created, revision, with_whole_map(plain))
    export.check()
    return export, {kv.key: kv for kv in found}


async def as_of_last_write(store: Store, export: Export) -> Export:
    """Give an export of this etcd a revision that no restore with `--bump-revision` has raised."""
    last_write = await store.last_write()
    if last_write and 0 < last_write.revision < export.revision:
        return replace(export, revision=last_write.revision)
    return export


def _half_done(name: str) -> str:
    return (
        f"an import into cluster {name!r} has not finished: complete it with"
        " sheepctl metadata import and the same file"
    )


async def refuse_half_done(store: Store, keys: Keys) -> None:
    """Raise UsageError if an import is unfinished."""
    if await store.get(keys.importing) is not None:
        raise UsageError(_half_done(keys.cluster_name))
