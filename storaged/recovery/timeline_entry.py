"""A starting daemon's side of `sheepfs.recovery.admission`: it joins, rewinds or waits.

Always holds: the superblock names the new timeline only when nothing of the abandoned one is left.
So an interrupted rewind is done again.
"""

from __future__ import annotations

import logging

import trio

from sheepfs.core.keys import Keys
from sheepfs.core.kv import Put, Transaction
from sheepfs.core.timeline import Chain, Numbers, Verdict, describe, forks, id_of, rewound
from sheepfs.metadata.catalog import Catalog
from sheepfs.metadata.history import WentBackError
from sheepfs.metadata.restored import stay_on_timeline
from sheepfs.metadata.store import NO_ANSWER, LeaseGoneError
from sheepfs.metadata.store import Store as MetadataStore
from sheepfs.monitoring.logs import fields
from sheepfs.recovery import admission
from sheepfs.recovery.admission import Arrival, DivergedRecord
from storaged.membership import etcd_witness
from storaged.membership.epoch_memory import seen_by
from storaged.recovery.issued_fences import issued_fences
from storaged.store.directory import Directory
from storaged.store.rewind import drop_layers
from storaged.store.saved_map import forget_map, saved_map
from storaged.store.store import Store

log = logging.getLogger(__name__)

POLL_S = 1.0
LEASE_S = 10


def arrival(directory: Directory, objects: Store) -> Arrival:
    """Read what a data directory knows. Blocks. Raises DiskError."""
    saved = saved_map(directory)
    if saved and saved.chain and not directory.past.chain:
        # A daemon of an earlier release has served it, which keeps the timeline only in the map.
        directory.set_past(directory.past._replace(chain=saved.chain))
    past = directory.past
    if saved and saved.epoch > past.epoch:
        # A crash came between saving the map and recording its epoch.
        past = past._replace(epoch=saved.epoch, written=saved.epoch)
    if saved and saved.epoch == past.epoch:
        past = past._replace(terms=saved.terms)
    seen = seen_by(directory, past.epoch, last_layer=objects.last_layer)
    memory = etcd_witness.saved_memory(directory)
    return Arrival(directory.superblock.node or 0, past, seen, memory, saved)


async def enter(
    store: MetadataStore, keys: Keys, directory: Directory, objects: Store
) -> tuple[Verdict, Arrival]:
    """Bring a drive onto etcd's timeline, if that is allowed. Raises SheepError.

    After DIVERGED, the caller calls `wait_for_decision`. After REWINDS, it opens the store anew
    and enters again. An unfinished restore then learns of the layers that the drive has kept.
    """
    drive = arrival(directory, objects)
    verdict, chain, past = await admission.check_in(store, keys, drive)
    drive = drive._replace(past=past)
    await stay_on_timeline(store, keys, chain)
    if verdict is Verdict.DIVERGED and await admission.is_given_up(store, keys, drive):
        log.warning(
            "an operator has given up this drive's writes on %s", describe(id_of(drive.past.chain)),
            extra=fields(event="timeline-given-up", node=drive.node),
        )  # fmt: skip
        directory.mark_behind()
        firsts = [timeline.first for timeline in forks(drive.past.chain, chain)]
        lowest = Numbers(*map(min, firsts[0], firsts[-1]))
        await drop_layers(objects, lowest, await _layers_in_use(store, keys))
    elif verdict is not Verdict.REWINDS:
        return verdict, drive
    await _rewind(store, keys, directory, drive, chain)
    return Verdict.REWINDS, drive


async def _layers_in_use(store: MetadataStore, keys: Keys) -> dict[int, int]:
    disks = [disk for _, disk, _ in await Catalog(store, keys).vdis.all_alive() if not disk.clean]
    return {layer: one.last_generation for one in disks for layer in (one.layer, one.next, one.map)}


async def _rewind(
    store: MetadataStore, keys: Keys, directory: Directory, drive: Arrival, chain: Chain
) -> None:
    """Forget the tokens and maps of the other timeline, which would outrank those of this one."""
    last_shared = min(timeline.origin.position for timeline in forks(drive.past.chain, chain))
    tokens = directory.tokens()
    kept = {vdi: token for vdi, token in tokens.items() if token <= last_shared}
    if kept != tokens:
        # The dropped tokens have also fenced holders from before the fork (I6).
        directory.replace_tokens(await issued_fences(store, keys) | kept)
    if drive.past.chain != directory.past.chain:
        directory.set_past(drive.past)  # So far, only the saved map has shown this fork.
    forget_map(directory)
    directory.write_note(etcd_witness.NOTE, b"")
    past = rewound(drive.past, chain)
    # An id that the abandoned timeline has issued may be another drive's here.
    is_older = all(drive.node <= fork.first.node for fork in forks(drive.past.chain, chain))
    directory.set_past(past, keeps_node_id=is_older)
    await admission.forget_decision(store, keys, drive.node)
    log.warning("this drive is now on %s", describe(id_of(chain)))


def why_waiting(drive: Arrival) -> str:
    """Say why a diverged drive is not served."""
    return (
        f"node {drive.node} waits: it has writes of {describe(id_of(drive.past.chain))}, which this"
        " etcd's timeline lacks. See: sheepctl metadata status"
    )


async def wait_for_decision(store: MetadataStore, keys: Keys, drive: Arrival, host: str) -> None:
    """Show a diverged drive to operators, until another start may have another outcome."""
    log.error("%s", why_waiting(drive), extra=fields(event="timeline-diverged", node=drive.node))
    record = DivergedRecord(drive.node, id_of(drive.past.chain), drive.past.epoch, host)
    lease = 0
    while True:
        try:
            if not (lease and await store.keep_alive(lease)):
                granted = await store.grant(LEASE_S)
                put = Put(f"{keys.diverged}{drive.node}", record.encode(), granted)
                await store.commit(Transaction([], [put]))
                lease = granted
            await trio.sleep(POLL_S)
            verdict, _, _ = await admission.check_in(store, keys, drive)
            if verdict is not Verdict.DIVERGED or await admission.is_given_up(store, keys, drive):
                await store.revoke(lease)
                return
        except WentBackError:
            await trio.sleep(POLL_S)
            return  # The other side's etcd may have taken this one's place.
        except (LeaseGoneError, *NO_ANSWER):
            await trio.sleep(POLL_S)
