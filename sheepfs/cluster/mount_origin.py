"""Keeping a mount with its cluster when another process takes it over.

Open files and the kernel's caches name disks by id, and every cluster issues the same ids. So a
process of another cluster would read and overwrite that cluster's disks.

Always holds: the check comes before anything in the journal is applied to the cluster.
"""

from __future__ import annotations

import json
from contextlib import suppress

import trio

from sheepfs.cluster.accounts import REPORT_S
from sheepfs.core.clustermap import ClusterMap
from sheepfs.core.errors import MALFORMED, SheepError, UsageError
from sheepfs.core.timeline import describe
from sheepfs.core.wire import Op
from sheepfs.metadata.catalog import Catalog
from sheepfs.metadata.event_log import CAPACITY, EventRecords
from sheepfs.net.link import Link
from sheepfs.net.router import Router
from sheepfs.runtime.hold_table import FILES
from sheepfs.runtime.journal import CLUSTER, HELD, TIMELINE, Journal
from sheepfs.runtime.tasks import gather

ANSWER_S = 3.0
_ADVICE = "Repeat the mount's --cluster and --etcd, or unmount it first"


def refuse_other_cluster(journal: Journal, cluster_id: str, name: str) -> None:
    """Raise UsageError if the journal names another cluster."""
    own = journal.document.get(CLUSTER)
    if own and own["id"] != cluster_id:
        raise UsageError(
            f"the mount belongs to cluster {own['name']} ({own['id']}), not to cluster {name}"
            f" ({cluster_id}). {_ADVICE}"
        )


def keep_timeline(journal: Journal, router: Router, first: ClusterMap) -> None:
    """Have the journal name the mount's timeline, of which `first` is a map.

    Raises UsageError: the former process had files open on another timeline, where the same ids
    may mean other disks or other data (I19).
    """
    document = journal.document
    own = document.get(TIMELINE)
    if own is not None and own != first.timeline and (document.get(HELD) or document.get(FILES)):
        raise UsageError(
            f"this mount has files open on {describe(own)}, but etcd is on"
            f" {describe(first.timeline)}. See `sheepctl metadata status`. To go on with this"
            " etcd, stop the VMs here and unmount"
        )

    def note(_: ClusterMap, new: ClusterMap) -> None:
        if journal.document.get(TIMELINE) != new.timeline:
            journal.change({TIMELINE: new.timeline})

    router.on_map.append(note)


async def record_cluster(
    journal: Journal, cluster_id: str, catalog: Catalog, router: Router
) -> None:
    """Name the cluster in the journal of a mount.

    Raises:
        UsageError: an older version has served the mount, apparently from another cluster.
        UnreachableError: etcd does not answer.
    """
    document, name = journal.document, catalog.keys.cluster_name
    if "owner" not in document:
        return  # A tool, which has no successor.
    is_from_older_version = "init" in document and CLUSTER not in document
    if is_from_older_version and not await _may_be_ours(journal, catalog, router):
        raise UsageError(
            f"cluster {name} has no record of this mount, which an older version has served."
            f" {_ADVICE}. If you are sure that this is its cluster, add -o cluster_id={cluster_id}"
        )
    journal.change({CLUSTER: {"id": cluster_id, "name": name}})


async def _may_be_ours(journal: Journal, catalog: Catalog, router: Router) -> bool:
    """Search the cluster for the mount's name, which has its host, first process and path."""
    document, keys = journal.document, catalog.keys
    owner = document["owner"]
    for prefix in (keys.holders, keys.locks):
        owners = await catalog.records.read_all(
            prefix, lambda kv: json.loads(kv.value).get("owner")
        )
        if owner in owners:
            return True
    events = await EventRecords(catalog.records).list()
    if any(event.source == owner for event in events):
        return True
    if journal.file < 0:  # A trial by `--replace`: the older process still runs.
        return await _reports_here(owner, router)
    # No process serves the mount, so a refusal blocks its programs. Only writers always leave a
    # record; readers have just the event of mounting, until newer events replace it.
    writable = [is_writable for _, is_writable, _ in document.get(FILES, {}).values()]
    if document.get(HELD) or any(writable):
        return False
    return not writable or len(events) >= CAPACITY


async def _reports_here(owner: str, router: Router) -> bool:
    """Return whether a running mount sends its statistics to a node of this cluster."""

    async def ask(link: Link) -> bool:
        with suppress(SheepError, *MALFORMED):
            answer = await link.call_json(Op.TRAFFIC, timeout_s=ANSWER_S)
            return any(mount["mount"] == owner for mount in answer["mounts"])
        return False

    await trio.sleep(2 * REPORT_S)  # The mount or its node may have just started.
    return any(is_there for _, is_there in await gather(ask, router.all_links()))
