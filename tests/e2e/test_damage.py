"""Damage on one node's disk: reads stay right, the replica is repaired, and status says so."""

from __future__ import annotations

import json
import os
from pathlib import Path
from typing import Any

import pytest

from e2e.mounted_cluster import Mounted, run
from e2e.soak import slow
from e2e.stored_copies import Copy, copies_in, new_data
from fakes.waiting import DEADLINE_S
from sheepctl.quickstart.processes import wait_for
from sheepfs.core.geometry import OBJECT_SIZE
from unit.sheepfs.monitoring.scraping import metrics

pytestmark = slow

BLOCK = 4096
PATTERN = (bytes(range(1, 251)) * 16778)[:OBJECT_SIZE]
"""One object without a zero byte."""


@pytest.fixture
def victim(mounted: Mounted, request: pytest.FixtureRequest) -> tuple[Path, Copy]:
    """A flushed VDI of one object, and the replica that it is read from."""
    before = copies_in(mounted.cluster)
    name = f"damage{abs(hash(request.node.name)) % 10**8}"
    path = mounted.create(name, "4M")
    path.write_bytes(PATTERN)
    run("sync", path)
    (copies,) = new_data(mounted.cluster, before)
    assert len(copies) == 3
    for copy in copies:
        copy.wait_for(PATTERN)
    served = read_bytes_of_nodes(mounted)
    assert path.read_bytes() == PATTERN
    wait_for(
        lambda: sum(read_bytes_of_nodes(mounted).values()) >= sum(served.values()) + OBJECT_SIZE,
        DEADLINE_S,
        "the metrics to count the read",
    )
    now = read_bytes_of_nodes(mounted)
    return path, max(copies, key=lambda copy: now[copy.node] - served[copy.node])


def read_bytes_of_nodes(mounted: Mounted) -> dict[int, float]:
    return {
        number: metrics(mounted, node.name)["sheepfs_node_read_bytes_total"]
        for number, node in mounted.cluster.nodes.items()
    }


def repaired(mounted: Mounted) -> int:
    return int(mounted.status()["repaired_blocks"])


def test_a_flipped_byte_in_one_replica_is_never_read_and_is_repaired(
    mounted: Mounted, victim: tuple[Path, Copy]
) -> None:
    path, replica = victim
    before = repaired(mounted)
    replica.drive.rot(replica.oid, 244)
    assert path.read_bytes() == PATTERN
    replica.wait_for(PATTERN)
    wait_for(lambda: repaired(mounted) > before, 30, "status to count the repair")
    assert mounted.status()["corrupt_blocks"] > 0
    logs = "".join(node.log.read_text() for node in mounted.cluster.nodes.values())
    assert "repair" in logs
    mounted.assert_replicas_agree(path.stem)


def test_a_lost_object_is_never_read_as_zeros_and_is_restored(
    mounted: Mounted, victim: tuple[Path, Copy]
) -> None:
    path, replica = victim
    mounted.cluster.nodes[replica.node].stop()
    replica.drive.lose(replica.oid)
    mounted.cluster.start_node(replica.node)
    mounted.wait_healthy()
    assert path.read_bytes() == PATTERN
    wait_for(lambda: replica.oid in replica.drive.objects(), DEADLINE_S, "the object to be back")
    mounted.assert_replicas_agree(path.stem)
    replica.wait_for(PATTERN)
    status = mounted.status()
    # Its list lacks the object, so it comes back with the node's recovery.
    assert sum(node["pulled_bytes"] for node in status["nodes"]) >= OBJECT_SIZE


def scrub_status(mounted: Mounted) -> dict[str, Any]:
    done = mounted.cluster.sheepctl("scrub", "status", "--json", check=False)
    content: dict[str, Any] = json.loads(done.stdout)
    assert done.returncode == bool(content["unrepairable"])
    return content


def test_damage_is_found_without_being_read_and_repaired_or_named(mounted: Mounted) -> None:
    before = copies_in(mounted.cluster)
    path = mounted.create("scrubbed", "12M")
    path.write_bytes(PATTERN * 3)
    run("sync", path)
    first, second, everywhere = new_data(mounted.cluster, before)
    for copy in first[1], second[1], *everywhere:
        copy.wait_for(PATTERN)
        copy.drive.rot(copy.oid, 2 if copy in everywhere else 244)
    mounted.cluster.sheepctl("scrub", "set", "--rate", "200M")
    mounted.cluster.sheepctl("scrub", "start")

    def settled() -> bool:
        nodes = scrub_status(mounted)["nodes"]
        repaired = sum(node["repaired"] for node in nodes)
        return repaired == 2 and all(node["unrepairable"] == 1 for node in nodes)

    wait_for(settled, 60, "scrubbing to repair two objects and name one")
    for copy in first + second:
        copy.wait_for(PATTERN)
    (item,) = scrub_status(mounted)["unrepairable"]
    assert item["oid"] == everywhere[0].oid
    (user,) = item["used_by"]
    index = item["oid"] & 0xFFFFFFF
    offset = index * OBJECT_SIZE + 2 * BLOCK
    assert user == {"name": "scrubbed.raw", "offsets": [offset]}
    assert sorted(item["nodes"]) == ["1", "2", "3"]
    told = mounted.cluster.sheepctl("scrub", "status", check=False)
    assert f"scrubbed.raw at offset {offset}" in told.stdout
    reasons = " ".join(mounted.status()["reasons"])
    assert "sheepctl scrub status" in reasons
    fd = os.open(path, os.O_RDWR)
    try:
        with pytest.raises(OSError, match="Input/output error"):
            os.pread(fd, BLOCK, offset)
        os.pwrite(fd, b"n" * BLOCK, offset)
    finally:
        os.close(fd)
    run("sync", path)
    mounted.cluster.sheepctl("scrub", "start", "--deep")
    wait_for(
        lambda: not scrub_status(mounted)["unrepairable"], 60, "the overwritten block to be good"
    )
    mounted.assert_replicas_agree("scrubbed")
