"""What operators are told about cold pools: health, alerts and metrics."""

from dataclasses import replace

import pytest

from fakes.memory_console import MAP, status
from sheepfs.admin.health.alerts.conditions import of_health
from sheepfs.admin.health.checks.verdict import assess
from sheepfs.api.analysis.cold_health import ColdSettings, PolicyUse
from sheepfs.core.clustermap import NodeState
from sheepfs.core.errors import RetryableError
from sheepfs.core.stripes import Code, ColdPool, Slot, Stripe
from storaged.cold.census import _check_up
from storaged.cold.stray_pools import StrayPools
from storaged.monitoring.metrics import packing_metrics
from unit.sheepfs.monitoring.scraping import parse

NAMED = ColdSettings({129: "archive"})
FILLED = tuple(Slot(n, is_filled=True) for n in (4, 5, 6))


def cold_map(down=(), slots=FILLED, changed=7):
    """Replicas are on nodes 1 to 3, so that only cold data suffers."""
    nodes = {n: replace(MAP.nodes[1], id=n, zone=f"z{n}") for n in range(1, 8)}
    nodes |= {n: replace(nodes[n], state=NodeState.DOWN) for n in down}
    return replace(MAP, nodes=nodes, cold={129: ColdPool(Code(2, 1), (Stripe(changed, slots),))})


def health(found, settings=NAMED, **fields):
    return assess(
        found, {n: status(n) for n in found.nodes} | {1: status(1, **fields)}, (), settings
    )


def says(found, words):
    return any(words in reason for reason in found.reasons)


def test_packing_moves_and_a_new_pool_are_no_trouble():
    busy = {
        "packing_waits": ["a group lacks a member"],
        "removal_waits": ["packs were being adopted"],
    }
    assert health(cold_map(), packing=busy).verdict == "ok"
    assert health(cold_map(slots=(Slot(7, 4), *FILLED[1:]))).verdict == "ok"
    assert health(cold_map(slots=(Slot(),) * 3, changed=0)).verdict == "ok"


def test_a_missing_shard_degrades_and_is_no_second_alert():
    found = health(cold_map(down=[4]))
    assert found.verdict == "degraded"
    assert says(found, "1 of 1 stripes of the cold pool archive have fewer shards")
    rebuilding = health(cold_map(down=[4], slots=(Slot(7, 4), *FILLED[1:])))
    lacking = health(cold_map([4], (Slot(1, 4), *FILLED[1:])), packing={"gaps": [(129, 0, 5)]})
    assert of_health(lacking)[0].signature == of_health(found)[0].signature
    assert says(rebuilding, "1 are being rebuilt")
    without = health(replace(cold_map(down=[4]), cold={}))
    assert len({of_health(each)[0].signature for each in (found, rebuilding, without)}) == 1


def test_data_that_cannot_be_read_is_down():
    found = health(cold_map(down=[4, 6]))
    assert found.verdict == "down"
    assert found.reasons[0].endswith("cannot be read: they wait for nodes 4, 6")
    assert health(cold_map(), packing={"lost_packs": 2}).verdict == "down"
    assert health(cold_map(), packing={"unrepaired_shards": 1}).verdict == "degraded"


def test_removal_names_the_node_that_it_waits_for_until_that_is_back():
    with pytest.raises(RetryableError) as raised:
        _check_up(cold_map(down=[7]), [7])
    packing = {"removal_waits": [str(raised.value)]}
    assert says(health(cold_map(down=[7]), packing=packing), "unused packs waits for node 7")
    assert health(cold_map(), packing=packing).verdict == "ok"


def test_policies_that_do_nothing_are_named():
    uses = PolicyUse("good", 2, 129), PolicyUse("single", 1, 129), PolicyUse("astray", 3, 130)
    few, missing, default = health(cold_map(), ColdSettings(NAMED.names, uses, 131)).reasons
    assert "more than 1 copies: single;" in few
    assert "130, which does not exist: astray;" in missing
    assert "default cold pool 131" in default


async def test_shards_of_a_pool_that_the_map_lacks_are_reported(tmp_path):
    for pool in (129, 130, 131):
        (tmp_path / f"packs/{pool}/0000").mkdir(parents=True)
    for pool in (129, 130):
        (tmp_path / f"packs/{pool}/0000/shard").touch()
    stray = StrayPools(str(tmp_path))
    await stray.look()
    (reason,) = health(cold_map(), **stray.status(cold_map())).reasons
    assert "lacks the cold pool 130: its shards on node 1 " in reason


def test_metrics_are_there_before_the_first_pool():
    assert set(parse("".join(packing_metrics({}))).values()) == {0}
    found = parse("".join(packing_metrics({"lost_packs": 2, "removal_waits": ["a", "b"]})))
    assert found["sheepfs_node_lost_packs", ()] == 2
    assert found["sheepfs_node_removal_waits", ()] == 1
