"""Bugs put into the production code on purpose: a simulation that misses them is worth nothing."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from collections.abc import Set as AbstractSet
from contextlib import contextmanager
from typing import Any

import trio

from sheepfs.cluster import attachments
from sheepfs.core import holding
from sheepfs.core.clustermap import PlacementGroup
from sheepfs.core.errors import UnreachableError
from sheepfs.core.kv import KeyValue, Transaction
from sheepfs.core.wire import Header
from sheepfs.metadata import claims, outcomes
from sheepfs.net import epoch_proofs, fencing, router
from sheepfs.replication import object_writes
from sheepfs.volume import stored_reads, write_back
from sim.planted_damage import IN_ENUMERATION
from sim.planted_health import IN_HEALTH
from sim.planted_lanes import (
    IN_LANES,
    drop_adopted_reads_with_their_link,
    lease_objects_with_cached_writes,
)
from sim.planted_outages import IN_OUTAGES
from sim.planted_packs import IN_PACKS, edit
from sim.planted_recovery import IN_RECOVERIES
from sim.planted_segments import IN_SEGMENTS
from sim.planted_sharing import copy_a_deleted_base_into_each_heir, never_sweep
from sim.planted_splits import IN_SPLITS
from sim.planted_stat import subtract_whole_objects, trust_the_report_of_a_dead_holder
from storaged.leader import decision as leader
from storaged.leader import group_decision, liveness
from storaged.leader.decision import Groups
from storaged.recovery import peering, recovery
from storaged.replica import diskwork, gate
from storaged.replica import joining as catchup
from storaged.space import reclaim
from storaged.store import disk
from storaged.store.segments.checkpoints import Checkpoints

Put = Callable[[Any, str, Any], None]


def acknowledge_early(put: Put) -> None:
    """A write is acknowledged before all members have it."""
    left = object_writes.ObjectWrite.left
    at_most_one = property(left.__get__, lambda write, count: left.__set__(write, min(count, 1)))
    put(object_writes.ObjectWrite, "left", at_most_one)


def keep_the_leader_key(put: Put) -> None:
    """A leader that reaches nobody votes all others out, and nobody deposes it."""
    put(liveness, "may_lead", lambda others, reached, has_company: True)
    put(liveness.Liveness, "is_lost", lambda self, run: False)


def skip_epoch_check(put: Put) -> None:
    """A member takes requests of clients that know an older map."""
    check = gate.Gate.check

    def unchecked(self: gate.Gate, header: Header) -> gate.Role:
        if header.epoch < self._epoch:
            header = header._replace(epoch=self._epoch)
        return check(self, header)

    put(gate.Gate, "check", unchecked)


def serve_before_caught_up(put: Put) -> None:
    """A node says that it has caught up, and has not."""

    async def resync_group(self: recovery.Recovery, *_: Any) -> None: ...

    put(recovery.Recovery, "_resync_group", resync_group)


def trust_the_first_node_back(put: Put) -> None:
    """After a total outage, the first node back serves what it has, without peering."""
    put(peering.Peering, "_begin", lambda self, outage: None)


def take_each_end_for_a_clean_stop(put: Put) -> None:
    """Who was killed, or lost power, counts as one that has all that it acknowledged."""
    put(leader, "_has_all", lambda known, record, ended: known is not None)


def retry_failed_sync(put: Put) -> None:
    """A sync that failed is tried again, and believed."""

    def sync(self: disk.DiskHealth, call: Callable[[Any], None], target: Any) -> None:
        try:
            call(target)
        except OSError:
            call(target)

    put(disk.DiskHealth, "sync", sync)


def delete_strays_unconfirmed(put: Put) -> None:
    """What a sync member did not list is deleted, although it may have been made since."""

    def plan(ours: Any, theirs: Any, in_sync: set[int], *more: Any) -> Any:
        in_sync &= {item.oid for item in theirs}
        return original(ours, theirs, in_sync, *more)

    original = catchup.plan
    put(recovery, "plan", plan)


def level_from_the_stale_side(put: Put) -> None:
    """Who comes back first has the say, although its peers wrote without it."""

    def standings(groups: Groups, copies: int, needed: int, view: Any, *more: Any) -> Any:
        led = tuple(stale(group, view.live) for group in groups)
        return original(led, copies, needed, view, *more)

    def stale(group: PlacementGroup, live: AbstractSet[int]) -> PlacementGroup:
        back = [node for node in (*group.joining, *group.away) if node in live]
        if back and not any(node in live for node in group.sync):
            away = [node for node in (*group.sync, *group.away) if node not in back]
            group = PlacementGroup(group.changed, (back[0],), tuple(back[1:]), tuple(away))
        return group

    original = group_decision._standings
    put(group_decision, "_standings", standings)


def keep_links_to_the_voted_out(put: Put) -> None:
    """Who hangs is waited for, although it was voted out."""
    put(router.Router, "_give_up_on_lost", lambda self, old: None)


def fence_for_every_pool(put: Put) -> None:
    """Who takes a VDI waits for the dead that alone have a group, also where it has nothing."""

    async def read(pools: Any) -> None: ...

    put(fencing, "_read", read)


def take_whatever_has_no_lock(put: Put) -> None:
    """A VDI without a lock counts as free: readers and tools take it from who lost only etcd."""

    async def check(
        self: claims.Claims, name: str, record: Any, lock: KeyValue | None, purpose: Any
    ) -> None:
        if lock is not None:
            raise claims.held_by(name, lock)

    put(claims.Claims, "check", check)


def never_give_up_a_hung_disk(put: Put) -> None:
    """A disk that neither answers nor fails is waited for."""
    put(diskwork.DiskWork, "look", lambda self, activity: 0)


def take_lost_answers_for_failures(put: Put) -> None:
    """A change of etcd whose answer gets lost counts as one that was not made."""

    async def commit(self: outcomes.Outcomes, txn: Transaction, patience_s: float) -> int | None:
        try:
            return await self._send(txn)
        except outcomes.AnswerLostError as error:
            raise UnreachableError(str(error)) from error

    put(outcomes.Outcomes, "commit", commit)


def free_deleted_objects_in_the_loop(put: Put) -> None:
    """All that a daemon serves waits while the disk frees what was deleted."""
    old = "yield from state.tasks.write(checkpoint.release, "
    edit(put, Checkpoints, "_checkpoint", old, "checkpoint.release(")


def flush_before_early_writes(put: Put) -> None:
    """A flush does not wait for what programs were told is written."""
    put(write_back.WriteBack, "when_complete", lambda self, begin: begin())
    put(write_back.WriteBack, "flush", write_back.WriteBack._flush_after_writes)


def free_the_disks_of_a_dead_process(put: Put) -> None:
    """Readers and idle mounts take a disk whose programs wait for their mount's next process."""
    put(claims, "_place", lambda owner: [])


def let_the_source_write_again(put: Put) -> None:
    """A file whose disk was handed over to another host is not fenced."""
    table = dict(holding.FOR_ALL_FILES)
    del table[holding.Disk.OFFERED, holding.Event.LOSE]
    put(holding, "FOR_ALL_FILES", table)


def trust_the_map_for_a_second(put: Put) -> None:
    """A host that does not hold a disk misses what another has just flushed."""

    async def is_unchanged(self: stored_reads.StoredReads) -> bool:
        return trio.current_time() - self._looked_at < 1.0

    put(stored_reads.StoredReads, "_is_unchanged", is_unchanged)


def read_without_a_lease(put: Put) -> None:
    """A host that does not hold a disk believes any one node that accepts its map and token."""
    put(stored_reads.StoredReads, "_has_lease", lambda self: True)
    put(epoch_proofs.EpochProofs, "covers", lambda self, group, mark: True)


def attach_within_a_readers_lease(put: Put) -> None:
    """A new holder writes at once, though a node that it could not fence may serve a reader."""
    put(attachments, "READER_LEASE_S", 0.0)


IN_FAMILIES: dict[str, Callable[[Put], None]] = {
    take_lost_answers_for_failures.__name__: take_lost_answers_for_failures
}
"""What only the operations of `family.py` find."""


def never_forget_a_layer(put: Put) -> None:
    """The record of an empty layer stays, and each reclaim tells all nodes about it."""
    put(reclaim, "is_forgettable", lambda order: False)


PLANTED: dict[str, Callable[[Put], None]] = {
    plant.__name__: plant
    for plant in (
        trust_the_first_node_back,
        keep_the_leader_key, serve_before_caught_up, fence_for_every_pool,
        take_whatever_has_no_lock, never_give_up_a_hung_disk,
        free_the_disks_of_a_dead_process, let_the_source_write_again, read_without_a_lease,
        lease_objects_with_cached_writes, drop_adopted_reads_with_their_link,
        trust_the_report_of_a_dead_holder, subtract_whole_objects,
    )
}  # fmt: skip
"""What seeds find soon."""

IN_STORIES: dict[str, Callable[[Put], None]] = {
    plant.__name__: plant
    for plant in (
        take_each_end_for_a_clean_stop, retry_failed_sync,
        free_deleted_objects_in_the_loop, skip_epoch_check, delete_strays_unconfirmed,
        level_from_the_stale_side, keep_links_to_the_voted_out, acknowledge_early,
        flush_before_early_writes,
        trust_the_map_for_a_second, attach_within_a_readers_lease,
    )
}  # fmt: skip
"""What a story finds in a second; most need what few seeds bring, like the loss of all copies."""


IN_AGEING = {
    plant.__name__: plant
    for plant in (
        copy_a_deleted_base_into_each_heir, never_sweep, never_forget_a_layer,
    )
}  # fmt: skip
"""What costs space or requests, and no byte of data."""

ALL = {**IN_AGEING, **PLANTED, **IN_FAMILIES, **IN_STORIES, **IN_PACKS, **IN_HEALTH}
ALL |= IN_ENUMERATION | IN_SEGMENTS | IN_SPLITS | IN_OUTAGES | IN_LANES | IN_RECOVERIES


@contextmanager
def planted(name: str) -> Iterator[None]:
    """Have one of the bugs in the block; none if the name is empty."""
    former: list[tuple[Any, str, Any]] = []

    def put(owner: Any, what: str, value: Any) -> None:
        former.append((owner, what, getattr(owner, what, None)))
        setattr(owner, what, value)

    if name:
        ALL[name](put)
    try:
        yield
    finally:
        for owner, what, value in reversed(former):
            if value is None:
                delattr(owner, what)
            else:
                setattr(owner, what, value)
