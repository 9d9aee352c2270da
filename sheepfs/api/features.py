"""The gate before a change that daemons of an older version would ignore or undo."""

from __future__ import annotations

from sheepfs.api.session import Session
from sheepfs.core.errors import TerminalError
from sheepfs.core.records import AliveRecord
from sheepfs.metadata.transactions import Draft


async def require_feature(session: Session, feature: str, draft: Draft | None = None) -> None:
    """Refuse unless all storage daemons support a feature, those that are down included.

    Args:
        feature: a name from sheepfs.core.features.
        draft: the change; it then commits only if no node has joined or restarted meanwhile.

    Raises:
        TerminalError: it names the nodes to upgrade, start or remove.
        UnreachableError: etcd does not answer, or the cluster has no map yet.
    """
    cluster_map, revision = await session.known_map()
    if draft is not None:
        draft.unchanged(session.keys.map, revision)
    # The map lags behind these, and an older leader does not copy features into it.
    running = await session.catalog.records.read_all(
        session.keys.alive, lambda kv: AliveRecord.decode(kv.value)
    )
    problems = {
        node.id: "is down, and not known to support it (start it with this version, or remove it)"
        for node in cluster_map.nodes.values()
        if not node.supports(feature)
    }
    for record in running:
        problems.pop(record.id, None)
        if feature not in record.features.split():
            problems[record.id] = "runs an older version (sheepctl cluster upgrade)"
    if problems:
        named = "; ".join(f"node {node} {why}" for node, why in sorted(problems.items()))
        raise TerminalError(f"all storage daemons must support the feature '{feature}': {named}")
