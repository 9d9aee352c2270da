"""What observers may spend on probes."""

import heapq

from sheepfs.net import probe_budget as limits
from sheepfs.net.probe_budget import Budget, Effort, Harm, Turns


def spent(*efforts):
    budget = Budget()
    budget.share({}, 0)
    for effort in efforts * (limits.URGENT_BURST + 10):
        budget.spend(effort)
    return budget


def test_routine_suspicions_leave_the_budget_of_writers_alone():
    found = spent(Effort.ROUTINE).share({1: Harm(), 2: Harm(0, 0.1)}, 0)
    assert found == {1: Effort.NONE, 2: Effort.URGENT}


def test_without_a_budget_only_the_worst_suspect_is_probed():
    budget = spent(Effort.ROUTINE, Effort.URGENT)
    for wait_s, worst in ((0.1, 1), (0.21, 1), (0.5, 2)):
        found = budget.share({1: Harm(0, 0.2), 2: Harm(0, wait_s), 3: Harm(-5, 9)}, 0)
        assert [node for node, effort in found.items() if effort] == [worst]


def test_a_budget_returns_only_when_it_lasts_for_a_verdict():
    budget = spent(Effort.URGENT)
    found = [budget.share({1: Harm(now, 1)}, now)[1] for now in (0, 60, 300)]
    assert found == [Effort.FOCUSED, Effort.FOCUSED, Effort.URGENT]


def test_a_thousand_mounts_share_one_rate():
    turns, due, probes = Turns(), [0.0] * 1000, 0
    while (now := due[0]) < 100:
        heapq.heapreplace(due, now + max(0.5, turns.pause_s(now)))
        probes += 1
    assert abs(probes - 1000 - 100 * limits.PACED_PER_S) <= 1
