"""Stories about daemons that get too little processor time to greet or answer in the usual time."""

from __future__ import annotations

import pytest
import trio

from e2e.soak import gate_cases, slow
from sheepfs.core.clustermap import NodeState
from sheepfs.net.link import Link
from sim.sick_nodes import pick, until, with_vm
from sim.stories import cut_off
from storaged.server import Server

pytestmark = slow


def delay(monkeypatch, owner, name, seconds):
    original = getattr(owner, name)

    async def late(*arguments, **options):
        await trio.sleep(seconds)
        return await original(*arguments, **options)

    monkeypatch.setattr(owner, name, late)


@gate_cases("4.0-0")
@pytest.mark.parametrize(("greeting_s", "call_s"), [(4.0, 0), (4.0, 1.5)])
def test_a_cluster_restarts_though_greetings_are_slow(monkeypatch, greeting_s, call_s):
    async def story(world, vm):
        with monkeypatch.context() as overload:
            delay(overload, Server, "_greet_client", greeting_s)
            delay(overload, Link, "call", call_s)
            async with trio.open_nursery() as nursery:
                for node in world.nodes:
                    nursery.start_soon(node.stop)
            commits = len(vm.times)
            await until(lambda: len(vm.times) > commits + 2 and world.is_whole(), 90)
        await trio.sleep(5)
        # Once the overload is over, a failure is noticed as early as ever.
        name = pick(world, "follower")
        cut_off(world, name, "vm", *(node.name for node in world.nodes if node.name != name))
        await until(lambda: world.state_of(name) is NodeState.DOWN, 5)

    with_vm(story)
