"""What the documentation promises is what the simulation holds the product to."""

from __future__ import annotations

import re
from pathlib import Path

from sim.promises import PROMISES, QUIET
from sim.tolerated import Tolerated

RELIABILITY = Path(__file__).parents[2] / "docs/reference/reliability.md"
ROW = re.compile(r"^\|[^|]+\| `(\w+)` \| ([^|]+) \| ([^|]+) \|$", re.MULTILINE)


def test_the_documentation_has_the_same_table() -> None:
    written = {name: (io, opening) for name, io, opening in ROW.findall(RELIABILITY.read_text())}
    held = {p.fault: (str(p.io), str(p.opening)) for p in (QUIET, *PROMISES.values())}
    assert written == held


def test_each_promise_has_its_fault() -> None:
    assert [name for name in PROMISES if not hasattr(Tolerated, name)] == []
