"""Whole clusters in simulation, by seed; see docs/internals/simulation.md."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from e2e.soak import SOAK, in_soak
from sim.planted import PLANTED
from sim.running import simulate

FINDERS = {
    "drop_adopted_reads_with_their_link": "h0",
    "fence_for_every_pool": "4",
    "free_the_disks_of_a_dead_process": "27",
    "keep_the_leader_key": "6",
    "lease_objects_with_cached_writes": "h0",
    "let_the_source_write_again": "0",
    "never_give_up_a_hung_disk": "4",
    "read_without_a_lease": "13",
    "serve_before_caught_up": "0",
    "subtract_whole_objects": "29",
    "trust_the_first_node_back": "h0",
    "trust_the_report_of_a_dead_holder": "13",
    "take_whatever_has_no_lock": "2",
}
"""A seed that finds the bug, to begin with. Any change of the code moves them; the test then takes
longer, and a run of `python -m sim 0-199 h0-199 --bug NAME --first` gives the new one."""


@in_soak
@pytest.mark.parametrize("seed", ["6", "h1", "f1"])
def test_a_seed_is_one_run_whatever_the_real_time(seed: str, tmp_path: Path) -> None:
    histories = []
    for now, speed in (1_800_000_001.0, 1), (1_800_000_059.5, 10_000):
        history = tmp_path / str(now)
        options = ("--faults", "2", "--operations", "400", "--history", str(history))
        simulate(seed, *options, real_time=now, speed=speed)
        histories.append(history.read_text().splitlines())
    assert histories[0] == histories[1]
    assert len(histories[0]) > 50


@in_soak
@pytest.mark.parametrize("bug", PLANTED)
def test_a_planted_bug_is_found_within_200_seeds(bug: str) -> None:
    first = [] if SOAK else [FINDERS[bug]]
    done = simulate(*first, "0-199", "h0-199", "--bug", bug, "--first")
    assert done.returncode == 1, done.stdout[-2000:] + done.stderr[-2000:]
    assert "FAILED" in done.stdout
    assert not re.search("TypeError|AttributeError", done.stdout), "the bug itself is broken"


@in_soak
def test_a_planted_bug_of_sharing_is_found():
    done = simulate("0-19", "--bug", "keep_lent_blocks_private", "--first")
    assert "FAILED" in done.stdout
    assert not re.search("TypeError|AttributeError", done.stdout), "the bug itself is broken"
