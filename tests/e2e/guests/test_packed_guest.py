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


class Witness:
    """A guest that has written some files, and goes on committing."""

    def __init__(self, disk, directory):
        self._guest, self._disk = build_guest(directory / "guest"), disk
        self.machine = Machine(self._guest, disk, directory)
        self.machine.boots = 1  # Its file system exists.
        self._run("write")

    def _run(self, task):
        console = self._guest.run(self._disk, f"{task} files={FILES}")
        assert DONE in console, console[-3000:]
        return console

    def commit(self):
        assert not self.machine.wait_commits(COMMITS)
        assert "I/O error" not in self.machine.console()

    @contextmanager
    def committing(self):
        before = self.machine.commits()
        yield
        assert all(last > before[name] for name, last in self.machine.commits().items())
        self.commit()

    def verify(self):
        """Only a guest that has just booted reads the disk rather than its cache."""
        self.commit()
        self.machine.kill()
        assert self._run("verify").count(": OK") == FILES
        self.machine.boot()
        self.commit()


@pytest.fixture
def guest(site, tmp_path):
    # Writes need half of the copies, whichever m nodes are dead.
    copies = max(3, 2 * site.code.parity)
    guest = Witness(site.create("vm", "256M", copies), tmp_path)
    try:
        guest.machine.boot()
        yield guest
    finally:
        guest.machine.kill()


def test_a_guest_commits_and_verifies_through_the_life_of_its_packs(site, guest):
    site.ask(CRAWL)
    with guest.committing():
        site.ask("vdi cold vm archive --after 1s")
        site.pack("vm")
    assert site.space("vm")["cold"] >= 0.95 * FILES * 10 * MIB

    fullest = max(pack_files.stored_packs(site.directories).values(), key=size_of)
    stripe = site.stripes()[int(fullest[0].parent.name, 16)]
    dead = [slot.node for slot in stripe.slots[: site.code.parity]]
    for number in dead:
        site.cluster.nodes[number].kill()
    guest.verify()
    assert site.count("degraded_reads")

    site.ask("cluster recovery --pause")
    site.ask("node drain", *dead)
    wait_for(site.is_rebuilding, WAIT_S, "the rebuild to begin")
    guest.commit()
    assert site.is_rebuilding()
    site.ask("cluster recovery --resume")
    with guest.committing():
        wait_for(lambda: not site.is_rebuilding(), WAIT_S, "the rebuild")
    site.ask(HURRY)
    site.ask("node remove --drain", *dead)
    alive = [site.cluster.node_directory(n) for n in site.cluster.nodes if n not in dead]
    wait_for(lambda: not pack_files.incomplete_packs(alive), WAIT_S, "all shards")
    guest.verify()

    site.ask(CRAWL)
    with guest.committing():
        site.ask("vdi cold vm none")
    assert not site.space("vm")["cold"]
    wait_for(lambda: not pack_files.stored_packs(alive), WAIT_S, "the shards to go")
    guest.verify()
    guest.machine.kill()
    site.ask("vdi check vm --deep")


def size_of(shards):
    return sum(path.stat().st_size for path in shards if path.exists())
