"""The ageing oracles count and judge as they should."""

from collections import Counter

import pytest

from ageing import growth
from ageing.model import Image, Live, content


def test_a_shared_block_counts_once_and_lives_while_any_image_has_it():
    disk = Image(())
    for stamp, block in enumerate((0, 1, 1024), 1):
        disk.put(block, stamp)
    snapshot = disk.copy()
    assert Live.of([disk, snapshot]) == (3, 2 + 2)
    disk.put(0, 4)
    disk.put(1, 0)
    assert Live.of([disk, snapshot]) == (4, 3 + 2)
    assert Live.of([disk]) == (2, 2 + 1)


@pytest.mark.parametrize("data", [content(1), content(1) + content(2)], ids=["short", "no hole"])
def test_wrong_bytes_are_found(data):
    with pytest.raises(AssertionError, match=r"wrong blocks: \[1\]"):
        Image((), {0: 1}).check("vm", range(2), data)


def weeks(values):
    return [Counter({("etcd keys", "layers"): value}) for value in values]


def test_the_last_hundred_runs_are_compared_with_the_second_hundred():
    assert growth.compare(weeks(range(80))) == {("etcd keys", "layers"): (5.5, 77.5)}


def test_growth_is_allowed_only_while_retention_fills_up():
    growth.check(weeks([10, 20, 30, 30]))
    with pytest.raises(AssertionError, match="etcd keys, layers"):
        growth.check(weeks([0, 0, 0, 1]))
