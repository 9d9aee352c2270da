"""When a session asks the nodes for their status a second time."""

from contextlib import asynccontextmanager
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest
import trio

from sheepfs.admin.base.session import Session, ask_node
from sheepfs.core.errors import UnreachableError
from sheepfs.core.node_status import NodeReport
from sheepfs.core.records import ClusterConfig

CASES = {
    "this host pauses": (["silent", "answers"], ["silent", "answers"]),
    "this host pauses while a node is stopped": (["refuses", "refuses"], ["silent", "answers"]),
    "all nodes hang": (["silent", "silent"], ["silent", "silent"]),
    "one node hangs": (["silent"], ["answers"]),
    "all nodes are stopped": (["refuses"], ["refuses"]),
}
"""What each of two nodes does at each attempt that the session should make."""


@pytest.mark.parametrize("case", CASES)
async def test_nodes_are_asked_again_only_if_none_answered_in_time(case, autojump_clock):
    attempts = {str(node): list(each) for node, each in enumerate(CASES[case])}

    @asynccontextmanager
    async def connect(address, _cluster):
        behaviour = attempts[address].pop(0)
        if behaviour == "refuses":
            raise UnreachableError("connection refused")
        if behaviour == "silent":
            await trio.sleep_forever()
        yield SimpleNamespace(call_json=AsyncMock(return_value={}))

    session = Session(None, None, None, ClusterConfig("cluster", 32), connect)
    nodes = {node: SimpleNamespace(id=node, address=str(node)) for node in (0, 1)}
    reports = await session.reports(SimpleNamespace(nodes=nodes))

    assert not any(attempts.values())
    for node, behaviours in enumerate(CASES[case]):
        assert reports[node].answers == (behaviours[-1] == "answers")


async def test_a_port_without_a_listener_is_reported_as_a_refusal():
    with trio.socket.socket() as bound:
        await bound.bind(("127.0.0.1", 0))
        problem = await ask_node(f"127.0.0.1:{bound.getsockname()[1]}", "cluster", AsyncMock())
    assert NodeReport.decode(problem).was_refused
