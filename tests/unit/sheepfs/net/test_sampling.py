"""A request that is timed is answered exactly as any other."""

from __future__ import annotations

from types import SimpleNamespace
from unittest.mock import Mock

import trio

from sheepfs.net.sampling import Sample


def link(**requests):
    return SimpleNamespace(**{"pending": {}, "changes": {}, **requests})


async def test_an_idle_link_keeps_nobody_waiting(autojump_clock):
    sample = Sample(link())
    await trio.sleep(1)
    assert sample.end() == 0


async def test_the_oldest_request_is_timed_until_its_answer(autojump_clock):
    change, later = Mock(), Mock()
    busy = link(changes={7: change}, pending={8: later})
    sample = Sample(busy)
    await trio.sleep(0.25)
    busy.changes.pop(7).owner.accepted({7: sample})
    await trio.sleep(0.25)
    assert sample.end() == 0.25
    change.owner.accepted.assert_called_once_with({7: change})
    assert busy.pending == {8: later}


async def test_a_request_that_waits_counts_again_and_is_answered_once(autojump_clock):
    answer = Mock()
    busy = link(pending={3: answer})
    for _ in range(3):
        sample = Sample(busy)
        await trio.sleep(0.5)
        assert sample.end() == 0.5
        assert busy.pending == {3: answer}
    Sample(busy)
    busy.pending.pop(3)(busy, None, None)
    answer.assert_called_once_with(busy, None, None)
