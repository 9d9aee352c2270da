"""No recovery destroys data, however the administrator errs; see docs/internals/simulation.md."""

import pytest

from e2e.soak import SOAK, gate_cases, slow
from sim.running import simulate

SEEDS = {"one": "r33", "more": "r0-299" if SOAK else "r0-29"}


@slow
@gate_cases("one")
@pytest.mark.parametrize("which", SEEDS)
def test_no_recovery_makes_a_disaster_worse(which):
    done = simulate(SEEDS[which], *(() if SOAK else ("--jobs", "1")))
    assert done.returncode == 0, done.stdout[-20_000:] + done.stderr[-2000:]
