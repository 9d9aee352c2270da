from __future__ import annotations

import trio

from sheepfs.net.backoff import FORGOTTEN_S, LONGEST_S, Backoff


def expired(times):
    backoff = Backoff(1.0)
    for _ in range(times):
        backoff.expired()
    return backoff


async def test_a_timeout_doubles_up_to_its_limit():
    assert [expired(times).timeout_s for times in (0, 1, 2, 99)] == [1, 2, 4, LONGEST_S]


async def test_only_quick_answers_shorten_it():
    backoff = expired(3)
    backoff.answered(3.0)
    assert backoff.timeout_s == 8
    for timeout_s in (4, 2, 1, 1):
        backoff.answered(0.01)
        assert backoff.timeout_s == timeout_s


async def test_a_past_overload_does_not_hide_the_next_failure(autojump_clock):
    backoff = expired(3)
    await trio.sleep(FORGOTTEN_S)
    assert backoff.timeout_s == 1
