"""Operations on families of VDIs, by seed; see docs/internals/simulation.md."""

from __future__ import annotations

import pytest

from e2e.soak import SOAK, in_soak, slow
from sheepfs.net.map_feed import MapFeed
from sheepfs.runtime.callbacks import read_bytes
from sim.family import is_mixture
from sim.operations import overlay
from sim.planted import IN_FAMILIES
from sim.running import simulate
from sim.two_hosts import Two, tell_two
from storaged.net import server


@slow
def test_no_operation_on_a_family_loses_or_leaves_anything() -> None:
    arguments = ["f0-199"] if SOAK else ["f0-3", "--operations", "600"]
    done = simulate(*arguments)
    assert done.returncode == 0, done.stdout[-20_000:] + done.stderr[-2000:]


@in_soak
@pytest.mark.parametrize("bug", IN_FAMILIES)
def test_a_planted_bug_is_found_within_200_seeds(bug: str) -> None:
    done = simulate("f0-199", "--bug", bug, "--first")
    assert done.returncode == 1, done.stdout[-2000:] + done.stderr[-2000:]
    assert "FAILED" in done.stdout


def test_a_write_beyond_the_end_leaves_zeros_between() -> None:
    assert overlay(b"ab", 4, b"x") == b"ab\0\0x"
    assert overlay(b"abcd", 1, b"x") == b"axcd"


def test_a_mixture_has_each_block_of_one_state() -> None:
    assert is_mixture(b"ay", [b"ab", b"xyz"])
    assert is_mixture(b"ab\0", [b"ab", b"xyz"])
    assert not is_mixture(b"aq", [b"ab", b"xyz"])
    assert not is_mixture(b"abz\0", [b"ab", b"xyz"])


def test_a_holder_that_does_not_know_a_new_pool_yet_does_what_it_is_asked_for(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def story(two: Two) -> None:
        # That a new map is there is told to nobody; who asks has read it.
        monkeypatch.setattr(server.Server, "publish", lambda self, cluster_map: None)
        monkeypatch.setattr(MapFeed, "ping_answered", lambda *_: None)
        await two.other.change_copies(two.vdi, 2)
        assert two.volume.record.copies == 2
        assert await read_bytes(two.volume, 0, 1) == b"a"

    tell_two(story)
