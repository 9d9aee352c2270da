"""A guest commits while another host is given up and returns, and only what changed is copied."""

import json
import os
from contextlib import ExitStack, closing
from io import StringIO

import pytest
from torture import layout, testbed
from torture.direct_file import BLOCK, OBJECT, DirectFile
from torture.disk_model import SECTOR
from torture.progress import MIB, BulkDisk
from torture.recorder import Recorder

from e2e import partition, power
from e2e.committing import Machine
from e2e.guest import build_guest, control, missing_for_guest
from e2e.mounted_cluster import missing_for_mount
from e2e.soak import SOAK, in_soak
from sheepctl.quickstart.processes import wait_for

pytestmark = in_soak

ABSENT = "host3"
IDLE_BYTES = 64 * MIB
"""Data that does not change. It is many times what the guest writes, so moving any of it shows."""
COMMITS = 1000 if SOAK else 200
"""To each database, while the host is given up."""
MOST_MOVED = 1.2


@pytest.fixture
def site(tmp_path):
    missing = partition.missing() or power.missing("ext4")
    if reason := missing or missing_for_mount() or missing_for_guest():
        pytest.skip(reason)
    with ExitStack() as cleanup:
        site = testbed.Testbed(tmp_path, cleanup, layout.site([[600, 400], [500, 500], [400, 600]]))
        site.build("ext4", light=not SOAK)
        yield site


@pytest.fixture
def machine(site, tmp_path):
    site.sheepctl("vdi", "create", "vm", "128M")
    machine = Machine(build_guest(tmp_path / "guest"), tmp_path / "mount/vm.raw", tmp_path)
    yield machine
    machine.kill()


def blocks_of(machine):
    """Return a hash of each block of the guest's disk, all at one moment."""
    control(machine.qemu.monitor, "stop")
    hashes, size = [], BLOCK * SECTOR
    with closing(DirectFile(machine.disk, os.O_RDONLY)) as file:
        for first in range(0, machine.disk.stat().st_size // SECTOR, OBJECT):
            data = file.read_bytes(range(first, first + OBJECT))
            hashes += (hash(data[at : at + size]) for at in range(0, len(data), size))
    control(machine.qemu.monitor, "cont")
    return hashes


def pulled_bytes(site):
    """Return what each node has copied from others since its daemon started."""
    nodes = json.loads(site.sheepctl("cluster", "status", "--json"))["nodes"]
    return {(node["zone"], node["node"]): node["pulled_bytes"] for node in nodes}


def test_a_host_that_was_given_up_fetches_only_what_changed(site, machine):
    idle = BulkDisk(Recorder(StringIO()), IDLE_BYTES, piece_bytes=MIB // 4)
    idle.write(machine.disk.parent)
    machine.boot()
    assert not machine.wait_commits(3)
    wait_for(site.is_healthy, power.HEALTHY_S, "all copies")
    site.sheepctl("cluster", "recovery", "--out-after=2s")
    earlier = sum(size for (host, _), size in pulled_bytes(site).items() if host != ABSENT)
    before = blocks_of(machine)

    site.switch_off(ABSENT)
    wait_for(lambda: site.is_given_up(ABSENT), power.HEALTHY_S, "the host to be given up")
    for _ in range(10):  # Each wait has a deadline, which a busy machine must be able to meet.
        assert not machine.wait_commits(COMMITS // 10)
    site.boot(ABSENT)
    wait_for(site.is_healthy, power.HEALTHY_S, "the host to catch up")

    after = blocks_of(machine)
    changed = sum(old != new for old, new in zip(before, after, strict=True)) * BLOCK * SECTOR
    moved = sum(pulled_bytes(site).values()) - earlier
    figures = f"{moved >> 10} KiB moved for {changed >> 10} KiB changed: {moved / changed:.2f}"
    print(figures)
    assert 0 < moved <= MOST_MOVED * changed, figures

    assert not machine.wait_commits(3)
    machine.kill()
    site.sheepctl("vdi", "check", "vm", "--deep")
    idle.verify(machine.disk.parent)
    machine.boot()  # Checks that every commit is there.
