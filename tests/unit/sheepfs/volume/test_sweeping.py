"""Which nodes the search for orphans waits for."""

from types import SimpleNamespace
from unittest.mock import Mock

import pytest
import trio

from sheepfs.core.errors import UnreachableError
from sheepfs.core.geometry import make_layer, pool_of_layer
from sheepfs.core.wire import USAGE
from sheepfs.volume import sweeping

LAYER = make_layer(2, 2, 2)


async def nodes_heard(monkeypatch, delays_s):
    """List two groups, on nodes 1 and 2 and on 2 and 3. Each reply follows one of the delays."""

    async def usage_of(router, node, layers):
        if node not in delays_s:
            raise UnreachableError("no connection")
        for delay_s in delays_s[node]:
            await trio.sleep(delay_s)
            yield b""
        yield USAGE.pack(node, 1, 0, 0)

    monkeypatch.setattr(sweeping, "usage_of", usage_of)
    router = Mock()
    groups = [SimpleNamespace(sync=members) for members in ((1, 2), (2, 3))]
    router.map.pools = {pool_of_layer(LAYER): groups}
    router.map.group = lambda oid: groups[oid == 3]
    return set(await sweeping._list(router, {LAYER}, lambda oid, version: True))


@pytest.mark.parametrize(
    ("delays_s", "heard"),
    [
        pytest.param({1: [], 2: [], 3: [6]}, {1, 2}, id="silent"),
        pytest.param({1: [], 2: [], 3: [4, 4, 4]}, {1, 2, 3}, id="a long list"),
        pytest.param({1: [], 3: [20]}, {1, 3}, id="the last of its group"),
    ],
)
async def test_a_silent_node_is_left_out_if_others_list_its_groups(
    autojump_clock, monkeypatch, delays_s, heard
):
    assert await nodes_heard(monkeypatch, delays_s) == heard


async def test_the_search_fails_if_nobody_lists_a_group(autojump_clock, monkeypatch):
    with pytest.raises(UnreachableError):
        await nodes_heard(monkeypatch, {1: []})
