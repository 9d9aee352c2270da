"""Scrubbing: this node's background check of what it has, by a schedule and at a limited rate.

What it decides is in `storaged.scrub.schedule`; its two passes are `selfcheck` (every byte of this
node's copies) and `agreement` (all members of a group).

Always holds:
- One object at a time; clients come first, as far as the interval allows (`Timetable`).
- The position of a pass survives a restart, except for the last minute (`scrub.json`).
- The record of damage is saved with it, within seconds of a change.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Awaitable, Callable, Iterable
from dataclasses import dataclass, field
from functools import partial
from typing import Any

import trio

from sheepfs.core.errors import DiskError, ProtocolError, ShortageError, UsageError
from sheepfs.core.geometry import OBJECT_SIZE
from sheepfs.core.records import ScrubRecord
from sheepfs.core.stripes import COLD_POOLS
from sheepfs.core.wire import Buffer, Header
from sheepfs.metadata.catalog import Catalog
from storaged.cold.shard_recovery import ShardRecovery
from storaged.membership.settings import Setting
from storaged.net.server import Client, json_object
from storaged.replica.damage import DAMAGED, OF_OBJECTS
from storaged.replica.pacing import Work
from storaged.replica.replica import Replica
from storaged.scrub.agreement import Agreement
from storaged.scrub.damage_keeper import DamageKeeper
from storaged.scrub.findings import Findings, decode, encode
from storaged.scrub.schedule import (
    END_OF_GROUP,
    Groups,
    Kind,
    Pass,
    Policy,
    Position,
    Schedule,
    policy_of,
)
from storaged.scrub.selfcheck import SelfCheck
from storaged.scrub.timetable import Timetable

log = logging.getLogger(__name__)

NOTE = "scrub.json"
SAVE_EVERY_S = 60.0
SAVE_DAMAGE_EVERY_S = 2.0
WAIT_S = 5.0
"""How often to check whether this node has finished resyncing."""
SHOWN = 100
"""Problems in one answer to SCRUB."""


@dataclass(slots=True)
class _Skipped:
    """What light pass `number` has skipped so far; it outlasts interruptions, but not a restart."""

    number: int
    groups: list[tuple[int, int]] = field(default_factory=list)
    objects: set[int] = field(default_factory=set)


class Scrubber:
    """All scrubbing of one daemon."""

    def __init__(
        self,
        replica: Replica,
        catalog: Catalog,
        setting: Setting[ScrubRecord],
        shards: ShardRecovery | None = None,
    ) -> None:
        self._replica = replica
        self._shards = shards
        self._setting = setting
        self._findings = Findings(problems=replica.local.damage)
        self._schedule = Schedule.fresh(replica.gate.node, trio.current_time(), self._policy())
        self._selfcheck = SelfCheck(replica, self._findings)
        self._agreement = Agreement(replica, catalog, self._findings, self._pace)
        self.keeper = DamageKeeper(
            replica, catalog, self._selfcheck, self._agreement, shards, self._pace
        )
        self._skipped = _Skipped(0)
        self._timetable = Timetable()
        self._wanted = trio.Event()
        self._saving = trio.Lock()
        self._free_at = self._paced_at = self._saved_at = trio.current_time()
        self._saved = b""
        self._rate = 0.0
        if shards:
            shards.on_found, shards.on_repaired = self._shard_found, self._shard_repaired

    def _shard_found(self) -> None:
        self._findings.found += 1

    def _shard_repaired(self) -> None:
        self._findings.repaired += 1

    def _policy(self) -> Policy:
        found = self._setting.value
        return policy_of(found.enabled, found.rate, found.light_days, found.deep_days)

    # -- working ----------------------------------------------------------------------------

    async def run(self) -> None:
        """Scrub until cancelled; a failed disk ends the daemon."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._setting.run)
            nursery.start_soon(self._follow_setting)
            try:
                await self._load()
            except DiskError as error:
                self._replica.local.disk.failed(error)
                return
            for work in (self._work, self.keeper.run, self._save_damage):
                nursery.start_soon(self._repeat, work)

    async def _repeat(self, work: Callable[[], Awaitable[None]]) -> None:
        try:
            while True:
                await work()
        except DiskError as error:
            self._replica.local.disk.failed(error)

    async def _follow_setting(self) -> None:
        while True:
            await self._setting.changed.wait()
            self._wake()

    def _wake(self) -> None:
        self._wanted.set()
        self._wanted = trio.Event()

    async def _work(self) -> None:
        """Do the work that is due, or wait; return when other work may be due."""
        wanted = self._wanted
        now, policy = trio.current_time(), self._policy()
        kind = self._schedule.next(now, policy)
        if kind is not None and not self._may_work():
            with trio.move_on_after(WAIT_S):
                await wanted.wait()
            return
        if kind is not None:
            await (self._compare if kind is Kind.LIGHT else self._check)(
                self._schedule.passes[kind]
            )
            self._timetable.clear()
            await self._save()
            return
        await self._save()
        wait_s = float("inf")
        if policy.enabled:
            wait_s = min(self._schedule.due_in_s(kind, now, policy) for kind in Kind)
        with trio.move_on_after(wait_s):
            await wanted.wait()

    def _may_work(self) -> bool:
        """Return whether this node is fully in sync: recovery has priority."""
        gate = self._replica.gate
        groups = (gate.map.pools[pool][pg] for pool, pg in gate.map.groups_of(gate.node))
        return gate.is_known and not any(gate.node in group.joining for group in groups)

    def _is_interrupted(self, kind: Kind, number: int) -> bool:
        now = trio.current_time()
        return (
            self._schedule.next(now, self._policy()) is not kind
            or self._schedule.passes[kind].number != number
        )

    async def _check(self, work: Pass) -> None:
        """Continue a deep pass."""
        number, splits = work.number, self._replica.gate.map.splits
        groups = self._groups(self._selfcheck.is_mine)
        for pool, pg in work.left_of(groups):
            here = work.position
            done = here.oid if here is not None and here[:2] == (pool, pg) else -1
            oids, check = await self._to_check(pool, pg)
            self._plan(Kind.DEEP, groups, len(oids))
            for oid in (oid for oid in oids if oid > done):
                async with self._replica.pacer.piece(Work.SCRUB, OBJECT_SIZE):
                    read_bytes = await check(oid)
                await self._pace(read_bytes)
                work.advance(number, Position(pool, pg, oid))
                await self._save_now_and_then()
                if self._is_interrupted(Kind.DEEP, number):
                    return
            work.advance(number, Position(pool, pg, END_OF_GROUP))
            await trio.lowlevel.checkpoint()
            if self._replica.gate.map.splits != splits:
                return  # The new groups have higher numbers, so they are still to come.
        await trio.to_thread.run_sync(self._replica.directory.repair_tokens)
        self._finish(Kind.DEEP, number)

    async def _to_check(
        self, pool: int, pg: int
    ) -> tuple[list[int], Callable[[int], Awaitable[int]]]:
        """Return a group's objects or packs, and what checks one of them."""
        if self._shards and pool in COLD_POOLS:
            return await self._shards.packs(pool, pg, 0), partial(self._shards.check, pg)
        copies = await self._replica.local.list_group(pool, pg, 0)
        return [copy.oid for copy in copies], self._selfcheck.check

    async def _compare(self, work: Pass) -> None:
        """Continue a light pass."""
        number, splits = work.number, self._replica.gate.map.splits
        if self._skipped.number != number:
            self._skipped = _Skipped(number)
        left_out, left_to_holders = self._skipped.groups, self._skipped.objects

        async def compare(group: tuple[int, int]) -> bool:
            if self._shards and group[0] in COLD_POOLS:
                return await self._shards.settle(*group)
            self._plan(Kind.LIGHT, groups, len((await self._to_check(*group))[0]))
            result = await self._agreement.compare(*group)
            left_to_holders.update(result.left_to_holders)
            return result.is_complete

        groups = self._groups(self._agreement.is_mine)
        for group in work.left_of(groups):
            if not await compare(group):
                left_out.append(group)
            work.advance(number, Position(*group, END_OF_GROUP))
            await self._save_now_and_then()
            if self._is_interrupted(Kind.LIGHT, number) or self._replica.gate.map.splits != splits:
                return
        mine = set(self._groups(self._agreement.is_mine))
        left_out = [g for g in left_out if g in mine and not await compare(g)]
        self._findings.left_out = len(left_out)
        self._findings.left_to_holders = len(left_to_holders)
        self._finish(Kind.LIGHT, number)

    def _plan(self, kind: Kind, groups: Groups, objects: int) -> None:
        """Give the next group its share of the time that a pass has left."""
        work, now = self._schedule.passes[kind], trio.current_time()
        left, interval_s = max(1, len(work.left_of(groups))), self._policy().intervals_s[kind]
        budget_s = work.group_budget_s(now, interval_s, left, max(left, len(groups)))
        self._timetable.plan(now, budget_s, objects)

    def _finish(self, kind: Kind, number: int) -> None:
        if self._schedule.passes[kind].finish(number, trio.current_time()):
            log.info("the %s pass is complete", kind)

    def _groups(self, is_mine: Callable[[int, int], bool]) -> Groups:
        gate = self._replica.gate
        groups = [group for group in gate.map.groups_of(gate.node) if is_mine(*group)]
        return groups + (self._shards.groups() if self._shards else [])

    async def _pace(self, read_bytes: int) -> None:
        """Sleep to keep to the allowed rate; the time spent reading counts."""
        began, is_limit = max(self._free_at, self._paced_at), not self._setting.value.is_automatic
        self._free_at = self._timetable.next_at(began, read_bytes, self._policy().rate, is_limit)
        await trio.sleep_until(self._free_at)
        passed = max(1e-6, trio.current_time() - self._paced_at)
        weight = min(1.0, passed / 5)
        self._rate += weight * (read_bytes / passed - self._rate)
        self._paced_at = trio.current_time()

    # -- what survives ----------------------------------------------------------------------

    async def _load(self) -> None:
        data = await trio.to_thread.run_sync(self._replica.directory.note, NOTE)
        if not data:
            return
        try:
            schedule, found = decode(data, trio.current_time(), time.time())
        except ProtocolError as error:
            log.warning("%s is damaged, all passes restart: %s", NOTE, error)
            return
        self._schedule.passes = schedule.passes
        for name in ("checked_objects", "checked_bytes", "found", "repaired"):
            setattr(self._findings, name, getattr(found, name))
        for problem in found.problems:
            self._findings.add(problem)
            if problem.what == DAMAGED:
                # The store has forgotten the damage, and this copy is only read again later. If
                # it seemed good until then, a former member would delete the only good copy.
                self._replica.store.set_damaged(problem.oid, True)
        self._findings.problems.overflow |= found.problems.overflow

    async def _save_damage(self) -> None:
        """Save the record, and wait for its next change; on a full disk, for the next attempt."""
        changed = self._findings.problems.changed
        is_saved = await self._save()
        await trio.sleep(SAVE_DAMAGE_EVERY_S if len(self._findings.problems) else 0)
        with trio.move_on_after(float("inf") if is_saved else SAVE_EVERY_S):
            await changed.wait()

    async def _save_now_and_then(self) -> None:
        if trio.current_time() >= self._saved_at + SAVE_EVERY_S:
            await self._save()

    async def _save(self) -> bool:
        """Save the state if it has changed; False: there is no room. Raises DiskError."""
        async with self._saving:
            now = self._saved_at = trio.current_time()
            # Compare in monotonic time: converting to the wall clock rarely gives the same digits.
            comparable = encode(self._schedule, self._findings, 0.0, 0.0)
            if comparable == self._saved:
                return True
            state = encode(self._schedule, self._findings, now, time.time())
            try:
                await trio.to_thread.run_sync(self._replica.directory.write_note, NOTE, state)
            except ShortageError as error:
                log.debug("cannot save %s: %s", NOTE, error)
                return False
            self._saved = comparable
            return True

    # -- reporting --------------------------------------------------------------------------

    def handle(self, client: Client, header: Header, payload: Buffer) -> None:
        """SCRUB: start the named passes, if any, and reply with the status."""
        start = json_object(payload).get("start", []) if payload else []
        try:
            kinds = [Kind(kind) for kind in start]
        except (TypeError, ValueError) as error:
            raise UsageError(f"start is a list of light and deep: {error}") from error
        self.start(kinds)
        client.reply_json(header, self.status(SHOWN))

    def start(self, kinds: Iterable[Kind]) -> None:
        """Start passes now; running ones start over."""
        for kind in kinds:
            self._schedule.passes[kind].begin(trio.current_time())
            self.keeper.retry_now()
            self._wake()

    def status(self, shown: int = 0) -> dict[str, Any]:
        """Return the status of scrubbing, with up to `shown` problems."""
        now, policy, found = trio.current_time(), self._policy(), self._findings
        groups = {
            Kind.LIGHT: self._groups(self._agreement.is_mine),
            Kind.DEEP: self._groups(self._selfcheck.is_mine),
        }
        running = [kind for kind in Kind if self._schedule.passes[kind].position is not None]
        problems = found.problems.final(*OF_OBJECTS)
        return {
            "enabled": policy.enabled,
            "limit": policy.rate,
            "auto_rate": self._setting.value.is_automatic,
            "rate": self._rate if running and policy.enabled else 0.0,
            "passes": {
                kind: {
                    "running": work.position is not None,
                    "progress": work.progress(groups[kind]),
                    "completed": work.completed,
                    "finished_s_ago": now - work.finished if work.completed else None,
                    "due_in_s": self._schedule.due_in_s(kind, now, policy),
                    "every_s": policy.intervals_s[kind],
                    "late_s": work.late_s(now, policy.intervals_s[kind]),
                }
                for kind, work in self._schedule.passes.items()
            },
            "checked_objects": found.checked_objects,
            "checked_bytes": found.checked_bytes,
            "found": found.found,
            "repaired": found.repaired,
            "unrepairable": len(problems),
            "left_to_holders": found.left_to_holders,
            "left_out": found.left_out,
            "problems": [problem.as_json() for problem in problems[:shown]],
        }
