"""A node checks its own copies, object by object, and repairs them from a `sync` member.

Always holds:
- Only groups in which this node is a `sync` member are checked; recovery handles the others.
- Damage counts only if two reads agree on it. A failed repair is retried once before it is
  reported: members that repair the same object at once refuse each other.
- A repair is durable before it counts as one.
"""

from __future__ import annotations

import logging
from dataclasses import replace

from sheepfs.core.errors import CorruptError, DiskError, ObjectNotFoundError, SheepError
from sheepfs.core.geometry import OBJECT_SIZE, describe_oid
from storaged.replica.replica import Replica
from storaged.scrub.findings import DAMAGED, Findings, Problem
from storaged.store.entry import Checked

log = logging.getLogger(__name__)

AGAIN_S = 5.0
RETRY_S = 300.0
"""How often a failed repair is retried."""


class SelfCheck:
    """Checks the copies of one node."""

    def __init__(self, replica: Replica, findings: Findings) -> None:
        self.findings = findings
        self._repairing: set[int] = set()
        self._replica = replica

    def is_mine(self, pool: int, pg: int) -> bool:
        """Return whether this node is a sync member of a group, as far as it knows."""
        return self._replica.gate.node in self._replica.gate.sync_members(pool, pg)

    async def check(self, oid: int) -> int:
        """Check an object, and repair it if need be; return the bytes that were read.

        Raises DiskError: the disk failed; the daemon must end.
        """
        findings = self.findings
        if oid in self._repairing:
            return 0  # A retry must not repeat a slow repair, and count it twice.
        try:
            found = await self._check_twice(oid)
            if found is None:
                if not self._replica.store.has(oid):
                    findings.solved(oid, DAMAGED)
                return 0
            findings.checked_objects += 1
            findings.checked_bytes += found.read_bytes
            if found.is_good:
                findings.solved(oid, DAMAGED)
            elif self._is_here(oid) and oid not in self._repairing:
                await self._repair(oid, found)
            return found.read_bytes
        except DiskError as error:
            if self._replica.store.health.failed is not None:
                raise
            # This error ends the daemon in a client's request, but not in a background check.
            log.info("%s: %s", describe_oid(oid), error)
            if self._note_attempt(oid):
                self._report(Problem(oid, DAMAGED, f"it cannot be read: {error}"))
        except SheepError as error:
            log.debug("%s is not checked now: %s", describe_oid(oid), error)
        return OBJECT_SIZE

    async def _check_twice(self, oid: int) -> Checked | None:
        """Check an object, twice if it seems damaged; None: there is nothing to check."""
        found = await self._check_once(oid)
        if found is None or found.is_good:
            return found
        again = await self._check_once(oid)
        if again is None:
            return None
        return Checked(
            tuple(block for block in found.blocks if block in again.blocks),
            found.read_bytes + again.read_bytes,
        )

    async def _check_once(self, oid: int) -> Checked | None:
        try:
            return await self._replica.store.check(oid)
        except ObjectNotFoundError:
            # Deleted meanwhile; if not, its group's comparison finds that it is missing.
            return None
        except CorruptError as error:
            log.info("%s: %s", describe_oid(oid), error)
            return None

    def _is_here(self, oid: int) -> bool:
        return self.is_mine(*self._replica.gate.place_of(oid))

    async def _repair(self, oid: int, found: Checked) -> None:
        replica, findings = self._replica, self.findings
        node, group = replica.gate.node, replica.gate.group_of(oid)
        is_only = (*group.members, *group.away) == (node,)
        what = f"blocks {', '.join(map(str, found.blocks[:8]))}"
        is_retry = self._note_attempt(oid)
        if not is_retry:
            findings.found += 1
            replica.local.found_corrupt(oid, len(found.blocks))
            log.warning("%s: damage in %s; repairing it", describe_oid(oid), what)
        self._repairing.add(oid)
        try:
            await replica.trust.repair(oid)
            await replica.durability.flush()
            after = await self._check_once(oid)
            if after is None or after.is_good:
                findings.repaired += 1
                findings.solved(oid, DAMAGED)
                log.warning("%s: %s repaired", describe_oid(oid), what)
        except (CorruptError, ObjectNotFoundError):
            others = [other for other in group.sync if other != node]
            if is_only or (is_retry and others and all(map(replica.peers.can_reach, others))):
                detail = "there is no other copy" if is_only else "no member has a good copy"
                self._report(Problem(oid, DAMAGED, f"{what}: {detail}", found.blocks))
        except SheepError as error:
            if replica.store.health.failed is not None:
                raise
            log.info("%s: cannot be repaired yet: %s", describe_oid(oid), error)
        finally:
            self._repairing.discard(oid)

    def _note_attempt(self, oid: int) -> bool:
        """Record an attempt at a repair, so that it is retried; return whether it is a retry."""
        known = self.findings.problems.get(oid, DAMAGED) or Problem(oid, DAMAGED, is_final=False)
        if not known.detail:
            self.findings.add(replace(known, detail="it is being repaired"))
        return bool(known.detail)

    def _report(self, problem: Problem) -> None:
        if self.findings.add(problem):
            log.error("%s cannot be repaired: %s", describe_oid(problem.oid), problem.detail)
