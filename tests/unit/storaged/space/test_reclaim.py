"""What nodes are told to remove of a layer, when one request cannot name all that is in use."""

from __future__ import annotations

from pathlib import Path

import pytest

from fakes.static_cluster import static_cluster
from sheepfs.core.errors import UsageError
from sheepfs.core.geometry import data_object, index_of, make_layer, map_object
from sheepfs.core.wire import Op
from storaged.space import live
from storaged.space.delivery import Delivery, Outcome
from storaged.space.live import Family, Indexes, orders
from storaged.space.removal import Removal, decode_orders, encode_order

LAYER = make_layer(2, 2, 1)
COUNT = 12
IN_USE = {1, 3, 4, 6, 8, 9, 11}


@pytest.mark.parametrize("most", [1, 2, 3, 100])
async def test_no_more_and_no_less_is_removed_when_it_is_told_in_parts(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, most: int
) -> None:
    monkeypatch.setattr(live, "MAX_RANGES", most)
    bits = sum(1 << index for index in IN_USE)
    told = orders(Family({LAYER}, set(), {LAYER}), {LAYER: Indexes({0: bits})})
    assert len(told) == -(-5 // most)
    async with static_cluster(tmp_path, 1, 1) as (cluster, router):
        node, link = cluster.nodes[1], router.link(1)
        assert link is not None
        for oid in (map_object(LAYER, 0), *(data_object(LAYER, index) for index in range(COUNT))):
            node.probe.write(oid, 0, b"x", 1, create=True)
        removal = Removal(node.replica)
        node.server.handlers[Op.RECLAIM_MANY] = removal.handle
        tell = Delivery(router, removal, node=0).send
        outcomes = [await tell([order], {}) for order in told]
        assert sum(outcome.removed for outcome in outcomes) == COUNT - len(IN_USE)
        assert [await tell([order], {}) for order in told] == [Outcome()] * len(told)
        data, (maps,) = node.store.ids(layers=[LAYER])
        assert {index_of(oid) for oid in data} == IN_USE
        assert maps == map_object(LAYER, 0)


def test_a_batch_of_orders_keeps_its_bytes_and_a_cut_one_is_refused() -> None:
    order = live.Order(0x20B, [(1, 3)], True, 0, 9)
    encoded = bytes.fromhex("0b02000000000000 00000000 09000000 01000000 01000000 0100000003000000")
    assert encode_order(order) == encoded
    assert decode_orders(2 * encoded) == [order, order]
    for length in range(1, len(encoded)):
        with pytest.raises(UsageError):
            decode_orders(encoded + encoded[:length])
