"""A node that stays away, and one that comes back: others make up for it, little moves."""

from __future__ import annotations

import os
import time
from collections.abc import Iterator
from typing import Any

import pytest

from e2e.load import longest_wait_s, verify_saved_state, verifying
from e2e.mounted_cluster import Mounted, QuickCluster, missing_for_mount
from e2e.soak import in_soak, slow
from e2e.stored_copies import copies_in, new_data
from sheepctl.quickstart.processes import wait_for
from sheepfs.core.geometry import index_of

pytestmark = slow

LONGEST_STALL_S = 2.0
RECOVERY_S = 180.0
"""Recovery yields to fio, so each return takes a while."""
OBJECT = 4 << 20
BLOCK = 4096
OBJECTS = 24
MARK = b"changed while it was away" + bytes(BLOCK - 25)
PLACE = 77 * BLOCK
"""Where it stands in each second object."""


@pytest.fixture(scope="module")
def five(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Mounted]:
    if reason := missing_for_mount():
        pytest.skip(reason)
    directory = tmp_path_factory.mktemp("five")
    mounted = Mounted(QuickCluster(directory / "data", 5), directory / "mnt")
    try:
        mounted.start()
        yield mounted
    finally:
        mounted.cluster.destroy()


@pytest.fixture
def three(mounted: Mounted) -> Iterator[Mounted]:
    """Stopped afterwards, so that it disturbs no later measurement."""
    yield mounted
    mounted.stop()


def row_of(mounted: Mounted, number: int) -> dict[str, Any]:
    """Return what the status says of a node."""
    port = f":{mounted.cluster.ports[f'node{number}']}"
    rows: list[dict[str, Any]] = mounted.status()["nodes"]
    return next(row for row in rows if row["address"].endswith(port))


def lacking(mounted: Mounted) -> int:
    """Count the groups that have fewer copies than they should."""
    return sum(pool["groups"] - pool["whole"] for pool in mounted.status()["pools"])


@in_soak
@pytest.mark.parametrize("block", ["4k", "64k"])
def test_fio_sees_no_error_while_a_daemon_is_killed_and_restarted(
    three, block, soak, tmp_path, record_stall
) -> None:
    three.cluster.sheepctl("node", "patience", "--longest", "0")
    name = f"load{block}"
    path = three.create(name, "256M")
    stop = tmp_path / "stop"
    until_stopped = (f"--trigger-file={stop}", f"--aux-path={tmp_path}")
    with verifying(path, block, 3600, *until_stopped) as fio:
        for turn in range(10 if soak else 1):
            number = turn % three.cluster.node_count + 1
            three.cluster.nodes[number].kill()
            wait_for(lambda: three.status()["verdict"] != "ok", 30, f"node {number} to be missed")
            three.cluster.start_node(number)
            three.wait_healthy(RECOVERY_S)
        assert fio.poll() is None, "fio was done before the last kill"
        stop.touch()
        record_stall("I/O while a daemon is killed", longest_wait_s(fio, 120), LONGEST_STALL_S)
    verify_saved_state(path, block, tmp_path)
    three.assert_replicas_agree(name)


@in_soak
def test_a_node_that_was_away_gets_what_changed_and_nothing_else(five: Mounted, soak: bool) -> None:
    cluster, number = five.cluster, 2
    path = five.create("calm", f"{OBJECTS * 4}M")
    before = copies_in(cluster)
    fd = os.open(path, os.O_RDWR)
    try:
        for index in range(OBJECTS):
            os.pwrite(fd, os.urandom(OBJECT), index * OBJECT)
        os.fsync(fd)
        cluster.nodes[number].kill()
        wait_for(lambda: row_of(five, number)["state"] == "down", 30, "the node to be missed")
        for index in range(0, OBJECTS, 2):
            os.pwrite(fd, MARK, index * OBJECT + PLACE)
        os.fsync(fd)
        if soak:
            time.sleep(60)
        cluster.start_node(number)
        five.wait_healthy()
    finally:
        os.close(fd)
    copies = [copy for each in copies_in(cluster).values() for copy in each if copy.node == number]
    ours = [copy for each in new_data(cluster, before) for copy in each if copy.node == number]
    changed = [copy for copy in ours if not index_of(copy.oid) % 2]
    assert 0 < len(changed) < len(copies)
    for copy in changed:
        copy.wait_for(MARK, PLACE)
    # What had been written just before the kill is compared too, and found equal.
    assert row_of(five, number)["pulled_bytes"] == len(changed) * BLOCK


@in_soak
def test_a_node_that_stays_away_under_load_is_made_up_for_by_the_others(
    five: Mounted, soak: bool, record_stall
) -> None:
    cluster = five.cluster
    runtime_s = 300.0 if soak else 15.0
    path = five.create("load", "256M")
    cluster.sheepctl("cluster", "recovery", "--out-after", "2s")
    with verifying(path, "4k", runtime_s) as fio:
        cluster.nodes[5].kill()
        wait_for(lambda: lacking(five), 30, "the node to be missed")
        wait_for(lambda: not lacking(five), runtime_s * 2, "all copies to be there again")
        assert row_of(five, 5)["state"] == "down"
        print(f"whole again {'beside' if fio.poll() is None else 'after'} fio")
        waited_s = longest_wait_s(fio, runtime_s * 3 + 120)
        record_stall("I/O while copies are rebuilt", waited_s, LONGEST_STALL_S)
    done = cluster.sheepctl("vdi", "check", "load", "--deep", check=False, timeout_s=300)
    assert done.returncode == 0, done.stdout + done.stderr
