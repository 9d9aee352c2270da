"""Real daemons convert the directories of released versions to segment stores."""

from __future__ import annotations

import gc
import os
import random
import subprocess
from hashlib import sha256
from itertools import count
from pathlib import Path

import pytest
import trio
from xxhash import xxh3_64_intdigest

from e2e.mounted_cluster import Mounted, QuickCluster, missing_for_mount, running
from e2e.power import LosableDisk, missing
from e2e.soak import in_soak, slow
from e2e.stamped_writer import Writer, check, until_fsyncs
from e2e.test_former_cluster import SHA256
from fakes.stores import open_store
from releases import unpack
from sheepctl.quickstart.processes import wait_for
from storaged.legacy.conversion import convert
from storaged.store.disk import DiskHealth, FileDisk
from storaged.store.segments.sizes import PREALLOCATE
from unit.storaged.store import helpers
from unit.storaged.store.packs import BASE, HEIR

pytestmark = [slow, pytest.mark.skipif(bool(missing_for_mount()), reason=missing_for_mount())]
MIB = 1 << 20
OURS = {}
"""The environment of this version's programs."""


def digests(mounted, names):
    return {name: sha256((mounted.path / name).read_bytes()).hexdigest() for name in names}


def test_a_stored_cluster_is_converted(tmp_path):
    archive = Path(__file__).with_name("former_cluster.tar.xz")
    subprocess.run(["tar", "-xJf", archive, "-C", tmp_path], check=True)
    cluster = QuickCluster(tmp_path / "former", node_count=2)
    with running(cluster, tmp_path / "mnt") as mounted:
        assert not [*cluster.directory.glob("*/objects/*/*/*")]
        assert digests(mounted, SHA256) == SHA256


@in_soak
def test_a_daemon_without_room_to_convert_exits_and_the_release_starts_again(tmp_path):
    if reason := missing("ext4"):
        pytest.skip(reason)
    cluster = QuickCluster(tmp_path / "data", node_count=1)
    cluster.env = former = unpack("31ff734b", tmp_path / "former")
    drive = LosableDisk(tmp_path / "image", tmp_path / "disk", "ext4", "64M")
    cluster.node_directory = lambda _: drive.path
    try:
        cluster.start()
        (node := cluster.nodes[1]).stop()
        node.env = OURS
        cluster.start_node(1, wait=False)
        wait_for(lambda: node.exit_code is not None, 60, "the daemon to end")
        assert node.exit_code == 2
        assert "MiB more must be free" in node.last_words()
        node.env = former
        cluster.start_node(1)
    finally:
        cluster.destroy()
        drive.unmount()


@in_soak
@pytest.mark.parametrize("release", ["65b9b00", "31ff734b"])
def test_a_release_that_crashed_as_a_whole_under_writes_is_converted(release, tmp_path):
    cluster = QuickCluster(tmp_path / "data", has_zones=True)
    cluster.node_options = ["--pgs=8"]
    mounted = Mounted(cluster, tmp_path / "mnt")
    try:
        cluster.env = unpack(release, tmp_path / "former")
        cluster.start()
        cluster.env = unpack("31ff734b", tmp_path / "mount")  # It has the flags that tests give.
        cluster.mount(mounted.path)
        (path := mounted.path / "vm.raw").touch()
        os.truncate(path, 32 * MIB)
        writer = Writer(path, tmp_path / "writer", 1, 0)
        until_fsyncs(writer, 20)
        for node in cluster.nodes.values():
            node.kill()
            node.env = OURS
        cluster.kill_mount(mounted.path)
        written, _ = writer.end()
        assert [*cluster.directory.glob("*/objects/*/*/*")]
        cluster.env = OURS
        mounted.start()
        check(path, written)
        mounted.assert_replicas_agree("vm")
    finally:
        cluster.destroy()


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
        assert not [*path.glob("objects/*/*/*")]
        for oid, digest in expected.items():
            assert xxh3_64_intdigest(await store.read(oid, 0, 4 * MIB)) == digest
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
        monkeypatch.setattr("storaged.store.opening._direct_writer", lambda _: None)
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
