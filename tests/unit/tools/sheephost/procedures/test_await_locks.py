"""Ready means that groups serve: for `sheepctl host await-locks`, and for health."""

import re
from argparse import Namespace
from contextlib import asynccontextmanager
from types import SimpleNamespace

import pytest
import trio

from fakes.memory_etcd import FakeEtcd
from fakes.snapshot_taker import KEYS
from harness.paths import REPOSITORY
from sheepctl.commands import host_locks
from sheepfs.admin.health.checks.verdict import assess
from sheepfs.core.clustermap import ClusterMap, Node, NodeState, PlacementGroup
from sheepfs.core.errors import UnreachableError
from sheepfs.metadata.catalog import Catalog
from sheephost.procedures import await_locks as procedure


def cluster(pools, down=(), **status):
    """Return a map of three nodes with one group in each pool, and what the nodes answer."""
    states = {n: NodeState.DOWN if n in down else NodeState.ACTIVE for n in (1, 2, 3)}
    nodes = {n: Node(n, state, f"10.0.0.{n}:7000", n, f"z{n}", 1.0) for n, state in states.items()}
    groups = {pool: (PlacementGroup(7, *members),) for pool, members in pools.items()}
    answers = {n: "refused" if n in down else {"incarnation": n, "epoch": 7} for n in nodes}
    answers[1] |= status
    return ClusterMap(7, "ab" * 16, nodes, groups), answers


SERVING = cluster({3: [(1, 2)]}, down=[3])
PEERING = cluster({2: [(1,), (2,)]}, peering=1)
RESTARTED = cluster({1: [(1,)]}, incarnation=9)
REJOINING = cluster({3: [(1,), (2,)]}, down=[3])
LATE_HOST = cluster({3: [(3,), (1, 2)]}, down=[3])
SINGLE_COPIES_WAIT = cluster({3: [(1, 2)], 1: [(3,)]}, down=[3])
OLD_MAP = cluster({2: [(1,)]}, epoch=6)


def giving(result):
    async def give(*_):
        return result

    return give


@pytest.fixture
def await_locks(machine, tmp_path):
    """Run the command while the cluster is `before`, and `after` from a moment on."""

    async def run(before, until_s=float("inf"), after=SERVING):
        began = trio.current_time()

        @asynccontextmanager
        async def open_session(_):
            if (now := before if trio.current_time() - began < until_s else after) is None:
                raise UnreachableError("no answer")
            yield SimpleNamespace(
                catalog=Catalog(FakeEtcd(machine.server), KEYS),
                cluster_map=giving(now[0]),
                statuses=giving(now[1]),
            )

        machine.open_session = open_session
        arguments = Namespace(mount=tmp_path, json=False, etcd="", cluster="", machine=machine)
        code = await host_locks.host_await_locks(arguments)
        return code, round(trio.current_time() - began)

    return run


@pytest.mark.parametrize("before", [PEERING, RESTARTED, REJOINING, LATE_HOST, OLD_MAP])
async def test_guests_start_when_the_groups_serve(await_locks, autojump_clock, notes, before):
    assert await await_locks(before, until_s=100) == (0, 100)
    assert "guests cannot start yet" in notes[0]


async def test_a_degraded_cluster_delays_no_guest(await_locks, autojump_clock):
    assert await await_locks(SERVING) == (0, 0)


@pytest.mark.parametrize(
    ("state", "limit_s", "why"),
    [
        (LATE_HOST, procedure.LATE_HOST_S, "pool of 3 copies wait for node 3"),
        (SINGLE_COPIES_WAIT, procedure.SOUND_POOL_S, "pool of 1 cop.* wait for node 3"),
        (REJOINING, procedure.WHOLE_S, "take no writes until another node has resynced"),
        (None, procedure.LATE_HOST_S, "etcd does not answer"),
    ],
)
async def test_a_boot_goes_on_in_the_end_and_says_why(
    await_locks, autojump_clock, capsys, state, limit_s, why
):
    assert await await_locks(state) == (1, limit_s)
    assert re.search(why, capsys.readouterr().out)


async def test_the_wait_does_not_keep_systemd_from_restarting_a_crashed_mount(
    await_locks, autojump_clock, monkeypatch
):
    monkeypatch.setenv("MAINPID", str(1 << 23))  # Above Linux's highest process id.
    assert await await_locks(PEERING) == (1, 0)


async def test_a_pool_that_waits_for_ever_does_not_end_the_wait_for_another(
    await_locks, autojump_clock
):
    both = cluster({3: [(1,), (2,)], 1: [(3,)]}, down=[3])
    assert await await_locks(both, 100, SINGLE_COPIES_WAIT) == (1, 100 + procedure.SOUND_POOL_S)


def test_the_command_gives_up_before_systemd_would_stop_the_mount():
    unit = (REPOSITORY / "systemd/sheepfs-mount@.service").read_text()
    assert int(re.search(r"^TimeoutStartSec=(\d+)$", unit, re.M)[1]) > procedure.WHOLE_S


@pytest.mark.parametrize("state", [PEERING, RESTARTED])
def test_health_is_down_while_groups_serve_nothing_although_their_nodes_are_up(state):
    health = assess(*state)
    assert health.verdict == "down"
    assert "1 groups serve nothing" in health.reasons[0]
