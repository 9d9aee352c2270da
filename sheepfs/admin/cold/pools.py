"""Operations on cold pools, and on packing as a whole (docs/guide/cold.md).

Always holds:
- A change that is refused stores nothing.
- A pool's id is above all that etcd, the map and the disks of running nodes know (I4).
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import dataclass, replace

import trio

from sheepfs.admin.base.client import with_session
from sheepfs.admin.base.features import require_level
from sheepfs.admin.base.records import Protection
from sheepfs.admin.base.session import Session
from sheepfs.admin.cold.protection import stripe_protection, weakest, weaknesses
from sheepfs.admin.cold.survey import ask_running
from sheepfs.admin.nodes.classes import ANY, parse_class, wished_map
from sheepfs.admin.nodes.shard_gaps import ShardGaps
from sheepfs.core.clustermap import ClusterMap
from sheepfs.core.cold_records import DEFAULT_AFTER_S, NO_POOL, ColdPoolRecord, PackingRecord
from sheepfs.core.device_classes import candidates
from sheepfs.core.errors import (
    TerminalError,
    UnreachableError,
    UsageError,
    VdiExistsError,
    VdiNotFoundError,
)
from sheepfs.core.geometry import BLOCK_SIZE
from sheepfs.core.quoting import excerpt
from sheepfs.core.stripe_layouts import default_code, shortfall
from sheepfs.core.stripe_placement import is_writable, nodes_in
from sheepfs.core.stripes import COLD_POOLS, Code
from sheepfs.metadata.transactions import Draft
from sheepfs.net.pack_usage import pools_on_disk, stripes_of
from sheepfs.runtime.feedback import note
from sheepfs.runtime.units import MAX_DURATION_S

NONE = "none"
DEFAULT = "default"
"""Words that stand where a pool's name does."""
MAP_PATIENCE_S = 60.0
POLL_S = 0.1
_CLOSED = "it is being deleted; if that was interrupted, repeat sheepctl cold delete"
_NAME = re.compile(r"[A-Za-z][A-Za-z0-9_.-]{0,62}")


@dataclass(frozen=True, slots=True)
class ColdPoolInfo:
    """A cold pool as it is now. Sizes are None if no storage daemon tells them.

    Attributes:
        device_class: `ssd`, `hdd` or `any`.
        survives: that of its weakest stripe; None until the map has the pool.
        data: bytes in its packs before compression; estimated from a sample of them.
        stored: bytes of its shards on the nodes that answered.
        stripes_lacking: stripes that take no packs, because a node is missing or being filled.
        problem: what the cluster lacks to hold it, or that it is being deleted; else empty.
    """

    name: str
    id: int
    code: str
    device_class: str
    compress: bool
    survives: Protection | None
    data: int | None
    stored: int | None
    stripes: int
    stripes_lacking: int
    problem: str


@dataclass(frozen=True, slots=True)
class Packing:
    """The settings for all pools. Disks without a policy follow `default_pool`, if it is set."""

    paused: bool
    default_pool: str | None
    default_after_s: float | None


@dataclass(frozen=True, slots=True)
class ColdStatus:
    """All cold pools, and how packing fares.

    Attributes:
        packing_waits, removal_waits: why nodes cannot pack, or remove unused packs, just now.
        lost_packs: packs in use that have too few shards to be read.
        unanswered: nodes whose part is missing from these figures.
    """

    pools: tuple[ColdPoolInfo, ...]
    packing: Packing
    packing_waits: tuple[str, ...] = ()
    removal_waits: tuple[str, ...] = ()
    lost_packs: int = 0
    unanswered: tuple[int, ...] = ()


@dataclass(frozen=True, slots=True)
class Plan:
    """A pool that can be created, and what an operator must accept first."""

    record: ColdPoolRecord
    warnings: tuple[str, ...]


@with_session
async def pool_records(session: Session) -> dict[int, ColdPoolRecord]:
    """Return the pools by id; one without a name goes by its id."""
    found = await session.catalog.records.read_all(
        session.keys.cold_pools, lambda kv: ColdPoolRecord.decode(kv.value)
    )
    return {pool.id: replace(pool, name=pool.name or str(pool.id)) for pool in found}


def pool_named(pools: Mapping[int, ColdPoolRecord], name: str) -> ColdPoolRecord:
    """Return a pool. Raises VdiNotFoundError, which names those that there are."""
    for pool in pools.values():
        if pool.name == name:
            return pool
    names = ", ".join(sorted(pool.name for pool in pools.values()))
    advice = f"use {names}" if names else "sheepctl cold create makes one"
    raise VdiNotFoundError(f"there is no cold pool {excerpt(name)}: {advice}")


@with_session
async def require_open(session: Session, draft: Draft, pool: int) -> None:
    """Have a policy that names a pool commit only while that is not being deleted (UsageError)."""
    if pool != NO_POOL:
        record = await draft.get(session.keys.cold_pool(pool), ColdPoolRecord)
        if record is None or record.closed:
            raise UsageError(f"the cold pool cannot be used: {_CLOSED}")


def check_after(after_s: float | None) -> None:
    """Refuse what is no age in seconds (UsageError)."""
    if after_s is not None and not (
        type(after_s) in (int, float) and 0 <= after_s <= MAX_DURATION_S
    ):
        raise UsageError(f"after {excerpt(after_s)}: give a time from 0 to 1000 years")


@with_session
async def plan_pool(
    session: Session,
    name: str,
    *,
    code: str | None = None,
    device_class: str = ANY,
    compress: bool = True,
) -> Plan:
    """Check a new pool, and change nothing. Raises as `create_pool`."""
    if not isinstance(name, str) or not _NAME.fullmatch(name) or name in (NONE, DEFAULT):
        raise UsageError(
            f"pool name {excerpt(name)}: use a letter, then up to 62 letters, digits and _.-,"
            f" but neither {NONE} nor {DEFAULT}"
        )
    wanted, of_class = None if code is None else Code.parse(str(code)), parse_class(device_class)
    pools = await pool_records(session)
    if any(pool.name == name for pool in pools.values()):
        raise VdiExistsError(f"a cold pool {name!r} exists: sheepctl cold list shows it")
    # First, as the classes of older daemons are not known.
    await require_level(session)
    found = await wished_map(session)
    nodes = candidates(found, of_class)
    chosen = wanted or default_code(nodes)
    if problem := shortfall(chosen, nodes):
        zones = len({node.zone for node in nodes.values()})
        raise TerminalError(
            f"{problem}. Now {len(nodes)} {of_class + ' ' if of_class else ''}nodes in {zones}"
            f" zone{'s' * (zones != 1)} take data; a zone is a host, unless daemons have --zone"
        )
    # After an import of older metadata, disks may have shards of pools that etcd has forgotten.
    on_disk = await ask_running(session, found, lambda _, link: pools_on_disk(link))
    if found.restore and (found.awaits_saved_maps or found.nodes.keys() - on_disk.keys()):
        raise TerminalError(
            "the metadata was restored, and a node that is absent may have a pool with the next id:"
            " start all nodes, or remove those that never come back"
        )
    used = {*pools, *found.cold, *found.deleted_cold}.union(*on_disk.values())
    number = max((n for n in used if n in COLD_POOLS), default=COLD_POOLS[0] - 1) + 1
    if number not in COLD_POOLS:
        raise TerminalError(f"all {len(COLD_POOLS)} ids of cold pools are used up")
    warnings = weaknesses(chosen, nodes)
    return Plan(ColdPoolRecord(number, str(chosen), name, bool(compress), of_class), (*warnings,))


@with_session
async def create_pool(
    session: Session,
    name: str,
    *,
    code: str | None = None,
    device_class: str = ANY,
    compress: bool = True,
    default: bool = False,
    after_s: float | None = None,
    yes: bool = False,
) -> ColdPoolInfo:
    """Create a cold pool, and wait until the cluster map has it.

    Args:
        code: like `4+2`; None: one that survives the loss of two hosts.
        default, after_s: see `set_default`.
        yes: accept a weak layout.

    Raises:
        UsageError: a bad argument, or `yes` is needed. VdiExistsError: the name is taken.
        TerminalError: a daemon is too old, or the cluster cannot hold the code.
        UnreachableError: it is stored, but no leader has acted upon it yet.
    """
    check_after(after_s)
    if after_s is not None and not default:
        raise UsageError(
            "an age can be given only for the default pool; sheepctl vdi cold sets the age for one"
            " disk"
        )

    async def decide(draft: Draft) -> ColdPoolRecord:
        while True:
            plan = await plan_pool(
                session, name, code=code, device_class=device_class, compress=compress
            )
            # Rivals want the same id, so this also keeps names unique.
            if await draft.read(key := session.keys.cold_pool(plan.record.id)) is None:
                break
            if plan.record.id not in await pool_records(session):
                raise TerminalError(f"etcd key {key} cannot be read: is it of a newer version?")
        if plan.warnings and not yes:
            raise UsageError(f"{'; '.join(plan.warnings)}. Pass yes=True to accept that")
        draft.put(key, plan.record)
        if default:
            await _draft_default(session, draft, plan.record.id, after_s)
        return plan.record

    record = await session.catalog.records.commit(decide)
    if default:
        await _note_copies(session, record)
    with trio.move_on_after(MAP_PATIENCE_S):
        while record.id not in (found := await session.cluster_map()).cold:  # noqa: ASYNC110
            await trio.sleep(POLL_S)
        return _described(found, record, 0, 0)
    raise UnreachableError(
        f"the pool {name} is recorded, but no leader has put it into the map yet: sheepctl cluster"
        " status tells more"
    )


async def _note_copies(session: Session, pool: ColdPoolRecord) -> None:
    if (parity := Code.parse(pool.code).parity) >= await session.catalog.vdis.default_copies():
        note(f"{pool.name} packs only disks with more than {parity} copies")


async def _draft_default(session: Session, draft: Draft, pool: int, after_s: float | None) -> None:
    key = session.keys.setting("packing")
    old = await draft.get(key, PackingRecord) or PackingRecord()
    if after_s is None:
        after_s = old.default_after_s if pool else DEFAULT_AFTER_S
    draft.put(key, replace(old, default_pool=pool, default_after_s=after_s))


@with_session
async def get_packing(session: Session) -> Packing:
    """Return the settings for all pools."""
    setting = await session.setting("packing", PackingRecord())
    if not setting.default_pool:
        return Packing(setting.paused, None, None)
    pool = (await pool_records(session)).get(setting.default_pool)
    name = pool.name if pool else str(setting.default_pool)
    return Packing(setting.paused, name, setting.default_after_s)


@with_session
async def set_default(session: Session, pool: str | None, after_s: float | None = None) -> Packing:
    """Set the pool for all disks without a policy. With None, their data stays as it is.

    Args:
        after_s: how long data must be unchanged; None: as before, at first a day.
    """
    check_after(after_s)
    number = NO_POOL
    if pool is not None and pool != NONE:
        record = pool_named(await pool_records(session), pool)
        number = record.id
        await _note_copies(session, record)
    elif after_s is not None:
        raise UsageError("an age needs a pool")

    async def decide(draft: Draft) -> None:
        await require_open(session, draft, number)
        await _draft_default(session, draft, number, after_s)

    await session.catalog.records.commit(decide)
    return await get_packing(session)


@with_session
async def set_paused(session: Session, paused: bool) -> Packing:
    """Pause or resume packing and unpacking on all nodes."""
    await session.change_setting("packing", PackingRecord(), paused=bool(paused))
    return await get_packing(session)


@with_session
async def get_status(session: Session, *, with_sizes: bool = True) -> ColdStatus:
    """Return all cold pools, and how packing fares."""
    records, packing = await pool_records(session), await get_packing(session)
    if not records:
        return ColdStatus((), packing)
    found = await session.cluster_map()
    statuses = await session.reports(found)
    found = ShardGaps.of(statuses).applied_to(found)
    parts = [each.packing or {} for each in statuses.values()]
    pools = [
        await _measured(session, found, record) if with_sizes else _described(found, record)
        for record in sorted(records.values(), key=lambda record: record.name)
    ]
    return ColdStatus(
        tuple(pools),
        packing,
        tuple(sorted({str(why) for part in parts for why in part.get("packing_waits", ())})),
        tuple(sorted({str(why) for part in parts for why in part.get("removal_waits", ())})),
        sum(int(part.get("lost_packs", 0)) for part in parts),
        tuple(sorted(node for node, each in statuses.items() if not each.answers)),
    )


async def _measured(session: Session, found: ClusterMap, record: ColdPoolRecord) -> ColdPoolInfo:
    answers = await ask_running(session, found, lambda _, link: stripes_of(link, record.id))
    if not answers:
        return _described(found, record)
    rows = [row for each in answers.values() for row in each]
    # Each node of a stripe has a shard of every pack; of those that differ, the fullest counts.
    blocks = {row.pg: row.blocks for row in sorted(rows, key=lambda row: row.shards)}
    return _described(found, record, sum(blocks.values()) * BLOCK_SIZE, sum(r.size for r in rows))


def _described(
    found: ClusterMap, record: ColdPoolRecord, data: int | None = None, stored: int | None = None
) -> ColdPoolInfo:
    code, nodes = Code.parse(record.code), nodes_in(found)
    stripes = found.cold[record.id].stripes if record.id in found.cold else ()
    survives = weakest(
        stripe_protection(found, record.id, pg) for pg, each in enumerate(stripes) if each.changed
    )
    return ColdPoolInfo(
        record.name, record.id, record.code, record.device_class or ANY, record.compress, survives,
        data, stored, len(stripes), sum(not is_writable(each, code, nodes) for each in stripes),
        _CLOSED if record.closed else shortfall(code, candidates(found, record.device_class)),
    )  # fmt: skip
