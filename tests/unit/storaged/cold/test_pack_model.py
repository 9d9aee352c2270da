"""The pack protocol is safe in small configurations, and the model notices each planted bug."""

import pytest

from unit.storaged.cold.pack_model import BUGS, Config, explore, follow, is_safe

EVERYTHING = Config(cached=2, packs=2, faults=2, writes=2, heir=True, log=True, reclaim=True)
PACK = "0: pack; 0: put k shards; 0: put last shard"
PACKED = f"{PACK}; 0: adopt base; 0: end job; 0: sync base"
UNPACK = "0: unpack base; 0: sync base; 0: sync base"
HEIR = "0: copy; 0: sync heir"
HEIR_IS_OLDER = f"0: write base; 0: copy; {PACK}; 0: adopt base; power cut, 0 is back first"
CENSUS = "list pack 0; 0: note names; 0: answer; 1: note names; 1: answer; drop"
DROPPED_WHILE_AWAY = "0: cut off; list pack 0; 1: note names; 1: answer; drop; 0: return"
BASE_EQUAL, HEIR_EQUAL = "0: base equals that of 1", "0: heir equals that of 1"
JOIN = f"{BASE_EQUAL}; {HEIR_EQUAL}; 0: promote"

STORIES = {
    "adopt_with_k_shards": "0: pack; 0: put k shards; 0: adopt base",
    "shard_not_synced": f"{PACKED}; power cut, 0 is back first",
    "adopt_other_version": f"{PACK}; 0: write base; 0: adopt base",
    "punch_before_header": f"{PACK}; 0: adopt base; 0: punch",
    "job_outlives_epoch": f"{PACK}; {DROPPED_WHILE_AWAY}; {JOIN}; 0: adopt base",
    "join_trusts_own_packs": f"{PACKED}; {DROPPED_WHILE_AWAY}; {JOIN}",
    "layout_from_joining": f"{PACKED}; {DROPPED_WHILE_AWAY}; 1: layout from 0; 1: adopt base",
    "census_skips_building": f"{PACK}; {CENSUS}; 0: adopt base",
    "census_skips_disk": f"{PACKED}; 0: write base; {CENSUS}",
    "census_skips_joining": (
        f"{PACKED}; 1: cut off; 1: return; 1: resync base from 0; 1: patch; 1: sync base; {UNPACK};"
        " list pack 0; 0: note names; 0: answer; drop; 1: heir equals that of 0; 1: promote"
    ),
    "census_skips_transfer": f"{PACKED}; 1: layout from 0; {UNPACK}; {CENSUS}; 1: adopt base",
    "census_once": (
        f"{PACKED}; list pack 0; 1: note names; 1: answer; 1: layout from 0; 1: adopt base;"
        f" {UNPACK}; 0: note names; 0: answer; drop"
    ),
    "census_across_epochs": (
        f"{PACKED}; 1: cut off; list pack 0; 1: return; 1: resync base from 0; 1: patch;"
        f" 1: sync base; 1: heir equals that of 0; 1: promote; {UNPACK}; 0: note names; 0: answer;"
        " drop"
    ),
    "heir_forgotten_at_punch": f"{PACK}; 0: copy; 0: adopt base; 0: sync base; 0: punch",
    "pending_heir_forgotten": f"{HEIR}; {PACKED}; 0: write heir; 0: punch",
    "heir_released_before_sync": f"{HEIR}; {PACK}; 0: adopt heir; 0: reclaim base",
    "reclaim_skips_heirs": f"{HEIR}; {PACKED}; 0: reclaim base",
    "unpack_skips_heirs": f"{HEIR_IS_OLDER}; 0: unpack base",
    "heir_adopts_by_version_of_base": f"{HEIR_IS_OLDER}; {PACK}; 0: adopt heir",
    "heir_adopts_in_later_epoch": (
        f"{HEIR}; 1: copy; {PACK}; {DROPPED_WHILE_AWAY}; {JOIN}; 0: adopt heir"
    ),
    "join_trusts_packs_of_heir": (
        f"{PACKED}; {HEIR}; 1: copy; {UNPACK}; {DROPPED_WHILE_AWAY}; {JOIN}"
    ),
    "copy_of_unchecked_base": (
        f"{PACKED}; {DROPPED_WHILE_AWAY}; {HEIR_EQUAL}; {HEIR}; 0: resync base from 1; 0: patch;"
        " 0: sync base; 0: sync base; 0: promote"
    ),
    "census_scans_objects": (
        f"{PACKED}; list pack 0; 0: note names; 0: copy; 0: reclaim base; 0: answer;"
        " 1: note names; 1: answer; drop"
    ),
    "census_flushes_first": (
        f"{PACKED}; list pack 0; 0: note names; 0: reclaim base; 0: answer;"
        " 1: note names; 1: answer; drop"
    ),
    "census_flushes_to_log": f"{PACKED}; 0: reclaim base; {CENSUS}",
    "header_claims_hole": f"{PACKED}; 0: punch; 0: write base",
    "replay_keeps_pack": f"{PACKED}; 0: write base; 0: log base",
    "adoption_revokes_entries": f"0: write base; 0: log base; {PACK}; 0: adopt base",
    "adoption_counts_as_flush": f"0: write base; 0: log base; 0: write base; {PACKED}",
    "revoke_before_header": f"{PACKED}; 0: write base; 0: log base; 0: sync base; 0: revoke base",
}


def ends(story, bug=None):
    """Return whether each of the states that a story may end in is safe."""
    return {is_safe(s, bug) for s in follow(EVERYTHING._replace(bug=bug), story.split("; "))}


@pytest.mark.parametrize(
    "config",
    [
        pytest.param(Config(members=3), id="three members"),
        pytest.param(Config(members=2, faults=1, writes=1), id="a fault"),
        pytest.param(Config(members=1, cached=1, heir=True, reclaim=True), id="an heir"),
        pytest.param(Config(members=1, cached=1, faults=1, writes=2, log=True), id="the log"),
    ],
)
def test_every_order_is_safe(config):
    count, story = explore(config)
    assert story == ()
    assert count > 100


def test_search_finds_a_planted_bug():
    config = Config(members=1, heir=True, bug="heir_forgotten_at_punch")
    assert explore(config)[1][-1] == "0: punch"


@pytest.mark.planted
@pytest.mark.parametrize("bug", BUGS)
def test_story_ends_unsafe_only_with_its_bug(bug):
    assert False in ends(STORIES[bug], bug)
    assert False not in ends(STORIES[bug])


@pytest.mark.parametrize(
    "story",
    [
        pytest.param(
            f"{HEIR}; {PACK}; 0: adopt heir; 0: sync heir; 0: adopt base; 0: sync base; 0: punch;"
            f" 0: end job; 0: reclaim base; 0: reclaim heir; {CENSUS}",
            id="a pack is dropped after its last heir",
        ),
        pytest.param(
            f"0: write base; 0: log base; {PACKED}; 0: punch; power cut, 0 is back first;"
            " list pack 0; 0: note names; 0: answer; drop",
            id="replay undoes an adoption",
        ),
    ],
)
def test_rules_allow(story):
    assert ends(story) == {True}
