"""Each bug of `planted_packs.py` makes a story fail, and for the right reason."""

from __future__ import annotations

import pytest

from e2e.soak import gate_cases, slow
from sim import test_packing_races as races
from sim import test_packing_stories as stories
from sim.planted import planted
from sim.planted_packs import IN_PACKS

pytestmark = pytest.mark.usefixtures("final_drops")

EIO = "the guest gets an error.*EIO"
LOST = "a sync member has lost data: PackLostError"
TOLD = {
    "adopt_with_k_shards": (races.test_nothing_is_adopted_before_the_last_shard_is_stored, "C2"),
    "shard_not_synced": (races.test_what_was_just_packed_survives_a_power_cut_of_all_nodes, "C2"),
    "wrong_parity_unchecked": (races.test_a_coder_that_miscalculates_costs_no_data, EIO),
    "adopt_other_version": (
        races.test_a_block_that_is_written_while_its_pack_is_made_keeps_the_new_bytes,
        "has wrong bytes",
    ),
    "heir_forgotten_at_punch": (
        stories.test_a_golden_image_takes_its_space_once_whether_packed_or_unpacked,
        "the image is packed takes over",
    ),
    "job_outlives_epoch": (
        races.test_a_packer_that_was_given_up_meanwhile_does_not_adopt_its_pack,
        "C2",
    ),
    "join_trusts_own_packs": (
        races.test_a_node_that_returns_forgets_a_pack_that_was_dropped_meanwhile,
        LOST,
    ),
    "layout_from_joining": (
        races.test_nobody_learns_a_pack_from_a_member_that_has_not_caught_up,
        LOST,
    ),
    "census_skips_building": (races.test_a_census_spares_a_pack_that_is_being_made, "C2"),
    "census_skips_transfer": (
        races.test_a_census_spares_a_pack_whose_name_is_on_its_way_to_a_member,
        LOST,
    ),
    "census_skips_disk": (
        races.test_a_pack_is_dropped_only_when_no_power_cut_can_bring_its_name_back,
        "C5",
    ),
    "census_skips_joining": (
        races.test_a_census_spares_a_pack_that_only_a_joining_member_names,
        LOST,
    ),
    "census_once": (
        races.test_a_name_does_not_slip_past_a_census_to_a_member_that_has_answered,
        "C5",
    ),
    "census_across_epochs": (
        races.test_a_name_does_not_slip_past_a_census_to_a_member_that_joins_meanwhile,
        "C5",
    ),
    "census_waits_for_a_full_node": (
        stories.test_deleting_packed_data_frees_a_node_that_is_too_full_to_catch_up,
        "its shard is freed takes over",
    ),
    "partial_write_filled_with_zeros": (
        stories.test_a_write_of_part_of_a_packed_block_keeps_the_rest,
        "has wrong bytes",
    ),
    "shard_awaited_in_a_disk_thread": (
        stories.test_without_enough_shards_writes_go_on_and_reads_wait_and_say_why,
        "I/O that needs no shard takes over",
    ),
    "two_slots_swapped": (stories.test_while_a_slot_moves_another_node_of_the_stripe_may_fail, EIO),
    "former_node_deletes_early": (
        stories.test_while_a_slot_moves_another_node_of_the_stripe_may_fail,
        "reading v.raw takes over",
    ),
    "too_many_shards_in_one_zone": (
        stories.test_with_too_few_zones_data_stays_replicated_and_survives_the_loss_of_one,
        "reading v.raw takes over",
    ),
}
"""Bug -> its story, and how that fails."""


@slow
@gate_cases("shard_not_synced", "census_once")
@pytest.mark.parametrize("bug", IN_PACKS)
def test_a_planted_bug_is_found_by_its_story(bug):
    story, reason = TOLD[bug]
    with planted(bug), pytest.raises(AssertionError, match=reason):
        story()
