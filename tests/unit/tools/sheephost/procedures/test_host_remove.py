"""`sheepctl host remove` gives up only a host that is dead."""

import pytest
import trio

from fakes.machine import FakeOperator
from fakes.sheepctl_bench import CLUSTER
from fakes.snapshot_taker import KEYS
from sheepfs.admin.base.session import Address
from sheepfs.core.clustermap import ClusterMap, Node, NodeState
from sheepfs.core.errors import TerminalError
from sheepfs.core.kv import Put, Transaction
from sheepfs.core.records import NodeRecord
from sheephost.procedures.host_remove import host_remove


def map_with(state):
    return ClusterMap(1, CLUSTER, {1: Node(1, state, "h1:1", 1, "h1", 1.0)}, {}).encoded


def test_a_host_that_returns_during_the_question_is_not_removed(sheepctl, machine):
    class SlowToAnswer(FakeOperator):
        def consent(self, plans, otherwise):
            machine.server.commit(Transaction([], [Put(KEYS.map, map_with(NodeState.ACTIVE))]))
            return True

    sheepctl.put(KEYS.map, map_with(NodeState.DOWN))
    sheepctl.put(KEYS.place(1), NodeRecord(1, "u1", 0, "h1").encode())
    with pytest.raises(TerminalError, match="is not dead: node 1 is up"):
        trio.run(host_remove, machine, SlowToAnswer(), Address("h2:2379", "test"), "h1")
