"""Waiting until the storage daemons have packed or unpacked a disk.

Always holds: the wait ends although a guest keeps writing. It is for the objects that were there
at the start, and for each only until it is written to.
"""

from __future__ import annotations

from dataclasses import replace

import trio

from sheepfs.admin.base.records import VdiInfo
from sheepfs.admin.base.session import Session
from sheepfs.admin.cold.pools import get_status
from sheepfs.admin.cold.survey import Survey, take_survey
from sheepfs.core.cold_records import NO_POOL, ColdPolicy, ColdPoolRecord
from sheepfs.core.errors import TerminalError
from sheepfs.core.geometry import BLOCK_SIZE, pool_of
from sheepfs.core.pools import copies_in
from sheepfs.core.stripes import POOL_SHIFT, Code
from sheepfs.metadata.transactions import Draft
from sheepfs.runtime.feedback import note, progress

LEAST_BLOCKS = 64
"""Daemons leave an object with fewer blocks of its own replicated."""
SLACK_S = 5.0
"""By how much a node's clock may be ahead of this host's."""
POLL_S = 0.25
REST_FACTOR = 4
"""A survey reads object headers, so it is repeated only after this many times its duration."""
EXPLAIN_AFTER_S = 2.0


class Progress:
    """One wait for a disk's data to be in `pool`; with None, to be replicated."""

    def __init__(self, session: Session, vdi: VdiInfo, pool: ColdPoolRecord | None) -> None:
        self._session = session
        self._vdi = vdi
        self._pool = pool.id if pool else NO_POOL
        self._parity = Code.parse(pool.code).parity if pool else 0
        self._told: set[str] = set()

    async def wait(self, survey: Survey) -> None:
        """Return when it is done. Raises TerminalError: the policy was changed meanwhile."""
        try:
            while not survey.is_complete:
                await self._explain()
                await trio.sleep(EXPLAIN_AFTER_S)
                survey = await take_survey(self._session, self._vdi.record)
            await self._follow(survey)
        except (KeyboardInterrupt, trio.Cancelled):
            note(
                "the storage daemons continue in the background: sheepctl vdi info shows their"
                " progress"
            )
            raise

    async def _follow(self, survey: Survey) -> None:
        versions = {oid: copies[0].version for oid, copies in survey.copies.items()}
        left = self._left(survey, versions)
        title = f"{'packing' if self._pool else 'unpacking'} {self._vdi.name}"
        least, rest_s, moved_at = sum(left.values()), POLL_S, trio.current_time()
        with progress(title, least * BLOCK_SIZE) as moved:
            while left:
                await self._keep_due(survey, left)
                if trio.current_time() > moved_at + EXPLAIN_AFTER_S:
                    await self._explain()
                await trio.sleep(rest_s)
                began = trio.current_time()
                survey = await take_survey(self._session, self._vdi.record)
                rest_s = max(POLL_S, REST_FACTOR * (trio.current_time() - began))
                if survey.is_complete:
                    left = self._left(survey, {oid: versions.get(oid, -1) for oid in left})
                if (blocks := sum(left.values())) < least:
                    moved((least - blocks) * BLOCK_SIZE)
                    least, moved_at = blocks, trio.current_time()

    def _left(self, survey: Survey, versions: dict[int, int]) -> dict[int, int]:
        """Return object -> blocks to do, for packs in the wrong place and the awaited objects."""
        left = {}
        for oid, (first, *others) in survey.copies.items():
            if copies_in(pool_of(oid)) <= self._parity:
                continue
            blocks = sum(
                max(1, count)
                for pack, count in first.packed.items()
                if pack >> POOL_SHIFT != self._pool and survey.is_own_pack(pack)
            )
            is_unchanged = survey.is_own(oid) and versions.get(oid) == first.version
            if self._pool and is_unchanged and first.own >= LEAST_BLOCKS:
                blocks += first.own
            if oid in versions and any(
                each.packed.keys() != first.packed.keys() for each in others
            ):
                blocks += 1  # The other members have yet to follow.
            if blocks:
                left[oid] = blocks
        return left

    async def _keep_due(self, survey: Survey, left: dict[int, int]) -> None:
        """Move `before` past objects that look newer: by a fast clock, or as their base moved."""
        key = self._session.keys.cold_policy(self._vdi.id)
        awaited = (survey.copies[oid][0] for oid in left if oid in survey.copies)
        newest = max((copy.changed for copy in awaited if survey.is_own(copy.oid)), default=0.0)

        async def decide(draft: Draft) -> None:
            policy = await draft.get(key, ColdPolicy)
            if policy is None or policy.pool != self._pool or (self._pool and not policy.before):
                raise TerminalError(f"{self._vdi.name} was deleted or got another policy meanwhile")
            if self._pool and newest >= policy.before:
                draft.put(key, replace(policy, before=newest + SLACK_S))

        await self._session.catalog.records.commit(decide)

    async def _explain(self) -> None:
        """Say why nothing moves, each reason once (I12)."""
        status = await get_status(self._session, with_sizes=False)
        reasons = [f"node {node} does not answer" for node in status.unanswered]
        if status.packing.paused:
            reasons.append("packing is paused; sheepctl cold resume lets it go on")
        for reason in (*reasons, *status.packing_waits):
            if reason not in self._told:
                self._told.add(reason)
                note(f"waiting: {reason}")
