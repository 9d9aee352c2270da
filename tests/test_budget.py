"""The gate stays within its budget; see docs/internals/testing.md."""

from harness import costs


def test_all_tests_together_fit_the_budgets():
    problems = costs.problems(costs.read_table(), costs.count_functions())
    assert not problems, "\n".join(problems)
