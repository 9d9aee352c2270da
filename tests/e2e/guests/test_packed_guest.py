"""A guest notices nothing while its disk is packed, loses m nodes, is rebuilt and is unpacked."""

from __future__ import annotations

from contextlib import contextmanager

import pytest

from e2e import pack_files
from e2e.committing import Machine
from e2e.guest import DONE, build_guest, missing_for_guest
from e2e.packed_site import MIB, WAIT_S, packed_site
from e2e.soak import only_at_full_length, slow
from sheepctl.quickstart.processes import wait_for

pytestmark = [slow, only_at_full_length]

FILES = 3
COMMITS = 3
CRAWL = "cluster recovery --bandwidth 1M"
"""It also paces packing, so that each phase lasts for some commits."""
HURRY = "cluster recovery --bandwidth unlimited"


@pytest.fixture(params=[("2+1", 1), ("4+2", 2)], ids=["2+1", "4+2"])
def site(request, tmp_path):
    if reason := missing_for_guest():
        pytest.skip(reason)
    with packed_site(tmp_path, *request.param) as site:
        yield site


def test_a_guest_commits_and_verifies_through_the_life_of_its_packs(site, tmp_path):
    guest, disk = build_guest(tmp_path / "guest"), site.create("vm", "256M")
    machine = Machine(guest, disk, tmp_path)
    machine.boots = 1  # Its file system exists.

    def run(task):
        console = guest.run(disk, f"{task} files={FILES}")
        assert DONE in console, console[-3000:]
        return console

    def commit():
        assert not machine.wait_commits(COMMITS)
        assert "I/O error" not in machine.console()

    @contextmanager
    def committing():
        before = machine.commits()
        yield
        assert all(last > before[name] for name, last in machine.commits().items())
        commit()

    def verify():
        """Only a guest that has just booted reads the disk rather than its cache."""
        commit()
        machine.kill()
        assert run("verify").count(": OK") == FILES
        machine.boot()
        commit()

    def cold():
        return site.space("vm")["cold"]

    run("write")
    try:
        machine.boot()
        site.ask(CRAWL)
        with committing():
            site.ask("vdi cold vm archive --after 1s")
            site.pack("vm")
        assert cold() >= 0.95 * FILES * 10 * MIB

        fullest = max(pack_files.stored_packs(site.directories).values(), key=size_of)
        stripe = site.stripes()[int(fullest[0].parent.name, 16)]
        dead = [slot.node for slot in stripe.slots[: site.code.parity]]
        for number in dead:
            site.cluster.nodes[number].kill()
        verify()
        assert site.count("degraded_reads")

        site.ask("cluster recovery --pause")
        site.ask("node drain", *dead)
        wait_for(site.is_rebuilding, WAIT_S, "the rebuild to begin")
        commit()
        assert site.is_rebuilding()
        site.ask("cluster recovery --resume")
        with committing():
            wait_for(lambda: not site.is_rebuilding(), WAIT_S, "the rebuild")
        site.ask(HURRY)
        site.ask("node remove --drain", *dead)
        alive = [site.cluster.node_directory(n) for n in site.cluster.nodes if n not in dead]
        wait_for(lambda: not pack_files.incomplete_packs(alive), WAIT_S, "all shards")
        verify()

        site.ask(CRAWL)
        with committing():
            site.ask("vdi cold vm none")
        assert not cold()
        wait_for(lambda: not pack_files.stored_packs(alive), WAIT_S, "the shards to go")
        verify()
    finally:
        machine.kill()
    site.ask("vdi check vm --deep")


def size_of(shards):
    return sum(path.stat().st_size for path in shards if path.exists())
