"""No seed finds a violation; see docs/internals/simulation.md."""

import re

import pytest

from e2e.soak import SOAK, slow
from sim.promises import PROMISES
from sim.running import simulate

SHORT = (
    "--operations 300 --faults 10 --nodes 3"
    " --only kill_node_within_a_call,cut_power,cut_power_of_all,fail_sync,fill_disk,rot,spoil_write"
)
LARGE = "--nodes 6 --peers 4 --splitting"
HALF = len(PROMISES) // 2
SEEDS = {
    # Each fault comes once before any comes again. As one test, it times out on a busy machine.
    "single": (f"0-{HALF - 1} --faults 1", "0-999"),
    "single-rest": (f"{HALF}-{len(PROMISES) - 1} --faults 1", "1000-1999"),
    "harsh": ("h0", "h0-499"),
    "writethrough": ("100 --faults 1 --writethrough", "0-1999 --writethrough"),
    "packing": ("0 --packing", "0-499 h0-99 --packing"),
    "classes": ("1 --classes", "0-199 --classes"),
    "moves": ("m0 --faults 1", "m0-199"),
    "large": (f"0 {LARGE}", f"0-299 h0-49 {LARGE}"),
    "drives": (f"h7 h9 {SHORT}", f"h0-499 {SHORT}"),
}
"""Kind -> its arguments, and those in a soak."""


def assert_both_lanes_answer_and_adopt_reads(output):
    for side in "mount", "node":
        for event in "replies", "adoptions":
            assert int(re.search(rf"(\d+) {side} lane {event}", output)[1]), output[-2000:]


@slow
@pytest.mark.parametrize("kind", SEEDS)
def test_no_seed_finds_a_violation(kind):
    done = simulate(*SEEDS[kind][SOAK].split(), *(() if SOAK else ("--jobs", "1")))
    assert done.returncode == 0, done.stdout[-20_000:] + done.stderr[-2000:]
    if kind == "harsh":
        assert_both_lanes_answer_and_adopt_reads(done.stdout)
