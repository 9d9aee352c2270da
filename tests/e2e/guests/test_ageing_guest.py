"""From tools/quickstart: a guest commits through 100 runs of retention, and loses its template."""

from __future__ import annotations

import json
import os
from statistics import mean

import pytest
from ageing.drives import du
from ageing.model import Live
from xxhash import xxh3_64_intdigest

from e2e.committing import Machine
from e2e.guest import DONE, build_guest, missing_for_guest
from e2e.mounted_cluster import QuickCluster
from e2e.quickstart_script import quickstart  # noqa: F401 - a fixture
from e2e.soak import in_soak
from sheepctl.quickstart.processes import wait_for
from sheepfs.core.geometry import BLOCK_SIZE, OBJECT_SIZE

pytestmark = in_soak

MIB = 1 << 20
RUNS, KEPT, TEMPLATE_GOES = 100, 12, 50
FILES = 3
"""Of 10 MiB each, in the template."""
UNSEEN_BYTES = 4 * MIB
"""What the guest has written since its last snapshot, and a node's ballast."""
ZEROS = bytes(BLOCK_SIZE)


def blocks_of(path):
    """Return (offset, checksum) of each block that is not zeros."""
    wait_for(path.exists, 30, f"{path} to appear")
    found, offset = set(), 0
    with path.open("rb", buffering=0) as file:
        os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
        while data := file.read(MIB):
            for at in range(0, len(data), BLOCK_SIZE):
                if (block := data[at : at + BLOCK_SIZE]) != ZEROS:
                    found.add((offset + at, xxh3_64_intdigest(block)))
            offset += len(data)
    return found


def live_in(images):
    objects = {
        frozenset(block for block in image if block[0] // OBJECT_SIZE == index)
        for image in images
        for index in {offset // OBJECT_SIZE for offset, _ in image}
    }
    return Live(len(set().union(*images)), len(objects) + len(images))


class Site:
    """`kept`: a snapshot's file -> its blocks when it was new, and the commits before it."""

    def __init__(self, started):
        self.mount = started.mount
        self.kept = {}
        self._cluster = QuickCluster(started.directory)

    def ask(self, command):
        return json.loads(self._cluster.sheepctl(*command.split(), "--json").stdout)

    def make(self, command, name):
        self.ask(command)
        wait_for((path := self.mount / f"{name}.raw").exists, 30, f"{name} to appear")
        return path

    def du(self, with_gaps=True):
        directories = map(self._cluster.node_directory, self._cluster.nodes)
        return max(du(directory, with_gaps).bytes for directory in directories)

    def verify(self, path):
        is_same = blocks_of(path) == self.kept[path][0]
        assert is_same, f"{path.name} has changed"

    def run_schedule(self, commits):
        if len(self.kept) == KEPT:
            self.verify(oldest := next(iter(self.kept)))
            del self.kept[oldest]
        self.ask("schedule run often")
        self.ask("trash purge --all")
        listed = {self.mount / f"vm@{each['tag']}.raw" for each in self.ask("snapshot list vm")}
        (new,) = listed ^ self.kept.keys()
        self.kept[new] = blocks_of(new), commits


def test_every_kept_snapshot_is_right_and_du_stays_flat(quickstart, tmp_path):  # noqa: F811
    if reason := missing_for_guest():
        pytest.skip(reason)
    guest = build_guest(tmp_path / "guest")
    quickstart.run("--detach")
    site = Site(quickstart)
    template = site.make("vdi create template 128M", "template")
    assert DONE in guest.run(template, f"write files={FILES}")
    release = blocks_of(site.make("vdi snapshot template --tag release", "template@release"))
    disk, idle = (site.make(f"vdi clone template@release {name}", name) for name in ("vm", "idle"))
    site.ask(f"schedule add often vm --every 1h --keep-last {KEPT}")

    machine, beyond_live = Machine(guest, disk, tmp_path), []
    machine.boots = 1  # Its file system exists.
    try:
        machine.boot()
        for run in range(1, RUNS + 1):
            assert not machine.wait_commits(1)
            if run == TEMPLATE_GOES:
                site.ask("vdi delete template --with-snapshots")
            site.run_schedule(machine.commits())
            live, used = live_in([release, *(each[0] for each in site.kept.values())]), site.du()
            print(f"run {run}: du {used >> 10:,} KiB, {live}, {machine.commits()}")
            assert used <= live.allowed_bytes + UNSEEN_BYTES
            # Gaps may grow with the data, to a quarter of it. The limit above covers them.
            beyond_live.append(site.du(with_gaps=False) - live.blocks * BLOCK_SIZE)
        assert "I/O error" not in machine.console()
    finally:
        machine.kill()
    # The databases grow, so it is the rest that must be flat.
    assert mean(beyond_live[-20:]) <= mean(beyond_live[20:40]) + 2 * MIB

    assert not blocks_of(idle) ^ release
    for number, (path, (_, commits)) in enumerate(site.kept.items()):
        site.verify(path)
        clone = site.make(f"vdi clone {path.stem} check{number}", f"check{number}")
        restored = Machine(guest, clone, tmp_path)
        restored.boots = 1
        restored.acknowledged.update(commits)
        try:
            restored.boot()  # It checks its file system, and that no commit is missing.
        finally:
            restored.kill()
    assert guest.run(disk, f"verify files={FILES}").count(": OK") == FILES
    site.ask("vdi check vm --deep")
