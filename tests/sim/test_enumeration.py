"""Damage, outages and operators in combination; see docs/internals/damage-enumeration.md."""

import re

import pytest

from e2e.soak import in_soak, only_at_full_length, slow
from sim.enumeration import cases
from sim.planted_damage import IN_ENUMERATION
from sim.running import simulate

SYMPTOMS = {
    "resume_with_one_of_three": "OUTDATED BYTES",
    "wait_for_the_first_node_back": "no answer",
    "read_without_a_lease": "OUTDATED BYTES",
    "collect_after_an_import": "reads give",
    "repair_only_from_whole_shards": "EIO at cold",
    "count_shards_by_the_map": "ok-to-stop",
    "serve_although_behind": "UNACCEPTED",
    "record_no_damage": "health is ok",
    "end_the_log_at_any_damage": "reads give",
    "take_lost_slots_for_holes": "health was ok",
}
"""A planted bug -> what the case that finds it says."""


def assert_clean(*arguments):
    done = simulate("damage", *arguments)
    assert done.returncode == 0, "\n".join([*re.findall(".*FAILED.*", done.stdout), done.stderr])


@slow
def test_a_sample_of_the_enumeration_is_clean():
    move_while_peering = "3.head.stale-directory.power.peer-dies.move-import"
    drain_outdated = "1.head.missing-log.power.together.drain"
    of_a_pair = "2.head.stale-log.kill.first.none", "2.head.flip-log-data.power.first.none"
    assert_clean("*", move_while_peering, drain_outdated, *of_a_pair, "--sample", "--jobs", "1")


@only_at_full_length
def test_the_whole_enumeration_is_clean():
    assert_clean()


@in_soak
@pytest.mark.parametrize("bug", sorted({*IN_ENUMERATION, *SYMPTOMS}))
def test_the_enumeration_finds_a_planted_bug(bug):
    done = simulate("damage", cases.FINDERS[bug], "--bug", bug)
    assert re.search(f"FAILED: .*{SYMPTOMS[bug]}", done.stdout), done.stdout[-2000:] + done.stderr
