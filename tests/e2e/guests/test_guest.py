"""A virtual machine's file system: it lasts, and takes no more space than it needs."""

from __future__ import annotations

from pathlib import Path

import pytest

from e2e.guest import DONE, Guest, build_guest, missing_for_guest
from e2e.mounted_cluster import Mounted
from fakes.waiting import DEADLINE_S
from sheepctl.quickstart.processes import wait_for

MIB = 1 << 20


@pytest.fixture
def guest(tmp_path: Path) -> Guest:
    if reason := missing_for_guest():
        pytest.skip(reason)
    return build_guest(tmp_path / "guest")


def used(mounted: Mounted) -> int:
    return sum(int(node["used"]) for node in mounted.status()["nodes"])


def test_what_a_guest_wrote_outlives_the_cluster_and_what_it_trims_is_given_back(
    mounted: Mounted, guest: Guest, soak: bool
) -> None:
    files = 50 if soak else 3
    before = used(mounted)
    disk = mounted.create("vm1", "2G")
    console = guest.run(disk, f"write files={files}")
    assert DONE in console, console[-3000:]
    full = used(mounted) - before
    mounted.stop()
    assert mounted.cluster.running() == []
    mounted.start()
    console = guest.run(disk, f"verify files={files} trim")
    assert DONE in console, console[-3000:]
    assert console.count(": OK") == files
    trimmed = 3 * (files - 1) * 10 * MIB
    most_left = full - 0.95 * trimmed
    wait_for(lambda: used(mounted) - before <= most_left, DEADLINE_S, "the space to be freed")
    left = used(mounted) - before
    print(f"used by all replicas: {full}, {left} after fstrim")
    assert disk.stat().st_blocks * 512 <= left / 3 * 1.05
    mounted.assert_replicas_agree("vm1")
