"""The commands of `sheepctl object`: which object holds a byte, and which nodes have it."""

from __future__ import annotations

from argparse import Namespace
from typing import Any

from sheepctl.output import print_facts, print_json, print_table
from sheepfs.admin.base.names import find_either
from sheepfs.admin.base.session import ask_node, open_cluster
from sheepfs.core import geometry
from sheepfs.core.clustermap import ClusterMap
from sheepfs.core.errors import UsageError
from sheepfs.core.pools import describe_pool
from sheepfs.core.records import SnapshotRecord
from sheepfs.core.splitting import first_count
from sheepfs.core.wire import Op
from sheepfs.replication.object_reader import ObjectReader
from sheepfs.runtime.tasks import gather
from sheepfs.runtime.units import format_size, parse_offset
from sheepfs.volume.stored_image import Image


async def object_locate(arguments: Namespace) -> int:
    offset = parse_offset(arguments.offset, "offset")
    async with open_cluster(arguments) as cluster:
        name, record = await find_either(cluster.catalog, arguments.name)
        if offset >= record.size:
            raise UsageError(
                f"{name} ends at {record.size} ({format_size(record.size)}):"
                f" there is no byte {offset}"
            )
        vdi = record.vdi if isinstance(record, SnapshotRecord) else record.id
        image = Image(ObjectReader(cluster.router, vdi), record.size, record.map, record.maps)
        layer = await image.owner(offset // geometry.OBJECT_SIZE)
        cluster_map = cluster.router.map
        place = _locate(cluster_map, offset, layer)
        members = await _ask_members(cluster_map, offset, layer, vdi) if layer else []
    facts = {"name": name, "offset": offset, **place, "members": members}
    if arguments.json:
        print_json(facts)
    else:
        _print(facts)
    return 1 if any(member["version"] is None for member in members) else 0


def _locate(cluster_map: ClusterMap, offset: int, layer: int) -> dict[str, Any]:
    """Return the location of a byte that `layer` owns; layer 0 means a hole.

    Raises:
        UsageError: the cluster map has no such pool.
    """
    index, within = divmod(offset, geometry.OBJECT_SIZE)
    place = {"hole": not layer, "index": index, "within": within, "layer": layer}
    if not layer:
        return {**place, "oid": None, "pool": 0, "pg": 0, "changed": 0, "path": None}
    oid = geometry.data_object(layer, index)
    if geometry.pool_of(oid) not in cluster_map.pools:
        missing = describe_pool(geometry.pool_of(oid))
        raise UsageError(f"{geometry.describe_oid(oid)}: the cluster has no pool of {missing}")
    pool, pg = cluster_map.place(oid)
    return {
        **place,
        **{"oid": geometry.format_oid(oid), "pool": pool, "pg": pg},
        "changed": cluster_map.group(oid).changed,
        "path": geometry.object_path(oid, pool, pg % first_count(cluster_map, pool)),
    }


async def _ask_members(
    cluster_map: ClusterMap, offset: int, layer: int, vdi: int
) -> list[dict[str, Any]]:
    """Ask each member which version it has; errors are returned in `problem`."""
    oid = geometry.data_object(layer, offset // geometry.OBJECT_SIZE)
    group = cluster_map.group(oid)
    where = {**cluster_map.address(oid), "vdi": vdi}

    async def ask(node: int) -> dict[str, Any]:
        known = cluster_map.nodes.get(node)
        address = known.address if known else ""
        state = "sync" if node in group.sync else "joining"
        answer = await ask_node(
            address, cluster_map.cluster, lambda link: link.call(Op.STAT, b"", **where)
        )
        row = {"node": node, "address": address, "state": state}
        if isinstance(answer, str):
            return {**row, "version": None, "problem": answer}
        return {**row, "version": f"{answer[0].version:016x}", "problem": ""}

    return [row for _, row in await gather(ask, list(group.members))]


def _print(found: dict[str, Any]) -> None:
    facts = [
        ("name", found["name"]),
        ("offset", f"{found['offset']} (object {found['index']}, byte {found['within']} of it)"),
    ]
    if found["hole"]:
        print_facts([*facts, ("object", "none: a hole, which reads as zeros")])
        return
    print_facts(
        [
            *facts,
            ("object", found["oid"]),
            ("layer", f"{found['layer']:#x}"),
            ("pool", describe_pool(found["pool"])),
            ("group", f"{found['pg']}, members as of epoch {found['changed']}"),
            ("file", f"{found['path']} on each member without a segment store"),
        ]
    )
    print()
    print_table(
        ("NODE", "ADDRESS", "STATE", "VERSION", ""),
        (
            (m["node"], m["address"], m["state"], m["version"] or "-", m["problem"])
            for m in found["members"]
        ),
    )
