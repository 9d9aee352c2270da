"""A cluster's cost follows its live data, not its age; see docs/internals/ageing.md."""

import re

import pytest

from e2e.soak import always_or_at_full_length, in_soak
from sim.running import simulate


@in_soak
@pytest.mark.parametrize("runs", always_or_at_full_length(["100"], ["2000"]))
def test_nothing_grows_while_the_live_data_does_not(runs):
    done = simulate("a0", "--runs", runs)
    assert done.returncode == 0, done.stdout[-20_000:] + done.stderr[-2000:]


@pytest.mark.parametrize(
    ("bug", "runs", "finding"),
    [
        ("copy_a_deleted_base_into_each_heir", "100", "raises the usage"),
        pytest.param("never_sweep", "100", r"holds .* allow", marks=in_soak),
        pytest.param("never_forget_a_layer", "100", "etcd keys, layers: from", marks=in_soak),
    ],
)
def test_a_planted_bug_is_found(bug, runs, finding):
    done = simulate("a0", "--runs", runs, "--bug", bug)
    assert re.search(finding, done.stdout.rpartition("AssertionError")[2]), done.stdout[-5000:]
    assert done.returncode == 1
