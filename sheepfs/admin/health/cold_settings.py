"""Reading the records that the health of cold data depends on."""

from __future__ import annotations

from sheepfs.admin.base.session import Session
from sheepfs.admin.cold.pools import pool_records
from sheepfs.admin.health.checks.facts import ColdSettings, PolicyUse
from sheepfs.core.clustermap import ClusterMap
from sheepfs.core.cold_records import ColdPolicy, PackingRecord
from sheepfs.core.kv import KeyValue
from sheepfs.core.names import DELETED


async def read_settings(session: Session, cluster_map: ClusterMap) -> ColdSettings:
    """Return the pools' names and who uses them. Without a cold pool, nothing is read (I16)."""
    if not cluster_map.cold:
        return ColdSettings()
    prefix = session.keys.cold_policies

    def parse(kv: KeyValue) -> tuple[int, int]:
        return int(kv.key.removeprefix(prefix)), ColdPolicy.decode(kv.value).pool

    pool_of = dict(await session.catalog.records.read_all(prefix, parse))
    default = (await session.setting("packing", PackingRecord())).default_pool
    # After the policies: a pool that is created meanwhile must not look missing.
    names = {number: pool.name for number, pool in (await pool_records(session)).items()}
    vdis = await session.catalog.vdis.all() if any(pool_of.values()) else ()
    uses = tuple(
        PolicyUse(name, record.copies, pool_of[record.id])
        for name, record, _ in vdis
        if pool_of.get(record.id) and not name.startswith(DELETED)
    )
    return ColdSettings(names, uses, default)
