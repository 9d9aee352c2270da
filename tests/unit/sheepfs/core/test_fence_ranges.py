"""Ranges in a table of fences refuse all that the entries which they replace did."""

import random

import pytest

from sheepfs.core.fence_table import FenceTable, ids_of, key_of

IDS = range(1, 30)


def test_the_key_of_a_range_is_pinned():
    assert (key_of(7, 7), key_of(7, 10), ids_of(0xA_0000_0003)) == (7, 0xA_0000_0003, (7, 10))


@pytest.mark.parametrize("seed", range(10))
def test_a_table_refuses_what_one_that_forgets_nothing_does(seed):
    rng, table, naive = random.Random(seed), FenceTable(), dict.fromkeys(IDS, 0)
    peer, least, owed, log = FenceTable(), 0, {}, {}
    for now in range(1, 200):
        first, last = sorted(rng.choices(IDS, k=2))
        token = rng.randint(max(1, now - 30), now)
        ranges = [{key_of(first, last): token}, table.range_for(first, last, token)]
        entries = rng.choice([{last: token}] * 6 + ranges)
        log |= table.learn(entries)
        for key, value in entries.items():
            low, high = ids_of(key)
            assert first <= low <= high <= last
            assert value <= token
            naive |= {vdi: max(naive[vdi], value) for vdi in range(low, high + 1)}
        assert {vdi: table.tokens.get(vdi, 0) for vdi in IDS} == naive
        fenced = [(vdi, value) for vdi, value in naive.items() if value and vdi >= first]
        assert list(table.piece_without_ranges(first, 5).items()) == fenced[:5]
        # A peer reads one page after each change.
        peer.learn(page := table.piece(least, 2))
        least = max(page) + 1 if len(page) == 2 else 0
        if not least:
            assert all(peer.tokens[vdi] >= value for vdi, value in owed.items())
            peer, owed = FenceTable(), dict(naive)
    for restarted in FenceTable(log), FenceTable(table.tokens):
        assert {vdi: restarted.tokens[vdi] for vdi in IDS} == naive
    table.learn(table.range_for(1, 30, 200))
    assert list(table.tokens.values()) == [table.highest]
