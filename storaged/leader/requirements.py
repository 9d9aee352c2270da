"""When a cluster begins to require the feature `SCALE` of all programs.

Always holds:
- It is required only once something needs it, so a small cluster stays open to older programs.
- No older daemon, connected mount or holder of a disk is shut out by that step (I17).
- It is required for good.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import replace

import trio

from sheepfs.core import heartbeat
from sheepfs.core.clustermap import ClusterMap
from sheepfs.core.counters import WIDEN_AT
from sheepfs.core.errors import ProtocolError
from sheepfs.core.features import SCALE
from sheepfs.core.group_counts import due_splits
from sheepfs.core.keys import Keys
from sheepfs.core.map_log import is_large
from sheepfs.core.records import AliveRecord, HolderRecord
from sheepfs.metadata.store import Store
from storaged.leader.observation import EtcdState

log = logging.getLogger(__name__)


def _fewer_pings(seen: EtcdState) -> str:
    is_large = len(seen.map.nodes) > heartbeat.MOST_FOR_OLDER
    return "limiting the connections of mounts" if is_large else ""


def _more_groups(seen: EtcdState) -> str:
    return "splitting placement groups" if due_splits(seen.map, seen.groups) else ""


def _map_deltas(seen: EtcdState) -> str:
    return "storing the cluster map as deltas" if is_large(seen.map) else ""


def _wide_ids(seen: EtcdState) -> str:
    is_due = seen.counters.get("layer", 0) >= WIDEN_AT
    return "layer ids are running out, and widening them" if is_due else ""


NEEDS: list[Callable[[EtcdState], str]] = [_wide_ids, _more_groups, _fewer_pings, _map_deltas]
"""Each says what waits for the feature, as in "splitting placement groups", or returns nothing.
They are asked before every decision."""
ASK_AGAIN_S = 4.0
NAMED = 5


class Requirements:
    """The leader's switch. `older_hosts`: as `Server.older_hosts`."""

    def __init__(
        self, store: Store, keys: Keys, older_hosts: Callable[[], list[str] | None]
    ) -> None:
        self.complaints: list[str] = []
        """What waits, and for whom."""
        self._store, self._keys = store, keys
        self._older_hosts = older_hosts
        self._not_before = -math.inf

    async def next_map(self, seen: EtcdState) -> ClusterMap | None:
        """Return the map that requires the feature, if it is time. Raises UnreachableError."""
        is_open = seen.map.epoch and SCALE not in seen.map.requires
        need = next(filter(None, (need(seen) for need in NEEDS)), "") if is_open else ""
        if not need or self._older_hosts() is None:
            self.complaints = []
            return None
        if trio.current_time() < self._not_before:
            return None
        older = _older_nodes(seen) or self._older_programs() or await self._older_holders()
        # One may have connected while the holders were read.
        if older := older or self._older_programs():
            self._not_before = trio.current_time() + ASK_AGAIN_S
            more = f" and {len(older) - NAMED} more" if len(older) > NAMED else ""
            self.complaints = [f"{need} waits for the upgrade of {', '.join(older[:NAMED])}{more}"]
            return None
        log.info("%s: older versions of sheepfs are refused from now on", need)
        return replace(seen.map, requires=seen.map.requires | {SCALE}).with_changes()

    def _older_programs(self) -> list[str]:
        return [f"a mount or service at {host}" for host in self._older_hosts() or ()]

    async def _older_holders(self) -> list[str]:
        """Return older mounts that hold disks: one that is cut off or restarting still has VMs."""
        found, _ = await self._store.list(self._keys.holders)
        owners = set()
        for kv in found:
            with suppress(ProtocolError):  # The records of open files share the prefix.
                holder = HolderRecord.decode(kv.value)
                if holder.client and SCALE not in holder.features.split():
                    owners.add(holder.owner)
        hint = "if it is dead: sheepctl vdi unlock --force"
        return [f"the mount {owner} ({hint})" for owner in sorted(owners)]


def _older_nodes(seen: EtcdState) -> list[str]:
    older = {n for n, node in seen.map.nodes.items() if not node.supports(SCALE)} - {*seen.alive}
    older |= {n for n, record in seen.alive.items() if SCALE not in record.features.split()}
    return [f"node {node}" for node in sorted(older)]


def able(cluster_map: ClusterMap, alive: Mapping[int, AliveRecord]) -> dict[int, AliveRecord]:
    """Leave out the daemons that lack a required feature."""
    required = cluster_map.requires
    return {n: record for n, record in alive.items() if required.issubset(record.features.split())}
