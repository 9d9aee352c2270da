"""Seeds notice a flush that stops in the disk's cache."""

import re

import pytest

from e2e.soak import in_soak
from sim.running import simulate

CUTS = ("--only", "cut_power_of_all", "--faults", "3", "--operations", "300", "--nodes", "3")
FINDER = 58
"""To begin with, as in `test_sim.FINDERS`."""


@in_soak
@pytest.mark.files_engine
@pytest.mark.planted
def test_a_seed_fails_with_syncfs_alone_and_passes_with_the_cache_flush():
    # Even seeds have the syncfs of XFS.
    seeds = [f"h{seed}" for seed in (FINDER, *range(0, 200, 2))]
    planted = simulate(*seeds, *CUTS, "--bug", "trust_syncfs_alone", "--first")
    (finder,) = re.findall(r"^seed (h\d+): FAILED", planted.stdout, re.MULTILINE)
    assert not re.search("TypeError|AttributeError", planted.stdout), "the bug itself is broken"
    fixed = simulate(finder, *CUTS)
    assert fixed.returncode == 0, fixed.stdout[-2000:]
