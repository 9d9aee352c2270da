"""Real daemons convert the directories of released versions to segment stores."""

from __future__ import annotations

import gc
import json
import os
import random
import subprocess
from hashlib import sha256
from itertools import count
from pathlib import Path

import pytest
import trio
from legacy.serving import Work
from store import helpers
from store.packs import BASE, HEIR
from xxhash import xxh3_64_intdigest

from e2e.committing import Machine
from e2e.guest import build_guest, missing_for_guest
from e2e.mounted_cluster import QuickCluster, missing_for_mount, running
from e2e.power import LosableDisk, missing
from e2e.soak import in_soak, slow
from e2e.stamped_writer import Writer, check, until_fsyncs
from e2e.test_former_cluster import SHA256
from e2e.test_upgrade import OURS, refill_node, replace_mount, replace_node
from releases import unpack
from sheepctl.quickstart.processes import wait_for
from storaged.engine.opening import open_store
from storaged.engine.segment_engine import SegmentEngine
from storaged.legacy.conversion import convert
from storaged.segments.sizes import PREALLOCATE
from storaged.store.disk import DiskHealth, FileDisk

pytestmark = [slow, pytest.mark.skipif(bool(missing_for_mount()), reason=missing_for_mount())]
MIB = 1 << 20


def digests(mounted, names):
    return {name: sha256((mounted.path / name).read_bytes()).hexdigest() for name in names}


def wait_converted(cluster):
    def is_done():
        nodes = json.loads(cluster.sheepctl("node", "list", "--json").stdout)
        return all(node["answers"] and not node["conversion"] for node in nodes)

    wait_for(is_done, 300, "the end of the conversion")


def test_a_stored_cluster_is_converted(tmp_path):
    archive = Path(__file__).with_name("former_cluster.tar.xz")
    subprocess.run(["tar", "-xJf", archive, "-C", tmp_path], check=True)
    cluster = QuickCluster(tmp_path / "former", node_count=2)
    with running(cluster, tmp_path / "mnt") as mounted:
        wait_converted(cluster)
        assert not [*cluster.directory.glob("*/objects/*/*/*")]
        assert digests(mounted, SHA256) == SHA256


@in_soak
def test_a_daemon_without_room_to_convert_exits_and_the_release_serves_again(tmp_path):
    if reason := missing("ext4"):
        pytest.skip(reason)
    cluster = QuickCluster(tmp_path / "data", node_count=1)
    cluster.env = former = unpack("31ff734b", tmp_path / "former")
    drive = LosableDisk(tmp_path / "image", tmp_path / "disk", "ext4", "64M")
    cluster.node_directory = lambda _: drive.path
    try:
        with running(cluster, tmp_path / "mnt") as mounted:
            cluster.sheepctl("vdi", "create", "vm", "4M", "--copies", "1")
            with (mounted.path / "vm.raw").open("r+b", 0) as file:
                file.write(b"old")
                os.fsync(file.fileno())
            cluster.env = OURS
            told = cluster.sheepctl("cluster", "upgrade", check=False)
            assert (told.returncode, told.stdout) == (1, "")
            assert "node 1 lacks" in told.stderr
            (node := cluster.nodes[1]).stop()
            node.env = OURS
            cluster.start_node(1, wait=False)
            wait_for(lambda: node.exit_code is not None, 60, "the daemon to end")
            assert node.exit_code == 2
            assert "MiB more must be free" in node.last_words()
            node.env = former
            cluster.start_node(1)
            assert (mounted.path / "vm.raw").read_bytes()[:3] == b"old"
    finally:
        drive.unmount()


def make_packed_family(mounted):
    """Return the digests of a packed snapshot, and of a disk that inherits from it."""
    sheepctl, rng = mounted.cluster.sheepctl, random.Random(0)
    path = mounted.create("data", "32M")
    sheepctl("cold", "create", "archive", "--code", "2+1", "--yes")
    for tag, size in ("packed", 16 * MIB), ("gone", 9 * MIB), ("hot", 2 * MIB):
        with path.open("r+b") as file:
            file.write(rng.randbytes(size))
        if tag == "packed":
            sheepctl("vdi", "cold", "data", "archive", "--now", timeout_s=120)
        sheepctl("vdi", "snapshot", "data", "--tag", tag)
    (mounted.path / "data@gone.raw").unlink()
    assert [*mounted.cluster.directory.glob("*/packs/*/*/*")]
    return digests(mounted, ["data.raw", "data@packed.raw", "data@hot.raw"])


@in_soak
def test_a_cluster_with_snapshots_and_packs_converts_under_a_committing_guest(tmp_path):
    if reason := missing_for_guest():
        pytest.skip(reason)
    cluster = QuickCluster(tmp_path / "data", has_zones=True)
    cluster.env = former = unpack("31ff734b", tmp_path / "former")
    cluster.node_options = ["--pgs=8"]
    with running(cluster, tmp_path / "mnt") as mounted:
        expected = make_packed_family(mounted)
        machine = Machine(build_guest(tmp_path / "guest"), mounted.create("vm", "256M"), tmp_path)
        try:
            machine.boot()
            for number, node in sorted(cluster.nodes.items()):
                assert not machine.wait_commits(2)
                cluster.sheepctl("vdi", "snapshot", "vm", "--tag", f"before{number}")
                assert not machine.wait_commits(2)
                if number == 2:  # It converts a crashed directory, and crashes again meanwhile.
                    node.env = OURS
                    for _ in range(2):
                        node.kill()
                        cluster.start_node(number)
                    mounted.wait_healthy()
                else:
                    replace_node(mounted, number, OURS)
                wait_converted(cluster)
            replace_mount(mounted, OURS)
            assert not machine.wait_commits(2)
            machine.kill()
            machine.boot()
        finally:
            machine.kill()
        assert not [*cluster.directory.glob("*/objects/*/*/*")]
        assert digests(mounted, expected) == expected
        for name in "vm", "data":
            mounted.assert_replicas_agree(name)
        node.stop()
        node.env = former
        cluster.start_node(number, wait=False)
        wait_for(lambda: node.exit_code is not None, 30, "the former daemon to end")
        assert "format 8" in node.last_words()


@in_soak
@pytest.mark.parametrize(("release", "edition"), [("65b9b00", 2), ("31ff734b", 4)])
def test_a_release_whose_nodes_all_crashed_is_converted(release, edition, tmp_path):
    """A stored directory has the crash in format 3 (tests/legacy/test_fixtures.py)."""
    cluster = QuickCluster(tmp_path / "data", has_zones=True)
    cluster.node_options = ["--pgs=8"]
    with running(cluster, tmp_path / "mnt") as mounted:
        for number in cluster.nodes:
            refill_node(mounted, number, unpack(release, tmp_path / "former"))
        expected = make_packed_family(mounted) if edition == 4 else {}
        writer = Writer(path := mounted.create("vm", "32M"), tmp_path / "writer", 1, 0)
        until_fsyncs(writer, 20)
        cluster.sheepctl("vdi", "snapshot", "vm", "--tag", "before")
        until_fsyncs(writer, 20)
        for node in cluster.nodes.values():
            node.kill()
        for number, node in cluster.nodes.items():
            block = (cluster.node_directory(number) / "sheepfs.json").read_text()
            assert json.loads(block)["format"] == edition
            node.env = OURS
            cluster.start_node(number, wait=False)
        wait_converted(cluster)
        mounted.wait_healthy()
        until_fsyncs(writer, 20)
        written, _ = writer.end()
        check(path, written)
        assert digests(mounted, expected) == expected
        mounted.assert_replicas_agree("vm")


class PowerCutError(Exception):
    pass


def fill_nine_tenths(disk):
    """Return object -> digest. Every eighth has an heir."""
    store, data, expected = helpers.open_store(disk), random.Random(0).randbytes(5 * MIB), {}
    while (space := disk.space()).free > space.total // 10:
        own = data[(n := len(expected)) : n + 4 * MIB]
        helpers.put(store, BASE + n, 0, own, create=True)
        expected[BASE + n] = xxh3_64_intdigest(own)
        if not n % 8:
            helpers.flush(store)
            helpers.copy(store, BASE + n, HEIR + n, 0, own[-MIB:])
            expected[HEIR + n] = xxh3_64_intdigest(own[-MIB:] + own[MIB:])
    store.close()
    return expected


async def convert_and_check(path, expected):
    list(convert(FileDisk(path)))
    store = open_store(path, "", 4)
    try:
        engine = SegmentEngine(store, Work())
        assert not [*path.glob("objects/*/*/*")]
        for oid, digest in expected.items():
            assert xxh3_64_intdigest(*await engine.read(oid, 0, 4 * MIB)) == digest
    finally:
        store.close(clean=False)


@in_soak
@pytest.mark.parametrize("kind", ["ext4", "xfs"])
def test_a_drive_that_is_nine_tenths_full_converts_between_power_cuts(kind, tmp_path, monkeypatch):
    def sync_or_cut(health, *arguments):
        if next(syncs) in cuts:
            drive.cut()
            raise PowerCutError
        sync(health, *arguments)

    if reason := missing(kind):
        pytest.skip(reason)
    drive = LosableDisk(tmp_path / "image", tmp_path / "disk", kind, "2G")
    syncs, sync, cuts = count(), DiskHealth._sync, (3, 30, 101, 202, 303)
    try:
        expected = fill_nine_tenths(FileDisk(drive.path))
        monkeypatch.setenv(PREALLOCATE, "64")
        monkeypatch.setattr("storaged.engine.directory._direct_writer", lambda _: None)
        monkeypatch.setattr(DiskHealth, "_sync", sync_or_cut)
        for _ in cuts:
            try:
                trio.run(convert_and_check, drive.path, expected)
                pytest.fail("it ended before the cut")
            except* PowerCutError:
                pass
            while gc.collect():  # A `FileDisk` keeps its directory open.
                pass
            drive.unmount()
            drive.mount()
        trio.run(convert_and_check, drive.path, expected)
    finally:
        drive.cut()
        subprocess.run(["umount", "--lazy", drive.path], check=False)
