"""Stories about hosts with unequal numbers of drives, whose network fails."""

from __future__ import annotations

from dataclasses import replace
from unittest.mock import patch

import pytest
import trio

from e2e.soak import gate_cases, slow
from sheepfs.core.clustermap import NodeState
from sim.sick_nodes import links_of, until, with_vm
from sim.stories import cut_off
from sim.world import SimNode

pytestmark = slow

LONGEST_WAIT_S = 6.0


def on_hosts(story, zones):
    """Run a story with a VM; `zones` has a letter for each node."""
    start = SimNode.start

    def start_in_zone(node):
        node._options = replace(node._options, zone=zones[int(node.name[1:]) - 1])
        start(node)

    with patch.object(SimNode, "start", start_in_zone):
        with_vm(story, len(zones))


def names_in(world, zones):
    return {node.name for node in world.nodes if node._options.zone in zones}


def voted_out(world):
    return {node.name for node in world.nodes if world.state_of(node.name) is NodeState.DOWN}


async def let_lead(world, zones):
    """Restart leaders until one is in these zones."""
    while (leader := world.leader()).name not in names_in(world, zones):
        await leader.stop()
        await until(lambda leader=leader: leader.is_up and world.leader() and world.is_whole(), 60)
    await trio.sleep(4)


def lose_network(world, names):
    for name in names:
        cut_off(world, name, "vm", *(n.name for n in world.nodes if n.name not in names))


def lose_the_mount(world, names):
    cut_off(world, "vm", *names)


def lag(world, names):
    ways = (way for name in names for way in links_of(world, name))
    world.network.slow_s.update({way: 0.2 for way in ways if not names.issuperset(way)})


@gate_cases("lose_network-aaabc-a", "lose_the_mount-aaabc-a")
@pytest.mark.parametrize("leading", ["a", "bc"])
@pytest.mark.parametrize("zones", ["aaabc", "aaaabbc", "aaaabcde", "aaaabbbccc"])
@pytest.mark.parametrize("fault", [lose_network, lose_the_mount, lag])
def test_the_biggest_host_is_voted_out_like_any_other(fault, zones, leading):
    async def story(world, vm):
        await let_lead(world, leading)
        fault(world, names_in(world, "a"))
        await until(lambda: voted_out(world) == names_in(world, "a"), 15)
        assert await vm.is_fast()
        assert voted_out(world) == names_in(world, "a")
        assert max(vm.times) < LONGEST_WAIT_S

    on_hosts(story, zones)
