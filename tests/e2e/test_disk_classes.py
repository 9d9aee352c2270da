"""Device classes with real programs: a move under a guest, the commands, and the upgrade."""

import os
import random
import shutil
import subprocess
import sys
from contextlib import ExitStack, closing

import pytest

import sheepfs
from e2e.committing import Machine
from e2e.guest import DONE, build_guest, missing_for_guest
from e2e.mounted_cluster import QuickCluster, missing_for_mount
from e2e.packed_site import MIB, WAIT_S, PackedSite
from e2e.proxmox.node import Node, missing_for_plugin
from e2e.soak import in_soak, slow
from releases import unpack
from sheepctl.quickstart.processes import wait_for
from sheepfs.core.pools import DEVICE_CLASSES

pytestmark = [slow, in_soak]
FILES = 6


@pytest.fixture
def start(tmp_path):
    """Return a function that starts a cluster of SSDs and then hard disks, each in its own zone."""
    if reason := missing_for_mount():
        pytest.skip(reason)
    with ExitStack() as stack:

        def started(ssds, hdds, version=None):
            cluster = QuickCluster(tmp_path / "data", node_count=ssds + hdds, has_zones=True)
            stack.callback(cluster.destroy)
            cluster.node_options, cluster.run = ["--pgs=4", "--class=ssd"], tmp_path / "logs"
            cluster.env = version or cluster.env
            site = PackedSite(cluster, tmp_path / "mnt")
            site.start()
            for node in range(ssds + 1, ssds + hdds + 1):
                site.ask(f"node class {node} hdd")
            wait_for(lambda: len(nodes_of(site, "hdd")) == hdds, WAIT_S, "the classes")
            return site

        yield started


def nodes_of(site, device_class):
    return [node for node in site.json("node list") if node["device_class"] == device_class]


def objects_on(site, device_class):
    return sum(node["objects"] or 0 for node in nodes_of(site, device_class))


def test_a_disk_moves_under_a_committing_guest_while_a_node_and_the_mover_die(start, tmp_path):
    if reason := missing_for_guest():
        pytest.skip(reason)
    site = start(3, 3)
    site.ask("vdi create vm 256M --class ssd")
    guest, disk = build_guest(tmp_path / "guest"), site.file("vm")
    assert DONE in guest.run(disk, f"write files={FILES}")
    assert not objects_on(site, "hdd")
    machine = Machine(guest, disk, tmp_path)
    machine.boots = 1  # Its file system exists.
    with ExitStack() as stack:
        stack.callback(machine.kill)
        vdi = stack.enter_context(sheepfs.connect(site.cluster.etcd_address)).vdi("vm.raw")

        def begin_move(device_class):
            mover = site.cluster.start_sheepctl("vdi", "class", "vm", device_class)
            stack.enter_context(mover)
            stack.callback(mover.kill)
            wait_for(lambda: vdi.refresh().device_class == device_class, WAIT_S, "the move")
            return mover

        def commit():
            assert not machine.wait_commits(3)
            assert "I/O error" not in machine.console()

        machine.boot()
        commit()
        mover = begin_move("hdd")
        site.cluster.nodes[4].kill()
        assert vdi.refresh().is_moving
        assert mover.wait(WAIT_S) == 0
        commit()
        site.cluster.start_node(4)
        wait_for(lambda: not objects_on(site, "ssd"), WAIT_S, "the SSDs to become empty")
        site.wait_healthy()

        begin_move("ssd").kill()
        site.cluster.nodes[5].kill()
        assert vdi.refresh().is_moving
        wait_for(lambda: not vdi.refresh().is_moving, WAIT_S, "the move to end by itself")
        assert site.json("vdi class vm")["device_class"] == "ssd"
        commit()
        site.cluster.start_node(5)
        machine.kill()
        assert guest.run(disk, f"verify files={FILES}").count(": OK") == FILES
        machine.boot()  # It checks that every acknowledged commit is there.
        commit()
    site.wait_healthy()
    site.assert_replicas_agree("vm")


def test_commands_df_and_proxmox_follow_the_class(start, tmp_path):
    if reason := missing_for_plugin():
        pytest.skip(reason)
    site, data = start(1, 2), random.Random(1).randbytes(MIB)
    assert "in 3 hosts" in site.ask("vdi create no 1G --class hdd", check=False).stderr
    site.ask("cluster copies 1")
    site.ask("vdi default-class fast ssd")
    (image := tmp_path / "image.raw").write_bytes(data)
    site.ask("vdi import", image, "imported", "--class=hdd")
    site.ask("vdi snapshot imported@s")
    site.ask("vdi backup imported@s", tmp_path / "backup")
    site.ask("vdi restore", tmp_path / "backup", "restored", "--class=ssd")
    site.ask("vdi clone imported clone --class ssd")
    site.ask("backup target add offsite", tmp_path / "target", "--key-file", tmp_path / "key")
    site.ask("backup run offsite clone")
    site.ask("backup restore offsite clone --name fetched --class hdd")
    shutil.copy(site.file("imported"), site.path / "fast/copy.raw")
    wanted = {
        "imported": "hdd",
        "restored": "ssd",
        "clone": "ssd",
        "fast/copy": "ssd",
        "fetched": "hdd",
    }
    assert {d["name"][:-4]: d["device_class"] for d in site.json("vdi list")} == wanted
    assert all(site.read(name) == data for name in wanted)
    fast = shutil.disk_usage(site.path / "fast").total
    assert shutil.disk_usage(site.path).total == pytest.approx(3 * fast, rel=0.01)

    with closing(Node(site.cluster, site.path, site.path / "pve")) as proxmox:
        proxmox.config["sheepfs-class"] = "hdd"
        proxmox.raw_call("on_add_hook", "bulk", proxmox.config)
        proxmox.call("activate_storage")
        proxmox.alloc(100, 1024)
        assert proxmox.call("status")[0] == pytest.approx(2 * fast, rel=0.01)
    assert [disk["device_class"] for disk in site.json("vdi list pve")] == ["hdd"]
    status = site.ask("cluster status").stdout
    assert "copies on hdd" in status

    site.ask("metadata export", tmp_path / "export")
    site.cluster.stop()
    sources = "--metadata", tmp_path / "export", "--data", *site.directories
    site.ask("rescue clone --out", tmp_path / "rescued", *sources)
    assert (tmp_path / "rescued").read_bytes() == data


def test_classes_are_refused_until_no_older_program_runs(start, tmp_path):
    former = unpack("64228979", tmp_path / "former")
    site, data = start(1, 1, former), random.Random(1).randbytes(MIB)
    cluster = site.cluster
    site.create("old", "1M", 1)
    site.write("old", {0: data})
    before = [objects_on(site, name) for name in DEVICE_CLASSES]
    cluster.env = {}
    assert "(node 1, node 2)" in site.ask("vdi class old hdd", check=False).stderr
    for number, node in cluster.nodes.items():
        node.stop()
        node.env = {}
        cluster.start_node(number)
    site.wait_healthy()
    assert site.read("old") == data
    assert [objects_on(site, name) for name in DEVICE_CLASSES] == before
    assert "a mount or service on" in site.ask("vdi default-class a hdd", check=False).stderr
    cluster.replace_mount(site.path)
    site.ask("vdi class old hdd")
    assert site.read("old") == data
    line = [
        sys.executable,
        "-m",
        "storaged",
        tmp_path / "late",
        "--listen=127.0.0.1:0",
        *cluster.options,
    ]
    done = subprocess.run(line, env=os.environ | former, cwd="/", capture_output=True, timeout=120)
    assert b"upgrade this host" in done.stderr
