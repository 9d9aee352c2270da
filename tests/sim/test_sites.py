"""VMs go on when the hosts of a site fail; see docs/internals/simulation.md."""

import pytest

from e2e.soak import SOAK, gate_cases, slow
from sim.running import simulate

SEEDS = {
    # Three hosts, five hosts, and two hosts with a witness.
    "one-of-each": "s18 s58 s62",
    "more": "s0-299" if SOAK else "s0-29",
}


@slow
@gate_cases("one-of-each")
@pytest.mark.parametrize("which", SEEDS)
def test_vms_go_on_when_hosts_fail(which):
    done = simulate(*SEEDS[which].split(), *(() if SOAK else ("--jobs", "1")))
    assert done.returncode == 0, done.stdout[-20_000:] + done.stderr[-2000:]
