"""Exclusive blocks against a naive count, and how many tables they take."""

from array import array

import pytest
import trio
from hypothesis import given
from hypothesis import strategies as st

from sheepfs.cluster.exclusive_blocks import exclusive_blocks
from sheepfs.core.geometry import data_object, make_layer


def count(tables, wanted):
    """Return the counts of the wanted tables, and the tables that were fetched."""
    oids = [data_object(make_layer(n + 1, 0, 3), 5) for n in range(len(tables))]
    fetched = []

    async def sums(oid):
        fetched.append(oids.index(oid))
        return array("Q", tables[fetched[-1]]).tobytes().ljust(8192, b"\0")

    known = {oids[n]: least for n, least in wanted.items()}
    found = trio.run(exclusive_blocks, sums, known, set(oids) - known.keys())
    return {n: found[oids[n]] for n in wanted}, fetched


@given(
    st.lists(st.tuples(*[st.integers(0, 4)] * 4), min_size=5, max_size=5),
    st.dictionaries(st.integers(0, 4), st.integers(0, 1), min_size=1),
)
def test_a_block_counts_if_nothing_else_has_it_there(tables, wanted):
    found, fetched = count(tables, wanted)
    columns = list(zip(*tables, strict=True))
    for n, least in wanted.items():
        assert found[n] == max(least, sum(c[n] and c.count(c[n]) == 1 for c in columns))
    assert len(fetched) == len(set(fetched))


@pytest.mark.parametrize(
    ("tables", "disk"),
    [([[1] * n for n in range(1, 1001)], 999), ([[1, n] for n in range(1, 1001)], 500)],
    ids=["snapshots", "clones"],
)
def test_a_disk_among_a_thousand_relatives_takes_three_tables(tables, disk):
    found, fetched = count(tables, {disk: 1})
    assert found == {disk: 1}
    assert len(fetched) <= 3
