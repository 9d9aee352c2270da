"""The procedures of docs/operation/rescue.md and metadata.md, on real clusters with packs."""

from __future__ import annotations

import json
import shutil
import socket
from random import Random

import pytest

from e2e import pack_files
from e2e.mounted_cluster import run
from e2e.packed_site import MIB, WAIT_S, digest, packed_site
from e2e.soak import in_soak
from fakes.drive import Drive
from fakes.etcd_process import EtcdProcess
from sheepctl.quickstart.processes import wait_for

pytestmark = in_soak

DATA = Random(1).randbytes(8 * MIB)
LATER = Random(2).randbytes(MIB)
CHANGED = LATER + DATA[MIB:]


@pytest.fixture
def site(tmp_path, request):
    with packed_site(tmp_path, "2+1", **getattr(request, "param", {})) as site:
        site.packed_disk("vm", DATA)
        yield site


@pytest.fixture
def etcdctl(site):
    if shutil.which("etcdctl") is None:
        pytest.skip("etcdctl is not installed")
    endpoints = f"--endpoints=http://{site.cluster.address('etcd')}"
    return lambda *words, **how: run("etcdctl", endpoints, *words, **how)


@pytest.fixture
def receiver():
    """The URL of a port that is ours, and refuses connections."""
    with socket.socket() as reserved:
        reserved.bind(("127.0.0.1", 0))
        yield f"http://127.0.0.1:{reserved.getsockname()[1]}/hook"


def told(site):
    status = site.status()
    return " ".join([*status["reasons"], *status["advice"]])


def wait_ok(site):
    try:
        wait_for(lambda: site.status()["verdict"] == "ok", WAIT_S, "the cluster to be ok")
    finally:
        print(told(site))


def kill(site, number):
    site.cluster.nodes[number].kill()
    wait_for(lambda: site.state_of(number) == "down", WAIT_S, f"node {number} to be missed")


def lose_etcd(site):
    site.stop()
    shutil.rmtree(site.cluster.directory / "etcd")


def rescued(site, name, *options, without=0):
    image = site.cluster.directory / "rescued"
    site.ask(f"rescue {name} --force --out", image, *options, "--data", *site.directories[without:])
    return digest(image.read_bytes())


def rescued_without_names(site, *options):
    listed = site.ask("rescue --list --json", *options, "--data", *site.directories)
    return {rescued(site, row["map"]) for row in json.loads(listed.stdout)}


def change_much(site):
    site.ask("vdi snapshot vm --tag later")
    site.write("vm", {0: LATER})
    site.ask("cold create second --code 2+1 --yes")
    site.ask("vdi cold vm second --now")
    site.packed_disk("later", DATA[::-1])


def settle_after_restore(site):
    """Use the cluster, rescue what came later, and only then give that up."""
    site.start()
    assert "sheepctl metadata release" in told(site)
    assert digest(site.read("vm")) == digest(CHANGED)
    assert "restored-130" in site.ask("cold list --names").stdout
    assert "no VM can start" in told(site)
    found = site.json("metadata adopt")
    site.write("vm", {MIB // 2: LATER, 4 * MIB: LATER})
    content = CHANGED[: MIB // 2] + LATER + DATA[3 * MIB // 2 : 4 * MIB] + LATER + DATA[5 * MIB :]
    assert "is not freed" in site.ask("cluster check --repair", check=False).stdout
    site.stop()
    assert rescued_without_names(site) == set(map(digest, (content, DATA, DATA[::-1])))
    site.start()
    for disk in found["disks"]:
        site.ask("vdi delete --now", disk["name"])
    for snapshot in found["snapshots"]:
        site.ask("snapshot delete --now", snapshot)
    assert site.ask("metadata release", check=False).returncode == 2
    assert site.json("metadata release --yes")["released"]
    site.ask("cluster check --repair")
    site.wait_tidy()
    assert pack_files.files_in(site.directories, "quarantine.packs")
    assert digest(site.read("vm")) == digest(content)
    site.assert_replicas_agree("vm")
    wait_ok(site)


def test_back_up_inspect_rebuild_and_restore_from_an_outdated_export(site, tmp_path):
    site.ask("metadata export --force", export := tmp_path / "etcd.json")
    change_much(site)
    lose_etcd(site)
    first = site.directories[0]
    assert "shards" in site.ask("inspect --verify", first).stdout
    oids = [f"{oid:016x}" for oid in sorted(Drive(first).objects())]
    assert oids[0] in site.ask("inspect --list", first).stdout
    site.ask("inspect --object", oids[0], first)
    dump = site.ask("inspect --dump", oids[0], "--out", tmp_path / "dump", first, check=False)
    assert (dump.returncode, (tmp_path / "dump").exists()) == (1, True)
    assert rescued(site, "vm", "--metadata", export, without=1) == digest(CHANGED)
    site.cluster.start_etcd()
    refused = site.ask("metadata import", export, "--data", *site.directories, check=False)
    assert "older than the data" in refused.stderr
    site.ask("metadata import", export)
    settle_after_restore(site)


@pytest.mark.parametrize("site", [{"secure": True}], indirect=True, ids=["secure"])
def test_restore_certificates_and_secrets(site, receiver, tmp_path):
    cluster = site.cluster
    (tmp_path / "target").mkdir()

    def add_secrets():
        site.ask("backup target add offsite", tmp_path / "target", "--key-file", tmp_path / "key")
        site.ask("alert add", receiver)

    add_secrets()
    site.ask("backup run offsite vm")
    site.create("trashed", "1M")
    site.ask("vdi delete trashed")
    export = site.json(f"metadata backup {tmp_path / 'exports'}")["file"]
    site.ask("identity save", authority := tmp_path / "authority")
    lose_etcd(site)
    cluster.start_etcd()
    site.ask("metadata import", export, "--data", *site.directories)
    site.start()
    site.ask("cluster check")
    asked = site.ask("metadata release", check=False)
    assert (asked.returncode, "rescue can still rebuild" in asked.stdout) == (2, True)
    site.ask("metadata release --yes")

    assert "authority" in site.ask("identity renew --force", check=False).stderr
    site.ask("identity adopt", authority)
    site.ask("cluster security --limit-etcd")
    site.ask("identity renew --force")
    as_mount = "--identity", cluster.mount_identity
    assert "vm" in site.ask("vdi list", *as_mount).stdout
    assert site.ask("identity save", tmp_path / "refused", *as_mount, check=False).returncode

    assert "offsite" not in site.ask("backup target list").stdout
    assert not site.json("alert list")["receivers"]
    add_secrets()
    assert site.json("alert list")["receivers"]
    site.ask("backup restore offsite vm --name before")
    site.write("vm", {0: LATER})
    site.ask("backup run offsite vm")
    site.ask("backup restore offsite vm --name after")
    assert digest(site.read("before")) == digest(DATA)
    assert digest(site.read("after")) == digest(site.read("vm")) == digest(CHANGED)
    wait_ok(site)


def test_accept_an_older_etcd(site, etcdctl, tmp_path):
    etcdctl("snapshot", "save", saved := tmp_path / "etcd.db")
    change_much(site)
    lose_etcd(site)
    options = [word for word in site.cluster.etcd.argv if word.startswith(("--initial", "--data"))]
    etcdctl("snapshot", "restore", saved, "--name=local", *options)
    site.cluster.start_etcd()
    accept = "metadata accept --yes --data", *site.directories
    wait_for(lambda: not site.ask(*accept, check=False).returncode, WAIT_S, "old leases to end")
    settle_after_restore(site)


def test_restore_with_a_stale_node_and_without_a_current_one(site, tmp_path):
    site.ask("metadata export", export := tmp_path / "etcd.json")
    kill(site, 1)
    site.write("vm", {0: LATER})
    site.cluster.unmount(site.path)
    for process in site.cluster.etcd, *site.cluster.nodes.values():
        process.kill()
    lose_etcd(site)
    site.cluster.start_etcd()
    site.ask("metadata import", export)
    for number in 1, 2:
        site.cluster.start_node(number)
    wait_for(lambda: "node 3 may have a newer" in told(site), WAIT_S, "the nodes to answer")
    site.ask("cluster recovery --peer-wait 1s")
    site.ask("metadata resume --yes")
    site.cluster.mount(site.path)
    assert digest(site.read("vm")) == digest(CHANGED)
    assert "node remove 3" in site.ask("metadata release --yes", check=False).stderr
    site.start()
    site.ask("metadata release --yes")
    wait_ok(site)


@pytest.mark.parametrize("side", ["quarantined", "current"])
def test_accept_nodes_that_are_behind_and_choose_a_side(site, tmp_path, side):
    cluster = site.cluster
    site.ask("cluster recovery --peer-wait 1s")
    site.ask("cold pause")
    site.stop()
    for directory in site.directories[:2]:
        run("cp", "-a", directory, tmp_path)
    site.start()
    site.write("vm", {0: LATER, 4 * MIB: LATER})
    kill(site, 3)
    for number in 1, 2:
        cluster.nodes[number].stop()
    for number, directory in enumerate(site.directories[:2], 1):
        shutil.rmtree(directory)
        (tmp_path / directory.name).rename(directory)
        cluster.start_node(number)
    wait_for(lambda: told(site).count(" is behind") == 2, WAIT_S, "the report")
    site.ask("cluster recover --accept-loss --yes")
    assert digest(site.read("vm")) == digest(DATA)
    site.start()
    wait_ok(site)
    assert "newer copy in quarantine" in site.ask("cluster check", check=False).stdout
    content = CHANGED[: 4 * MIB] + LATER + DATA[5 * MIB :] if side == "quarantined" else DATA
    site.ask("cluster check --repair --keep", side)
    assert digest(site.read("vm")) == digest(content)
    site.assert_replicas_agree("vm")
    wait_ok(site)


def test_continue_without_lost_nodes(site):
    site.create("hot", "1M")
    site.write("hot", {0: LATER})
    site.ask("cluster recovery --peer-wait 1s")
    kill(site, 1)
    site.write("hot", {0: DATA[:MIB]})
    for number in 2, 3:
        site.cluster.nodes[number].kill()
    site.cluster.start_node(1)
    wait_for(lambda: site.state_of(2) == site.state_of(3) == "down", WAIT_S, "the loss to show")
    assert "vm" in site.ask("cluster recover", check=False).stdout
    site.ask("cluster recover --accept-loss --yes")
    for number in 2, 3:
        refusal = site.ask(f"node remove {number}", check=False).stderr
        assert f"A repair may need the stopped drive: start node {number}." in refusal
        shutil.rmtree(site.cluster.node_directory(number))
        site.ask(f"node remove {number}")
        site.cluster.start_node(number)
    site.wait_healthy()
    assert digest(site.read("hot")) == digest(LATER)
    with pytest.raises(OSError, match="Input/output"):
        site.read("vm")
    site.ask("vdi delete vm --now")
    wait_ok(site)


def test_compact_a_full_etcd_and_merge_a_separate_one(site, etcdctl, tmp_path):
    cluster = site.cluster
    cluster.etcd.stop()
    cluster.etcd.argv = [*cluster.etcd.argv, "--quota-backend-bytes=2000000"]
    cluster.start_etcd()
    fill = "put", "filler", "x" * 100_000
    wait_for(lambda: "exceeded" in etcdctl(*fill, check=False), WAIT_S, "etcd to be full")
    assert "metadata compact" in told(site)
    site.ask("metadata compact")
    wait_ok(site)
    site.packed_disk("second", LATER)

    other = EtcdProcess(tmp_path / "host2", "host2")
    both = f"vdi list --etcd {cluster.etcd_address},{other.endpoint}"
    try:
        other.start()
        assert "leads to host2" in site.ask(both, check=False).stderr
        assert "vm.raw" in etcdctl("get", "--prefix", "/sheepfs/", "--keys-only")
        member, _, _, peer, *_ = etcdctl("member", "list").split(", ")
        etcdctl("member", "update", member, f"--peer-urls={peer}")
        etcdctl("member", "add", "host2", f"--peer-urls={other.peer}")
        other.forget()
        members = f"--initial-cluster=local={peer},host2={other.peer}"
        other.options = [members, "--initial-cluster-state=existing"]
        other.start()
        assert "vm" in site.ask(both).stdout
        site.write("vm", {0: LATER})
        assert digest(site.read("vm")) == digest(CHANGED)
    finally:
        other.stop()
