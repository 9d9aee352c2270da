"""Stories about daemons that get too little processor time to greet or answer in the usual time."""

from __future__ import annotations

import pytest
import trio

from e2e.soak import gate_cases, slow
from sheepfs.core.clustermap import NodeState
from sheepfs.net.link import Link
from sheepfs.net.router import OTHER_RUN_S
from sim.outages import end, start
from sim.sick_nodes import pick, until, with_vm
from sim.stories import cut_off, tell
from storaged.leader.decider import Decider
from storaged.net.server import Server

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
            delay(overload, Link, "_call", call_s)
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


def test_daemons_do_not_keep_greeting_each_other_while_the_map_names_their_former_runs(monkeypatch):
    greetings, greet = [], Server._greet_client

    async def counted(server, client):
        greetings.append(client)
        await greet(server, client)

    async def story(world, _):
        with monkeypatch.context() as no_map:
            no_map.setattr(Decider, "decide", lambda *_: None)
            await end(world.nodes)
            await start(world.nodes, 5)
            monkeypatch.setattr(Server, "_greet_client", counted)
            await trio.sleep(OTHER_RUN_S)
        # Each of the three daemons and the mount tries each former run once.
        assert 0 < len(greetings) <= 12
        await world.wait_whole()

    tell(story, groups=1, as_it_is=True)
