"""Cold pools as users meet them, on three real daemons that are a zone each."""

from __future__ import annotations

import json
import shutil
import signal
import subprocess
import sys
import threading

import pytest

import sheepfs
from e2e.cold_site import MIB, Site, noise, write
from e2e.mounted_cluster import QuickCluster
from e2e.soak import in_soak, slow
from fakes.waiting import becomes_readable
from sheepctl.quickstart.processes import wait_for
from sheepfs.core.geometry import OBJECT_SIZE

pytestmark = slow


def read(disk, size):
    with disk.open() as file:
        return file.read(size)


def measured(disk):
    """Return the first figures there are: after a crash there are none for a moment."""
    found = []

    def is_known():
        found.append(disk.cold().space)
        return found[-1] is not None

    wait_for(is_known, 30, "the disk's figures")
    return found[-1]


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    cluster = QuickCluster(tmp_path_factory.mktemp("cold") / "data", has_zones=True)
    cluster.node_options = ["--pgs=4"]
    try:
        cluster.start()
        with sheepfs.connect(cluster.etcd_address, "default") as api:
            site = Site(cluster, api)
            site.wait_whole()
            api.create_vdi("plain.raw", "4M")
            assert "cold" not in site.json("vdi info plain")
            assert site.json("cold create archive --code 2+1 --yes")["id"] == 129
            yield site
    finally:
        cluster.destroy()


def test_a_disk_is_packed_measured_and_unpacked(site):
    data = noise(1, OBJECT_SIZE) + b"sheep..." * (MIB // 2) + noise(2, 8192)
    disk = site.disk("vm1", data)
    site.run("vdi cold vm1 archive --now")
    info = site.json("vdi info vm1")
    space = info["cold"]["space"]
    assert (space["hot"], space["cold"], space["inherited"]) == (8192, 2 * OBJECT_SIZE, 0)
    assert space["stored"] == 3 * 8192 + site.shard_bytes() == 3 * len(data) - space["saved"]
    assert space["survives"] == {"zones": 1, "nodes": 1}
    assert info["allocated"] == info["exclusive"] == len(data)
    assert "packed into archive after 1 d" in site.run("vdi info vm1").stdout
    (pool,) = site.json("cold list")["pools"]
    assert (pool["data"], pool["stored"]) == (2 * OBJECT_SIZE, site.shard_bytes())
    wait_for(
        lambda: 0 < sum(node.used for node in site.api.nodes()) - site.shard_bytes() < MIB,
        30,
        "the nodes to count their shards",
    )
    site.run("vdi check vm1 --deep")
    site.run("cluster check")
    assert "sheepctl vdi cold vm1.raw none" in site.run("vdi copies vm1 1", check=False).stderr

    assert disk.set_cold(None).pool is None
    assert (disk.cold().space.hot, disk.cold().space.cold) == (len(data), 0)
    assert read(disk, len(data)) == data


@in_soak
def test_snapshots_are_packed_too_and_a_clone_is_told_what_it_inherits(site):
    data = noise(3, 2 * MIB)
    disk = site.disk("origin", data + bytes(3 * MIB))
    disk.snapshot("first")
    write(disk, 0, noise(4, MIB))
    disk.set_cold("archive", now=True)
    assert disk.cold().space.hot < 256 << 10
    assert disk.space().exclusive == MIB
    assert "origin's cold policy" in site.run("vdi clone origin@first clone").stderr
    assert "inherited from origin.raw" in site.run("vdi cold clone none").stderr
    clone = site.api.vdi("clone.raw")
    assert clone.cold().space.inherited == clone.cold().space.cold >= len(data)
    assert read(clone, len(data)) == data

    disk.rename("renamed.raw").rollback("first").delete()
    site.api.undelete("renamed.raw")
    assert disk.cold().policy.pool == "archive"
    disk.set_cold(None)
    assert clone.cold().space.cold == 0
    assert read(clone, len(data)) == data


def test_the_wait_ends_although_a_guest_keeps_writing(site):
    disk, is_over = site.disk("busy", noise(5, 2 * OBJECT_SIZE)), threading.Event()

    def keep_writing():
        with disk.open("r+b") as file:
            while not is_over.wait(0.02):
                file.seek(0)
                file.write(noise(6, MIB))

    guest = threading.Thread(target=keep_writing)
    guest.start()
    try:
        site.run("vdi cold busy archive --now")
    finally:
        is_over.set()
        guest.join()
    assert disk.cold().space.cold >= OBJECT_SIZE


def test_the_wait_says_why_and_ctrl_c_leaves_the_work_running(site):
    disk = site.disk("paused", noise(7, MIB))
    site.run("cold pause")
    line = [sys.executable, "-m", "sheepctl", *site.cluster.options, "vdi", "cold", "paused"]
    with subprocess.Popen([*line, "archive", "--now"], stderr=subprocess.PIPE) as waiting:
        try:
            assert becomes_readable(waiting.stderr, 60)
            assert b"packing is paused" in waiting.stderr.readline()
            waiting.send_signal(signal.SIGINT)
            assert b"daemons continue" in waiting.communicate(timeout=30)[1]
        finally:
            waiting.kill()
    assert waiting.returncode == 130
    site.run("cold resume")
    wait_for(lambda: disk.cold().space.cold == MIB, 30, "the packing")


def test_a_pool_is_deleted_once_its_data_has_moved_to_another(site):
    data = noise(9, MIB)
    site.run("cold create trial --yes")
    disk = site.disk("tried", data)
    disk.set_cold("trial", now=True)
    with pytest.raises(sheepfs.SheepError, match="the pool of tried"):
        site.api.delete_cold_pool("trial")
    disk.set_cold("archive", now=True)
    assert site.json("cold delete trial") == {"name": "trial", "id": 130}
    assert site.run("cold list --names").stdout == "archive\n"
    assert read(disk, len(data)) == data


@in_soak
def test_packed_data_is_read_after_an_import_into_a_new_etcd(site, tmp_path):
    data, cluster = noise(8, OBJECT_SIZE), site.cluster
    site.disk("kept", data, cold="archive").set_cold("archive", now=True)
    site.run("cold default archive --after 30d")
    before = site.json("cold list")
    site.run(f"metadata export {tmp_path / 'export'}")
    site.api.close()
    for process in cluster.processes():
        process.kill()
    shutil.rmtree(cluster.directory / "etcd")
    cluster.start_etcd()
    site.run(f"metadata import {tmp_path / 'export'}")
    imported = json.loads(site.run("cluster status --json", check=False).stdout)["epoch"]
    cluster.start()
    site.wait_whole(after=imported)

    assert site.json("cold list")["packing"] == before["packing"]
    with sheepfs.connect(cluster.etcd_address, "default") as api:
        disk = api.vdi("kept.raw")
        assert disk.cold().policy == sheepfs.VdiColdPolicy("archive", 86400, is_default=False)
        assert measured(disk).cold == len(data)
        assert read(disk, len(data)) == data
        write(disk, OBJECT_SIZE, data)
        disk.set_cold("archive", now=True)
        site.wait_whole()
        cluster.nodes[1].kill()
        assert read(disk, 2 * len(data)) == data * 2
        wait_for(lambda: measured(disk).survives.nodes == 0, 30, "the loss to show")
    assert "4 of 4 stripes lack a node" in site.run("cold list").stdout
