"""A starting drive meets the timeline in etcd.

Always holds:
- A node checks in before it announces itself. While the timeline is open, a newer map that the node
  has saved takes the place of the restored one, with its nodes, members and cold pools.
- A drive with writes that the timeline lacks changes nothing, and waits for an operator (I19).
- An operator gives up the writes that a drive has had so far, and never later ones.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import NamedTuple

from sheepfs.core.clustermap import ClusterMap
from sheepfs.core.cold_records import ColdPoolRecord
from sheepfs.core.keys import Keys
from sheepfs.core.kv import Delete, Put, Transaction, Unchanged
from sheepfs.core.metadata_export import beyond, first_keys
from sheepfs.core.records import ClassesRecord, FencingRecord, Record
from sheepfs.core.restore import Restore
from sheepfs.core.seen import EtcdMemory, HighestSeen
from sheepfs.core.timeline import (
    MEMBER,
    Chain,
    Numbers,
    Past,
    Verdict,
    descends,
    extended,
    id_of,
    judge,
    seen_from,
)
from sheepfs.metadata.restored import refusal, refuse_restored
from sheepfs.metadata.store import Store
from sheepfs.metadata.stored_map import read_map, write_map
from sheepfs.metadata.transactions import Records


@dataclass(frozen=True, slots=True)
class DivergedRecord(Record):
    """A drive's writes on another timeline, up to an epoch.

    It is in `diverged/<node>`, leased, while the drive's daemon waits for a decision, and in
    `given-up/<node>` from that decision until the daemon has carried it out.
    """

    node: int
    timeline: str
    epoch: int
    host: str = ""
    kept: str = ""
    """The timeline that the operator has chosen instead. A later recovery has to ask again."""


class Arrival(NamedTuple):
    """What a data directory knows when its daemon starts."""

    node: int
    past: Past
    seen: HighestSeen
    memory: EtcdMemory
    saved: ClusterMap | None


async def check_in(store: Store, keys: Keys, drive: Arrival) -> tuple[Verdict, Chain, Past]:
    """Judge a drive. If it may join, add what it knows to a restored map. Safe to repeat.

    Returns:
        The verdict, the timeline that etcd is on, and the drive's past as it was judged.

    Raises:
        UsageError: etcd was rolled back, and no recovery has followed.
        SheepError: etcd does not answer.
    """
    while found := await read_map(store, keys):
        current, restore = found.map, found.map.restore
        past = seen_from(drive.past, current.past)
        if past != drive.past and id_of(drive.past.chain) == current.timeline:
            raise refusal("this data directory", "other leaders have made its last cluster maps")
        unused = await _if_first(store, keys, current, drive)
        is_open = current.awaits_saved_maps
        verdict = judge(past, current.chain, is_open=is_open, is_first=bool(unused))
        if verdict in (Verdict.REWINDS, Verdict.DIVERGED):
            if is_open and (again := await read_map(store, keys)) and again.map != current:
                continue  # Another drive was first, and may have brought this one's timeline.
            await _refuse_rollback(store, keys, current.chain, drive.past.chain)
            return verdict, current.chain, past
        if restore is None or (verdict is Verdict.JOINS and drive.seen.epoch >= restore.epoch):
            return verdict, current.chain, past
        following, puts = current, list[Put]()
        if verdict is Verdict.EXTENDS:
            following, puts = _extend(keys, current, restore, drive)
        following = _with_knowledge(following, drive)
        if following == current:
            return verdict, current.chain, past
        assert following.restore is not None
        if not puts and following.restore.seen.layer > max(restore.seen.layer, restore.known.layer):
            puts.append(Put(keys.unadopted, b"%d" % restore.epoch))
        puts += await _records_for(store, keys, current, following)
        epoch = max(current.epoch + 1, following.restore.epoch)
        if is_open:
            following = replace(following, restore=following.restore._replace(open_in=epoch))
        if await write_map(store, keys, found, replace(following, epoch=epoch), unused, puts):
            return verdict, following.chain, past
    return Verdict.JOINS, (), drive.past


async def _if_first(
    store: Store, keys: Keys, current: ClusterMap, drive: Arrival
) -> list[Unchanged]:
    """Return the condition under which an open timeline may still get the drive's as its parent.

    There is none once another drive has checked in, or a layer was issued: the drive may have
    another layer of that id.
    """
    restore = current.restore
    if not (current.chain and restore and current.awaits_saved_maps) or restore.seen.epoch:
        return []
    counter = await store.get(keys.counter("layer"))
    if counter is None or int(counter.value) != current.chain[-1].first.layer:
        return []
    return (
        []
        if await is_given_up(store, keys, drive)
        else [Unchanged(counter.key, counter.mod_revision)]
    )


async def _refuse_rollback(store: Store, keys: Keys, chain: Chain, own: Chain) -> None:
    """An etcd that lacks even the start of the drive's timeline is no other side, but outdated."""
    if len(own) > len(chain) and descends(own, chain):
        fork = HighestSeen(epoch=own[len(chain)].fork_epoch)
        await refuse_restored(store, keys, [("this data directory", fork)])


def _extend(
    keys: Keys, current: ClusterMap, restore: Restore, drive: Arrival
) -> tuple[ClusterMap, list[Put]]:
    """Make the drive's past that of the timeline."""
    *parents, own = extended(current.chain, drive.past)
    puts = []
    if len(parents) >= len(current.chain):
        # The drive's timeline has begun at the same numbers as this one, so skip them once more.
        seen = Numbers(drive.seen.epoch, drive.seen.token, layer=drive.seen.layer)
        used = parents[-1].first.at_least(own.first).at_least(seen)
        own = own._replace(first=beyond(used, drive.saved or current))
        restore = restore._replace(epoch=own.first.epoch, was_in_use=True)
        puts = [Put(keys.root + key, value) for key, value in first_keys(own).items()]
    return replace(current, chain=(*parents, own), restore=restore), puts


def _with_knowledge(current: ClusterMap, drive: Arrival) -> ClusterMap:
    """Return the map with what a drive has seen and saved, still in the same epoch."""
    restore, saved = current.restore, drive.saved
    assert restore is not None
    restore = restore._replace(seen=HighestSeen(*map(max, restore.seen, drive.seen)))
    if current.chain and (origin := current.chain[-1].origin).kind == MEMBER:
        has_seen_more = drive.memory.base + drive.memory.last_write.revision > origin.position
        restore = restore._replace(was_in_use=restore.was_in_use or has_seen_more)
    if current.awaits_saved_maps and saved and restore.known.epoch < saved.epoch < restore.epoch:
        restore = restore._replace(known=restore.known._replace(epoch=saved.epoch))
        # Without its marks, since a write may have followed it.
        current = replace(saved, epoch=current.epoch, chain=current.chain, unwritten={})
    fork_epoch = current.chain[-1].fork_epoch if current.chain else 0
    if current.awaits_saved_maps and fork_epoch > restore.known.epoch:
        # No saved map has told who led in the last epochs, so these terms would feign a fork.
        current = replace(current, terms=())
    return replace(current, restore=restore)


async def _records_for(store: Store, keys: Keys, old: ClusterMap, new: ClusterMap) -> list[Put]:
    """Return the records without which the leader would undo what a map says."""
    puts = []
    if new.hot_class != old.hot_class:
        puts.append(Put(keys.setting("classes"), ClassesRecord(new.hot_class).encode()))
    for number, pool in new.cold.items():
        if await store.get(key := keys.cold_pool(number)) is None:
            name, device_class = f"restored-{number}", new.cold_class(number)
            record = ColdPoolRecord(number, str(pool.code), name, device_class=device_class)
            puts.append(Put(key, record.encode()))
    return puts


async def diverged(store: Store, keys: Keys) -> list[DivergedRecord]:
    """Return the drives whose daemons wait for an operator to pick a side."""
    records = Records(store, keys)
    return await records.read_all(keys.diverged, lambda kv: DivergedRecord.decode(kv.value))


async def give_up(store: Store, keys: Keys, drive: DivergedRecord) -> None:
    """Let a drive drop its writes on another timeline, and join this one. Safe to repeat."""
    word = replace(drive, kept=await _timeline_of(store, keys))
    await store.commit(Transaction([], [Put(f"{keys.given_up}{drive.node}", word.encode())]))


async def _timeline_of(store: Store, keys: Keys) -> str:
    return (await Records(store, keys).get(keys.fencing, FencingRecord) or FencingRecord()).timeline


async def is_given_up(store: Store, keys: Keys, drive: Arrival) -> bool:
    """Return whether an operator has given up all the writes that this timeline lacks."""
    word = await Records(store, keys).get(f"{keys.given_up}{drive.node}", DivergedRecord)
    if word is None or word.kept != await _timeline_of(store, keys):
        return False
    return word.timeline == id_of(drive.past.chain) and drive.past.written <= word.epoch


async def forget_decision(store: Store, keys: Keys, node: int) -> None:
    """Remove the records of a drive that has dropped its writes."""
    changes = [Delete(f"{prefix}{node}") for prefix in (keys.given_up, keys.diverged)]
    await store.commit(Transaction([], changes))
