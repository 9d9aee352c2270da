"""A disk's policy for cold data: reading it, setting it, and what it means for other changes.

Always holds: a policy is keyed by the disk's id, so it outlasts a rename, a rollback and the trash.
It goes with the disk's last layer (`LayerRecords.forget`).
"""

from __future__ import annotations

import time
from collections import Counter
from dataclasses import replace

from sheepfs.admin.base.client import Client, with_session
from sheepfs.admin.base.records import VdiColdPolicy, VdiInfo
from sheepfs.admin.base.session import Session
from sheepfs.admin.base.text import command
from sheepfs.admin.cold.pools import (
    DEFAULT,
    NONE,
    check_after,
    pool_named,
    pool_records,
    require_open,
)
from sheepfs.admin.cold.progress import SLACK_S, Progress
from sheepfs.admin.cold.survey import Survey, stored_bytes, take_survey
from sheepfs.core.cold_records import NO_POOL, ColdPolicy, ColdPoolRecord, PackingRecord
from sheepfs.core.errors import ConflictError, NoSpaceError, UsageError
from sheepfs.core.geometry import BLOCK_SIZE, copies_of, layer_of, pool_of
from sheepfs.core.node_status import portions_of
from sheepfs.core.pools import copies_in
from sheepfs.core.records import LayerRecord
from sheepfs.core.room import NEARLY_FULL, rooms_of_pool
from sheepfs.core.stripes import POOL_SHIFT, Code
from sheepfs.metadata.transactions import Draft
from sheepfs.runtime.feedback import note
from sheepfs.runtime.units import format_size


@with_session
async def get_policy(session: Session, vdi: int) -> VdiColdPolicy:
    """Return the policy that a disk follows: its own, or the default."""
    own = await session.catalog.records.get(session.keys.cold_policy(vdi), ColdPolicy)
    policy = own or (await session.setting("packing", PackingRecord())).default_policy
    if policy is None or policy.pool == NO_POOL:
        return VdiColdPolicy(None, None, own is None)
    pool = (await pool_records(session)).get(policy.pool)
    return VdiColdPolicy(pool.name if pool else str(policy.pool), policy.after_s, own is None)


def _too_few(pool: ColdPoolRecord, copies: int) -> str:
    """Return why data with so many copies is not packed into a pool; empty if it is."""
    parity = Code.parse(pool.code).parity
    if copies > parity:
        return ""
    return (
        f"the cold pool {pool.name} ({pool.code}) takes only disks with at least {parity + 1}"
        " copies, since the checksums of packed data stay replicated"
    )


@with_session
async def check_choice(session: Session, pool: str, copies: int) -> ColdPoolRecord | None:
    """Return a pool by its name; None for `none` and `default`.

    Raises:
        UsageError: there is no such pool, or it takes no disks with so few copies.
    """
    if pool in (NONE, DEFAULT):
        return None
    record = pool_named(await pool_records(session), pool)
    if why := _too_few(record, copies):
        raise UsageError(f"{why}, and this one has {copies}")
    return record


@with_session
async def first_policy(session: Session, pool: str, copies: int) -> ColdPolicy | None:
    """Return the policy of a new disk; None: it follows the default. Raises as `check_choice`."""
    record = await check_choice(session, pool, copies)
    return None if pool == DEFAULT else ColdPolicy(record.id if record else NO_POOL)


@with_session
async def check_same(session: Session, vdi: VdiInfo, pool: str) -> None:
    """Raise ConflictError unless a disk has this choice of a pool."""
    found = await get_policy(session, vdi.id)
    if (there := DEFAULT if found.is_default else found.pool or NONE) != pool:
        raise ConflictError(f"{vdi.name!r} exists, but its cold pool is {there}, not {pool}")


@with_session
async def check_new_copies(session: Session, vdi: VdiInfo, copies: int) -> None:
    """Refuse too few copies for a disk's own pool (UsageError); for the default, explain."""
    policy = await get_policy(session, vdi.id)
    if policy.pool is None:
        return
    if why := _too_few(pool_named(await pool_records(session), policy.pool), copies):
        if not policy.is_default:
            raise UsageError(f"{why}: first run {command('sheepctl vdi cold', vdi.name, NONE)}")
        note(f"{vdi.name} will be replicated in full: {why}")


async def set_policy(
    client: Client,
    vdi: VdiInfo,
    pool: str | None,
    *,
    after_s: float | None = None,
    now: bool = False,
    wait: bool = True,
) -> VdiColdPolicy:
    """Set a disk's policy; `vdis.set_cold` explains the arguments."""
    session = client.session
    check_after(after_s)
    pool = NONE if pool is None else pool
    if pool in (NONE, DEFAULT) and (now or after_s is not None):
        raise UsageError(f"'{pool}' takes neither an age nor 'now': name a pool")
    if pool == DEFAULT:
        await _store(session, vdi, None)
        return await get_policy(session, vdi.id)
    record = await check_choice(session, pool, vdi.copies)
    if record is None and not await pool_records(session):
        # Nothing is packed, and the daemons may be too old to be asked.
        await _store(session, vdi, ColdPolicy(NO_POOL))
        return await get_policy(session, vdi.id)
    # Before the change: what is found then is sure to be seen by the passes that it starts.
    survey = await take_survey(session, vdi.record) if record is None or (now and wait) else None
    if record is None:
        assert survey is not None
        await _check_room(session, vdi, survey)
    policy = ColdPolicy(
        record.id if record else NO_POOL, before=time.time() + SLACK_S if now else 0
    )
    await _store(session, vdi, policy, after_s)
    await _note_exceptions(session, vdi, record, survey)
    if survey is not None and wait:
        await Progress(session, vdi, record).wait(survey)
    return await get_policy(session, vdi.id)


async def _store(
    session: Session, vdi: VdiInfo, policy: ColdPolicy | None, after_s: float | None = None
) -> None:
    key = session.keys.cold_policy(vdi.id)

    async def decide(draft: Draft) -> None:
        # Nothing would ever remove the policy of a disk that is gone.
        await draft.read(session.keys.vdi_name(vdi.id))
        await session.catalog.vdis.find(vdi.id)
        old = await draft.get(key, ColdPolicy)
        if policy is None:
            draft.delete(key)
            return
        await require_open(session, draft, policy.pool)
        new = replace(old or policy, pool=policy.pool, before=policy.before)
        draft.put(key, new if after_s is None else replace(new, after_s=after_s))

    await session.catalog.records.commit(decide)


async def _check_room(session: Session, vdi: VdiInfo, survey: Survey) -> None:
    """Raise NoSpaceError if a disk's packed data clearly cannot be replicated again."""
    blocks: Counter[int] = Counter()
    for copies in survey.copies.values():
        # Objects that share a pack share its blocks afterwards, too.
        blocks |= Counter({p: n for p, n in copies[0].packed.items() if survey.is_own_pack(p)})
    needed = sum(
        n * BLOCK_SIZE * copies_in(pool_of(survey.deciders[pack])) for pack, n in blocks.items()
    )
    statuses = await session.reports(survey.map) if needed else {}
    known = portions_of(statuses)
    if not known or len(known) < len(statuses):
        return
    hot = rooms_of_pool(survey.map, vdi.record.pool, known)
    room = sum(max(0, round(r.free - (1 - NEARLY_FULL) * r.total)) for r in hot.values())
    if 0 < room < needed:
        # Shards go as their packs are unpacked, which helps only on the same nodes.
        pools = survey.map.cold.items()
        near = {n for n, pool in pools if any(hot.keys() & each.nodes for each in pool.stripes)}
        freed = {pack: n for pack, n in blocks.items() if pack >> POOL_SHIFT in near}
        room += await stored_bytes(session, survey, freed)
    if room < needed:
        raise NoSpaceError(
            f"{vdi.name} stays packed: its copies would take {format_size(needed)}, and there is"
            f" room for {format_size(room)}, as nodes unpack only up to {NEARLY_FULL:.0%} full"
        )


async def _note_exceptions(
    session: Session, vdi: VdiInfo, pool: ColdPoolRecord | None, survey: Survey | None
) -> None:
    """Say which data of a disk or its family the new policy does not reach."""
    layers = (await session.catalog.roots.of(vdi.record.family)).layers
    own = survey.own_layers if survey else await session.catalog.layers.of_vdi(vdi.id)
    # What it has inherited was written before its own first layer.
    older = {layer for layer in layers.difference(own) if layer < min(own, default=0)}
    if pool is None and survey is not None:
        older &= set(map(layer_of, survey.deciders.values()))
    for origin in await _writers(session, older):
        # Flattening moves no data while the origin has it: the copies share its blocks and packs.
        how = command("sheepctl vdi cold", origin) if origin else "sheepctl vdi flatten"
        note(
            f"what {vdi.name} has inherited from {origin or 'a deleted disk'} follows the policy"
            f" of that source: see {how}"
        )
    if pool and own and (why := _too_few(pool, min(map(copies_of, own)))):
        note(f"older snapshots of {vdi.name} stay replicated: {why}")


async def _writers(session: Session, layers: set[int]) -> list[str]:
    """Return the names of the VDIs that wrote some layers; an empty one for those that are gone."""
    catalog = session.catalog
    found = [await catalog.records.get(session.keys.layer(n), LayerRecord) for n in layers]
    names = {record.id: name for name, record, _ in await catalog.vdis.all()} if layers else {}
    return sorted({names.get(each.vdi, "") for each in found if each})


@with_session
async def note_clone(session: Session, source: int, clone: VdiInfo) -> None:
    """Say that a clone does not take over the policy of the disk `source`, if that has one."""
    own = await session.catalog.records.get(session.keys.cold_policy(source), ColdPolicy)
    if own is not None and own.pool != NO_POOL:
        note(
            f"the data that {clone.name} inherits follows its origin's cold policy; for what it"
            f" writes, set one with {command('sheepctl vdi cold', clone.name)} POOL"
        )
