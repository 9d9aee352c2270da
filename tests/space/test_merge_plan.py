"""Which retired bases are merged: few stay, little is copied, and no block twice."""

from __future__ import annotations

from random import Random

import pytest

from storaged.space.merge_plan import plan_merge

HEIRS = range(10_000, 10_024)


@pytest.mark.parametrize("hourly", [1, 5, 20, 100])
def test_few_bases_stay_after_many_snapshots_and_little_is_copied(hourly):
    rng, holders, copied = Random(hourly), [0] * 1024, 0
    for hour in range(1, 400):
        for block in rng.sample(range(1024), hourly):
            holders[block] = hour
        bases = {}
        for block, base in enumerate(holders):
            bases.setdefault(base, set()).add(block)
        assert len(bases) <= 14
        plan = plan_merge({b: dict.fromkeys(HEIRS, blocks) for b, blocks in bases.items()}, HEIRS)
        assert plan.keys() <= {HEIRS[0]}
        for block in plan.get(HEIRS[0], ()):
            holders[block] = hour + 1  # The oldest heir is the next to be retired.
            copied += 1
    assert copied <= 6 * 400 * hourly


def test_an_heir_that_takes_writes_gets_only_blocks_that_no_other_needs():
    assert plan_merge({base: {8: {base}, 9: {base}} for base in range(4)}, ()) == {}
    plan = plan_merge({base: {8: {base}, 9: {base + 10}} for base in range(4)}, ())
    assert plan == {8: {0: 0, 1: 1, 2: 2, 3: 3}, 9: {10: 0, 11: 1, 12: 2, 13: 3}}


def test_a_disk_without_snapshots_gets_all_its_blocks_back():
    uses = {1: {9: set(range(1000))}}
    assert plan_merge(uses, ()) == {9: dict.fromkeys(range(1000), 1)}
    assert plan_merge(uses, {9}) == {}
