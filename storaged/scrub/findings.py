"""What scrubbing found, and what of it survives a restart. Pure.

Always holds:
- The saved state has a checksum; if it is damaged, the passes just start over.
- Times are saved as wall-clock seconds and converted to monotonic time once, at startup (I13): a
  clock jump makes one pass early or late.
"""

from __future__ import annotations

import json
from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Any

from xxhash import xxh3_64_hexdigest

from sheepfs.core.errors import MALFORMED, ProtocolError
from sheepfs.core.geometry import BLOCKS_PER_OBJECT, pool_of
from sheepfs.core.quoting import cause
from sheepfs.core.runs import set_bits
from storaged.replica.damage import DAMAGED as DAMAGED
from storaged.replica.damage import KINDS, DamageRecord
from storaged.replica.damage import MAX_PROBLEMS as MAX_PROBLEMS
from storaged.replica.damage import UNEQUAL as UNEQUAL
from storaged.replica.damage import Problem as Problem
from storaged.scrub.schedule import Kind, Pass, Position, Schedule

FORMAT = 1
"""Older readers know only `problems`; `entries` and `overflow` are optional."""
_FOR_OLDER = 10
"""Enough for a downgraded daemon to report damage; its scrubbing finds the rest."""


@dataclass(slots=True)
class Findings:
    """Counted since the node's directory was made."""

    checked_objects: int = 0
    checked_bytes: int = 0
    found: int = 0
    """Copies that were damaged, missing or behind, and damaged shards."""
    repaired: int = 0
    problems: DamageRecord = field(
        default_factory=lambda: DamageRecord(lambda oid: (pool_of(oid), 0)), compare=False
    )
    left_to_holders: int = 0
    """Objects that differed when their VDI was in use or not yet resynced, in the last pass."""
    left_out: int = 0
    """Groups whose members could not all be asked in the last pass."""

    def add(self, problem: Problem) -> bool:
        """Keep a problem; return whether it is a new one."""
        return self.problems.add(problem)

    def solved(self, oid: int, what: str) -> None:
        """Forget a problem that an object no longer has."""
        self.problems.solved(oid, what)


def encode(schedule: Schedule, findings: Findings, now: float, wall: float) -> bytes:
    """Return the state to save; `wall` is the same moment as `now`, in seconds since 1970."""
    content = {
        "format": FORMAT,
        "passes": {
            kind: {
                "finished": wall - (now - done.finished),
                "position": done.position,
                "completed": done.completed,
                **({} if done.began is None else {"began": wall - (now - done.began)}),
            }
            for kind, done in schedule.passes.items()
        },
        "checked_objects": findings.checked_objects,
        "checked_bytes": findings.checked_bytes,
        "found": findings.found,
        "repaired": findings.repaired,
        "problems": [p.as_json() for p in findings.problems.final(DAMAGED, UNEQUAL)[:_FOR_OLDER]],
        "entries": [
            [p.oid, p.what, p.detail, p.mask, p.group, p.is_final] for p in findings.problems
        ],
        "overflow": sorted(findings.problems.overflow),
    }
    return json.dumps({**content, "check": _checksum(content)}).encode()


def decode(data: bytes, now: float, wall: float) -> tuple[Schedule, Findings]:
    """Parse the result of `encode`, in a later run.

    Raises ProtocolError: it is damaged, or of another format.
    """
    try:
        content = json.loads(data)
        # The checksum covers the parsed content, so it would miss a space that became a tab.
        is_as_written = json.dumps(content).encode() == data
        is_intact = content.pop("check") == _checksum(content) and is_as_written
        if not is_intact or content["format"] != FORMAT:
            raise ProtocolError("checksum or format do not match")
        schedule = Schedule()
        for kind in Kind:
            saved = content["passes"][kind]
            age_s = max(0.0, wall - float(saved["finished"]))
            position = None if saved["position"] is None else _position(saved["position"])
            schedule.passes[kind] = Pass(now - age_s, position, int(saved["completed"]))
            if "began" in saved:
                schedule.passes[kind].began = now - max(0.0, wall - float(saved["began"]))
        findings = Findings(
            int(content["checked_objects"]),
            int(content["checked_bytes"]),
            int(content["found"]),
            int(content["repaired"]),
        )
        for problem in (*problems_of(content["problems"]), *_entries(content.get("entries", ()))):
            if problem.what in KINDS:
                findings.add(problem)
            elif problem.what == "outdated":  # Of a release up to 64228979: its blocks are tagged.
                findings.add(Problem(problem.oid, DAMAGED, is_final=False))
        for what, (pool, pg) in content.get("overflow", ()):
            if what in KINDS:
                findings.problems.overflowed(what, (int(pool), int(pg)))
    except MALFORMED as error:
        raise ProtocolError(f"not the state of scrubbing: {cause(error)}") from error
    return schedule, findings


def problems_of(rows: Iterable[Any]) -> list[Problem]:
    """Parse the results of `Problem.as_json` (ValueError, KeyError, TypeError)."""
    problems = []
    for row in rows:
        blocks = tuple(int(block) for block in row["blocks"])
        oid = int(row["oid"])
        if not 0 <= oid < 1 << 64 or any(not 0 <= b < BLOCKS_PER_OBJECT for b in blocks):
            raise ValueError(f"no object, or no block of one: {row}")
        problems.append(Problem(oid, str(row["what"]), str(row["detail"]), blocks))
    return problems


def _entries(rows: Iterable[Any]) -> Iterable[Problem]:
    for oid, what, detail, mask, group, is_final, *_ in rows:
        place = (int(group[0]), int(group[1])) if group else None
        blocks = tuple(set_bits(int(mask, 16)))
        yield Problem(int(oid), str(what), str(detail), blocks, place, bool(is_final))


def _position(row: Any) -> Position:
    pool, pg, oid = map(int, row)
    return Position(pool, pg, oid)


def _checksum(content: dict[str, Any]) -> str:
    return xxh3_64_hexdigest(json.dumps(content, sort_keys=True).encode())
