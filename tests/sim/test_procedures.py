"""Every procedure of sheephost survives a fault at any point: see docs/internals/simulation.md."""

import ast
from pathlib import Path

import pytest

import sheephost
from e2e.soak import in_soak, slow
from sheepfs.metadata.secret_records import SealRecord
from sim.procedures.discovery import all_procedures
from sim.procedures.faults import Fault, Injector, Point
from sim.procedures.scenarios import SCENARIOS
from sim.procedures.trial import Trial

TOOLS = Path(sheephost.__file__).parents[1]
RUNS_PLANS = {"approve", "execute", "guarded"}
MAY_RUN_PLANS = ("sheephost/procedures/", "sheephost/plan/guard.py", "sheepctl/released.py")


def test_every_procedure_has_a_scenario():
    tried = {scenario.procedure for scenario in SCENARIOS.values()}
    assert tried == set(all_procedures()), (
        "For a new procedure, add a Scenario to tests/sim/procedures/scenarios.py: a starting"
        " state, the command line, and what holds at the end. The test finds the steps by itself."
    )


def test_only_procedures_run_plans():
    """A plan that ran elsewhere would escape the test."""
    paths = (path for path in TOOLS.rglob("*.py") if "guard" in path.read_text())
    names = (str(path.relative_to(TOOLS)) for path in paths if RUNS_PLANS & _of_guard(path))
    others = [name for name in names if not name.startswith(MAY_RUN_PLANS)]
    assert not others, "Move these plans into a procedure in tools/sheephost/procedures/."


def _of_guard(path):
    """Return the names that a file takes from the module `guard`."""
    names = set()
    for node in ast.walk(ast.parse(path.read_text())):
        if isinstance(node, ast.ImportFrom) and (node.module or "").endswith("guard"):
            names.update(alias.name for alias in node.names)
        elif isinstance(node, ast.Attribute) and ast.unparse(node.value).endswith("guard"):
            names.add(node.attr)
    return names


def try_faults(name, is_wanted):
    trial = Trial(SCENARIOS[name])
    trial.run_without_faults()
    if not trial.problems:
        trial.run_all(list(filter(is_wanted, trial.points)))
    again = f"To look into it: cd tests; python -m sim.procedures {name} --history FILE"
    problems = "\n".join(trial.problems)
    assert not problems, f"{problems}\n{again}"


@slow
@pytest.mark.parametrize("name", ["init-encrypted", "drive-replace", "leave"])
def test_a_command_that_is_killed_before_each_step_finishes_its_work(name):
    try_faults(name, lambda point: (point.fault, point.where) == (Fault.KILL, "before the step"))


@in_soak
def test_the_timers_finish_what_a_killed_rotation_has_left():
    scenario = SCENARIOS["identity-rotate"]
    point = Point(Fault.KILL, "drop the secrets' history", "before the step")
    findings = {"drive-key-unsealed", "restore-needs-earlier-key"}

    async def story(site, guest):
        async def left():
            seal = SealRecord.decode(site.etcd.keys[site.keys.seal].value)
            codes = {finding.code for finding in (await guest.health()).findings}
            return seal.key_id, seal.has_history, codes & findings

        await site.must("host1", "metadata backup")
        await site.type("host1", scenario.line, Injector(point.__eq__))
        key, *unfinished = await left()
        assert unfinished == [True, findings]
        for line in "host upkeep", "metadata backup":
            await site.must("host1", line)
        assert await left() == (key, False, set())

    trial = Trial(scenario)
    trial.run_story(story)
    assert not trial.problems


@in_soak
@pytest.mark.parametrize("name", SCENARIOS)
def test_a_fault_at_any_point_loses_nothing_and_is_reported_and_can_be_finished(name):
    # Ctrl-C inside a step runs the same handlers as around it. `python -m sim.procedures` tries it.
    try_faults(name, lambda point: point.fault is not Fault.CTRL_C or "the step" in point.where)
