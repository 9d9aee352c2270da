"""Finding running programs whose protocol level is too low to work with this version."""

from __future__ import annotations

import logging
from collections.abc import Sequence
from contextlib import suppress

import trio

from sheepfs.core.errors import ProtocolError, UsageError
from sheepfs.core.features import OLDEST_LEVEL, is_too_old
from sheepfs.core.keys import Keys
from sheepfs.core.records import AliveRecord, HolderRecord
from sheepfs.metadata.store import Store
from sheepfs.metadata.stored_map import read_map

log = logging.getLogger(__name__)

POLL_S = 0.5
MOST_NAMED = 5


async def refuse_older_daemons(store: Store, keys: Keys, patience_s: float = 0.0) -> None:
    """Refuse to work in a cluster that daemons of too old a release are running.

    Args:
        patience_s: how long to wait for their records in etcd to go. The record of a daemon that
            has crashed stays until its lease expires.

    Raises:
        UsageError: such daemons run. The message names them, and both ways to upgrade.
        UnreachableError: etcd does not answer.
    """
    older = await _older_daemons(store, keys)
    if older and patience_s:
        log.info("waiting up to %.0f s for older daemons to stop: %s", patience_s, name_some(older))
    give_up = trio.current_time() + patience_s
    while older and trio.current_time() < give_up:
        await trio.sleep(POLL_S)
        older = await _older_daemons(store, keys)
    if named := name_some(older):
        raise UsageError(
            f"this version cannot work with storage daemons older than release 0.3 ({named})."
            " Stop all storage daemons, then start them with this version. To keep VMs running,"
            " upgrade all hosts to release 0.3 first. See docs/operation/upgrade.md"
        )


async def _older_daemons(store: Store, keys: Keys) -> list[str]:
    found, _ = await store.list(keys.alive)
    running: dict[int, AliveRecord] = {}
    for kv in found:
        with suppress(ProtocolError):  # A record of an unknown format is from a newer version.
            record = AliveRecord.decode(kv.value)
            running[record.id] = record  # The last one counts: see `Keys.alive_plain`.
    older = sorted(node for node, record in running.items() if is_too_old(record.features))
    if older and (stored := await read_map(store, keys)) and stored.map.level >= OLDEST_LEVEL:
        return []  # The cluster is upgraded, so it is the older daemons that stay out.
    return [f"node {node}" for node in older]


async def refuse_older_mounts(store: Store, keys: Keys) -> None:
    """Raise UsageError if a mount that daemons of this version would refuse holds a disk."""
    found, _ = await store.list(keys.holders)
    owners = set()
    for kv in found:
        with suppress(ProtocolError):  # The records of open files share the prefix.
            holder = HolderRecord.decode(kv.value)
            if holder.client and is_too_old(holder.features):
                owners.add(holder.owner)
    if named := name_some(sorted(owners)):
        raise UsageError(
            f"mounts older than release 0.3 hold disks ({named}), and their VMs would"
            " stall. Upgrade and restart these mounts first. If one is dead, free its disks with"
            " sheepctl vdi unlock --force"
        )


async def programs_without(store: Store, keys: Keys, word: str) -> set[str]:
    """Name the running daemons, and the holders of disks, whose level lacks a word."""
    names = set()
    for kv in (await store.list(keys.alive))[0]:
        with suppress(ProtocolError):
            if word not in (daemon := AliveRecord.decode(kv.value)).features.split():
                names.add(f"node {daemon.id}")
    for kv in (await store.list(keys.holders))[0]:
        with suppress(ProtocolError):
            holder = HolderRecord.decode(kv.value)
            if holder.client and word not in holder.features.split():
                names.add(f"the mount {holder.owner}")
    return names


def name_some(names: Sequence[str]) -> str:
    """Join the first few names, and count the others."""
    more = f" and {len(names) - MOST_NAMED} more" if len(names) > MOST_NAMED else ""
    return ", ".join(names[:MOST_NAMED]) + more
