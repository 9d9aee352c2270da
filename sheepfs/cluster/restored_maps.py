"""The first attach after a restore of metadata: finding the map objects that a record lacks.

A flush creates each map object that the record does not name, and so voids one that exists. A
restored record lacks those that were made after the export, as by a disk's first write.

Always holds: only `sync` members count, and all of them must answer (I8, I15).
Source: docs/internals/restore.md.
"""

from __future__ import annotations

import logging
from contextlib import aclosing
from dataclasses import replace

import trio

from sheepfs.core.errors import RetryableError, UnreachableError
from sheepfs.core.geometry import index_of, is_map_object, map_object, pool_of_layer
from sheepfs.core.wire import FLAG_UNCHARGED, USAGE
from sheepfs.metadata.attach import Attachment
from sheepfs.net.router import Router
from sheepfs.replication.inventory import usage_of
from sheepfs.runtime.tasks import gather

log = logging.getLogger(__name__)

PATIENCE_S = 30.0
RETRY_S = 0.5


async def complete_record(router: Router, held: Attachment) -> None:
    """Have a restored record name all of its map. Raises SheepError: the attach must fail."""
    # After the release, the data that such a map object names may have been freed.
    if not router.map.restore:
        return
    stored = await stored_objects(router, held.record.map)
    if stored & ~held.record.maps:
        await held.save(lambda record: replace(record, maps=record.maps | stored))
        log.info("disk %d gets the data that was written after the restored metadata", held.vdi)
    elif held.record.maps and not stored:
        # Not a refusal: a rollback or a restored backup can still give it another map.
        log.error(
            "disk %d cannot be read or written: it was moved or deleted after the restored"
            " metadata. Shut its VM down, and run: sheepctl metadata adopt",
            held.vdi,
        )


async def stored_objects(router: Router, layer: int) -> int:
    """Return a bit for each object of a map that the nodes have. Raises SheepError."""
    problem = "a node does not answer"
    with trio.move_on_after(PATIENCE_S):
        while True:
            try:
                return await _ask_members(router, layer)
            except RetryableError as error:
                problem = str(error)
            await trio.sleep(RETRY_S)
    raise UnreachableError(
        f"the metadata was restored, and the disk's later data cannot be looked for: {problem}."
        " See sheepctl cluster status"
    )


async def _ask_members(router: Router, layer: int) -> int:
    cluster_map = router.map
    members = {group.sync for group in cluster_map.used_pools.get(pool_of_layer(layer), ())}
    if cluster_map.awaits_saved_maps or not all(members):
        raise UnreachableError("some data is not served yet")
    indexes: set[int] = set()

    async def ask(node: int) -> None:
        listing = usage_of(router, node, [layer], FLAG_UNCHARGED, after=map_object(layer, 0) - 1)
        async with aclosing(listing):
            async for rows in listing:
                for oid, _, _, _ in USAGE.iter_unpack(rows):
                    if not is_map_object(oid):
                        return  # The layer's data follows, which may be terabytes.
                    if node in cluster_map.group(oid).sync:
                        indexes.add(index_of(oid))

    await gather(ask, sorted(set[int]().union(*members)))
    await router.refresh()
    if router.map.epoch != cluster_map.epoch:
        raise UnreachableError("the cluster map keeps changing")
    return sum(1 << index for index in indexes)
