"""How the table of costs is checked and renewed."""

import json
import os
import subprocess
import sys

import pytest

from e2e.soak import slow
from harness import costs
from harness.costs import Row

A, B = "tests/a/test_a.py", "tests/b/test_b.py"
TABLE = {A: Row(4, 40, 2), B: Row(4, 40, 2)}
MATRIX = """
import pytest, subprocess, sys
from e2e.soak import gate_cases, slow

@slow
@gate_cases("1", "3")
@pytest.mark.parametrize("number", range(4))
def test_matrix(number):
    subprocess.run([sys.executable, "-c", "import time\\nwhile time.process_time() < 0.1: pass"])

def test_that_lacks_something(): pytest.skip("needs root")
"""


def results(finished_slow=3):
    """Return those of a run of both files, on a machine of half the reference's speed."""
    return {
        "slowness": 2,
        "collected": {file: {"quick": 1, "slow": 3} for file in TABLE},
        "finished": {file: {"quick": 1, "slow": finished_slow} for file in TABLE},
        "cpu_s": {file: {"quick": 2, "slow": 20, "soak": 900} for file in TABLE},
    }


def run_pytest(directory, source, *arguments):
    (directory / "test_it.py").write_text(source)
    plugins = "-pharness.selection", "-pharness.reporting"
    variables = {"PYTHONPATH": str(costs.ROOT / "tests"), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    return subprocess.run(
        [sys.executable, "-m", "pytest", *plugins, "--junit-xml=junit.xml", *arguments],
        cwd=directory,
        env=os.environ | variables,
        capture_output=True,
        text=True,
        check=False,
    ).stdout


@pytest.mark.parametrize(
    ("table", "complaint"),
    [
        ({A: Row(costs.QUICK_BUDGET_S, 0, 1)}, "test-costs --new"),
        ({A: Row(costs.QUICK_BUDGET_S + 1, 0, 2)}, "`tools/test` costs"),
        ({A: Row(1, costs.GATE_BUDGET_S, 2)}, "`tools/test --all` costs"),
    ],
)
def test_an_exceeded_budget_is_a_problem(table, complaint):
    (problem,) = costs.problems(table, {A: 2})
    assert complaint in problem


def test_new_tests_within_the_budget_are_no_problem():
    assert not costs.problems({A: Row(1, 1, 1)}, {A: 2, B: 5})


def test_only_named_files_are_renewed_and_in_reference_seconds():
    table = costs.renewed(TABLE, {A: 3, B: 3}, results(), ["tests/a"])
    assert table == {A: Row(1, 10, 3), B: TABLE[B]}


def test_an_incomplete_run_neither_lowers_a_cost_nor_pays_for_new_tests():
    assert costs.renewed(TABLE, {A: 3}, results(finished_slow=2))[A] == Row(1, 40, 2)


def test_a_deleted_file_leaves_the_table():
    assert list(costs.renewed(TABLE, {B: 2}, results(), [B])) == [B]


@slow
def test_a_worker_reports_what_it_ran_and_the_time_of_programs(tmp_path):
    output = run_pytest(tmp_path, MATRIX, "-pxdist.plugin", "-n1", "-m", "not soak")
    assert "2 passed, 1 skipped" in output
    found = json.loads((tmp_path / "costs.json").read_text())
    assert found["collected"] == {"test_it.py": {"quick": 1, "slow": 2, "soak": 2}}
    assert found["finished"] == {"test_it.py": {"quick": 0, "slow": 2}}
    assert found["cpu_s"]["test_it.py"]["slow"] > 0.15


@slow
def test_a_gate_case_that_does_not_exist_is_an_error(tmp_path):
    assert "test_matrix has no case ['7']" in run_pytest(tmp_path, MATRIX.replace('"3"', '"7"'))
