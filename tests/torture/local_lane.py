"""Checks that reads from a host's own drives pass through the C lane, and counts its flushes.

The lane leaves a read to Python at any doubt. So right data alone does not show that it was tested,
or that it works again after a fault.
"""

from __future__ import annotations

import os
import time
from collections import Counter
from pathlib import Path
from random import Random

from torture.checked_io import USED
from torture.direct_file import BLOCK, OBJECT
from torture.disk_model import Violation
from torture.moving_vm import MovingVm
from torture.recorder import Recorder

PATIENCE_S = 60.0
LEAST_READS = 20


def probe_variables(directory: Path) -> dict[str, str]:
    """Return the environment that makes mounts and nodes count their lanes' requests."""
    folders = str(Path(__file__).with_name("lane_probe")), os.environ.get("PYTHONPATH")
    return {
        "PYTHONPATH": os.pathsep.join(filter(None, folders)),
        "TORTURE_LANE_TALLY": str(directory / "lane"),
    }


def check_local_lane(
    vm: MovingVm, directory: Path, host: str, recorder: Recorder, rng: Random
) -> None:
    """Verify random blocks of a pinned VM until its host's lane has carried some of them."""
    tally = directory / f"lane.{host}"
    blocks = [range(first, first + BLOCK) for first in USED if first % OBJECT == 0]
    with vm.quiet():
        vm.io.wide_flush(0)  # The lane takes neither holes nor objects with cached writes.
        before, deadline = tally.stat().st_size, time.monotonic() + PATIENCE_S
        while (count := tally.stat().st_size - before) < LEAST_READS:
            if time.monotonic() > deadline:
                raise Violation(f"only {count} local reads on {host} passed through the C lane")
            for block in rng.sample(blocks, len(blocks)):
                vm.io.request("read", block)
    recorder.add(Counter({"local reads in the C lane": count}))


def count_lane_flushes(directory: Path, recorder: Recorder) -> None:
    """Add to the trial's report how many flushes the commit lanes have answered."""
    for side in "mounts", "nodes":
        count = sum(tally.stat().st_size for tally in directory.glob(f"lane.{side}*"))
        recorder.add(Counter({f"flushes in the {side}' C lanes": count}))
