"""Deleting a cold pool (docs/internals/packs.md).

Always holds:
- No data is deleted. The record goes only after every running node has said, by a map in which the
  pool is closed, that it neither has a shard of it nor names one of its packs.
- A refusal leaves the pool open. If the process dies, the pool may stay closed, which only keeps
  new packs out, until the next attempt.
"""

from __future__ import annotations

from contextlib import suppress
from dataclasses import replace
from math import inf

import trio

from sheepfs.admin.base.client import with_session
from sheepfs.admin.base.features import require_level
from sheepfs.admin.base.session import Session
from sheepfs.admin.cold.pools import MAP_PATIENCE_S, POLL_S, get_status, pool_named, pool_records
from sheepfs.admin.cold.survey import ask_running
from sheepfs.admin.nodes.loss_assessment import waiting_groups
from sheepfs.core.clustermap import NodeState
from sheepfs.core.cold_records import ColdPolicy, ColdPoolRecord, PackingRecord
from sheepfs.core.errors import SheepError, TerminalError, UnreachableError
from sheepfs.core.names import DELETED
from sheepfs.metadata.transactions import Draft
from sheepfs.net.pack_usage import remains_of

CLEANUP_PATIENCE_S = 15.0
"""Daemons remove what was deleted or unpacked in the background: how long it may stand still."""
CLEANUP_POLL_S = 0.5
NAMED_VDIS = 5


@with_session
async def delete_pool(session: Session, name: str) -> ColdPoolRecord:
    """Delete a cold pool, and wait until it has left the cluster map. Its name is free again.

    Raises:
        VdiNotFoundError: there is no such pool.
        TerminalError: it is in use, or a daemon is too old.
        UnreachableError: a node or the leader does not answer.
    """
    pool = pool_named(await pool_records(session), name)
    try:
        await require_level(session)
        await _check_unused(session, pool)
        pool = await _close(session, pool)
        await _check_unused(session, pool)
        await _remove(session, pool)
    except BaseException:
        with trio.CancelScope(shield=True), suppress(SheepError):
            await _reopen(session, pool)
        raise
    await _wait_until_gone(session, pool.id)
    return pool


async def _close(session: Session, pool: ColdPoolRecord) -> ColdPoolRecord:
    async def decide(draft: Draft) -> ColdPoolRecord:
        if (found := await draft.read(session.keys.cold_pool(pool.id))) is None:
            raise TerminalError(f"the cold pool {pool.name} was deleted meanwhile")
        # A new number, as the map may be about to reopen the pool after an earlier attempt.
        closed = replace(pool, closed=found.mod_revision)
        draft.put(found.key, closed)
        return closed

    return await session.catalog.records.commit(decide)


async def _reopen(session: Session, pool: ColdPoolRecord) -> None:
    async def decide(draft: Draft) -> None:
        key = session.keys.cold_pool(pool.id)
        if pool.closed and await draft.get(key, ColdPoolRecord) == pool:
            draft.put(key, replace(pool, closed=0))

    await session.catalog.records.commit(decide)


async def _remove(session: Session, pool: ColdPoolRecord) -> None:
    async def decide(draft: Draft) -> None:
        await _check_unchanged(session, pool, draft)
        draft.delete(session.keys.cold_pool(pool.id))

    await session.catalog.records.commit(decide)


async def _check_unchanged(session: Session, pool: ColdPoolRecord, draft: Draft) -> None:
    found = await draft.get(session.keys.cold_pool(pool.id), ColdPoolRecord)
    if found is None or found.closed != pool.closed:
        raise TerminalError(f"somebody else is deleting {pool.name}: see sheepctl cold list")


async def _wait_until_gone(session: Session, pool: int) -> None:
    with trio.move_on_after(MAP_PATIENCE_S):
        while pool in (await session.cluster_map()).cold:  # noqa: ASYNC110
            await trio.sleep(POLL_S)
        return
    raise UnreachableError(
        "the deletion is recorded, but no leader has carried it out yet: see sheepctl cluster"
        " status"
    )


async def _check_unused(session: Session, pool: ColdPoolRecord) -> None:
    """Raise unless no policy names a pool, and it is empty or becomes so by itself."""
    stays = f"the cold pool {pool.name} stays"
    if why := await _policies(session, pool.id):
        raise TerminalError(f"{stays}: {why}")
    least, give_up = inf, trio.current_time() + CLEANUP_PATIENCE_S
    while True:
        await _check_unchanged(session, pool, Draft(session.store))
        is_reclaiming = bool(await session.catalog.reclaim.all())
        try:
            named, shards = await _remains(session, pool)
        except UnreachableError as error:
            if trio.current_time() > give_up:
                raise UnreachableError(f"{stays}, as it may hold data: {error}") from error
        else:
            if not (named or shards):
                return
            if named + shards < least:
                least, give_up = named + shards, trio.current_time() + CLEANUP_PATIENCE_S
            if (named and not is_reclaiming) or trio.current_time() > give_up:
                raise TerminalError(f"{stays}: {await _contents(session, named, shards)}")
        await trio.sleep(CLEANUP_POLL_S)


async def _policies(session: Session, pool: int) -> str:
    """Say what is set to be packed into a pool. Disks that are gone for good do not count."""
    if (await session.setting("packing", PackingRecord())).default_pool == pool:
        return "it is the default. First run sheepctl cold default none"
    catalog, keys = session.catalog, session.keys
    policies = await catalog.records.read_all(
        keys.cold_policies, lambda kv: (kv.key, ColdPolicy.decode(kv.value))
    )
    if not (naming := {key for key, policy in policies if policy.pool == pool}):
        return ""
    vdis = {item.id: f"{item.name} (in the trash)" for item, _ in await catalog.trash.all()}
    for name, record, _ in await catalog.vdis.all():
        vdis[record.id] = "a deleted disk that is still open" if name.startswith(DELETED) else name
    if not (names := sorted(name for vdi, name in vdis.items() if keys.cold_policy(vdi) in naming)):
        return ""
    more = f" and {len(names) - NAMED_VDIS} more" if names[NAMED_VDIS:] else ""
    return (
        f"it is the pool of {', '.join(names[:NAMED_VDIS])}{more}. First run sheepctl vdi cold VDI"
        " none for each, or purge it from the trash"
    )


async def _remains(session: Session, pool: ColdPoolRecord) -> tuple[int, int]:
    """Add up the `Remains` of all nodes. Raises UnreachableError: that is not known just now."""
    found = await session.cluster_map()
    if pool.id not in found.cold or found.cold[pool.id].closed != pool.closed:
        raise UnreachableError("no leader is carrying out changes; see sheepctl cluster status")
    # Otherwise nodes that are down do not matter: they will take their objects from the others.
    if waiting_groups(found):
        raise UnreachableError("some groups wait for nodes; see sheepctl cluster status")
    answers = await ask_running(
        session, found, lambda _, link: remains_of(link, pool.id, found.epoch)
    )
    for node in found.nodes.values():
        if node.state is not NodeState.DOWN and node.id not in answers:
            raise UnreachableError(f"node {node.id} does not answer")
    return sum(a.named for a in answers.values()), sum(a.shards for a in answers.values())


async def _contents(session: Session, named: int, shards: int) -> str:
    if named:
        return (
            "it holds data. sheepctl vdi cold VDI none unpacks the data of a disk and its"
            " snapshots. A deleted disk's data stays until it has left the trash and its snapshots"
            " and clones are deleted. Objects in quarantine count too (sheepctl node quarantine)"
        )
    reasons = (await get_status(session, with_sizes=False)).removal_waits
    why = "; ".join(reasons) or "objects in quarantine may need them (sheepctl node quarantine)"
    return f"{shards} shards of unused packs are left: {why}"
