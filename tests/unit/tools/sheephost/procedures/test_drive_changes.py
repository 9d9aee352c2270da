"""What the commands for drives and dead hosts refuse, ask and resume.

tests/e2e/test_host_jobs.py runs them on booted hosts.
"""

import os
from dataclasses import replace

import pytest
import trio

from e2e.soak import slow
from fakes.memory_etcd import FakeEtcd
from fakes.sheepctl_bench import CLUSTER
from fakes.snapshot_taker import KEYS
from fakes.storage_host import UNIT, StorageHost
from sheepfs.admin.base.session import Session
from sheepfs.admin.nodes.host_states import Host
from sheepfs.core.clustermap import ClusterMap, Node, NodeState, PlacementGroup
from sheepfs.core.errors import DiskError, TerminalError, UsageError
from sheepfs.core.records import HolderRecord, LockRecord, NodeRecord, NodeWish
from sheepfs.metadata.catalog import Catalog
from sheepfs.runtime.storage_network import address_in, check_network
from sheephost.drives import host_disks
from sheephost.procedures import host_reset
from sheephost.system import host_plan
from sheephost.system.host_etcd import HostEtcd
from sheephost.system.token import Token
from storaged import __main__ as daemon
from storaged.store import superblock

pytestmark = slow


class Site(StorageHost):
    """Four hosts with a node each. This is host4, whose node is down; its systemd is made up."""

    def __init__(self, sheepctl, root):
        super().__init__(root, sheepctl.server, "host4")
        self.sheepctl, sheepctl.machine = sheepctl, self
        self.answers["systemctl"] = self.systemctl
        self.nodes = {n: Node(n, NodeState.ACTIVE, f"h{n}:1", n, f"h{n}", 1.0) for n in (1, 2, 3)}
        self.nodes[4] = Node(4, NodeState.DOWN, "h4:1", 4, "h4", 1.0)
        self.failing_call = 0
        for node in self.nodes:
            self.record_place(node, f"host{node}")
        sheepctl.put(KEYS.map, self.map())
        store_node(self.place, 4)
        self.write(self.fstab, f"A {self.place} ext4\nB {self.place}0 ext4\n")

    def record_place(self, node, host):
        place = NodeRecord(node, f"u{node}", 0, host, str(self.place), "/", UNIT)
        self.sheepctl.put(KEYS.place(node), replace(place, serial=f"S{node}").encode())

    def map(self, sync=(1, 2, 3)):
        return ClusterMap(1, CLUSTER, self.nodes, {3: (PlacementGroup(1, sync, ()),)}).encoded

    def systemctl(self, line):
        self.failing_call -= 1
        if self.failing_call == 0:
            return 1, "interrupted"
        if line[1] == "disable":
            self.link.unlink()
        return ""

    def lead(self, wish):
        if wish.removed:
            del self.nodes[wish.id]
            self.put(KEYS.map, self.map())

    async def ask(self, nodes, *_):
        said = {"total": 100, "free": 60, "heard": False}
        return {n.id: "no answer" if n.state is NodeState.DOWN else dict(said) for n in nodes}


def store_node(directory, node, cluster=CLUSTER):
    (directory / "segments").mkdir(parents=True, exist_ok=True)
    content = superblock.Superblock(cluster, f"u{node}", node)
    (directory / superblock.NAME).write_bytes(superblock._encode(content))


@pytest.fixture
def site(sheepctl, tmp_path, monkeypatch):
    site = Site(sheepctl, tmp_path)
    monkeypatch.setattr(Session, "ask", site.ask)
    return site


@pytest.mark.parametrize("failing_call", [1, 2, 3, 4])
def test_a_removal_resumes_wherever_it_ended(site, sheepctl, failing_call):
    site.failing_call = failing_call
    assert "interrupted" in sheepctl("drive remove S4 --yes").err
    sheepctl.good("drive remove S4 --yes")
    assert not any((4 in site.nodes, site.place.exists(), site.link.exists()))
    assert site.fstab.read_text() == f"B {site.place}0 ext4\n"


def test_no_drive_is_removed_without_consent_or_while_it_is_needed(site, sheepctl):
    assert "will be deleted" in sheepctl.good("drive remove 4 --dry-run").out
    assert "add --yes" in sheepctl("drive remove 4").err
    assert "is in host3" in sheepctl.bad(2, "drive remove 3 --yes")
    assert "has no drive" in sheepctl.bad(2, "drive remove 9 --yes")
    assert "name the new drive" in sheepctl.bad(2, f"drive replace 4 {site.place} --yes")
    sheepctl.put(KEYS.map, site.map(sync=(4,)))
    assert "groups wait for it" in sheepctl.bad(1, "drive remove 4 --yes")
    assert all((4 in site.nodes, host_plan.has_node(site.place), site.link.exists()))


@pytest.mark.parametrize(("flag", "start"), [("", "node 4 is removed\n"), ("--json", "[")])
def test_node_remove_names_each_node_only_without_json(site, sheepctl, flag, start):
    done = sheepctl.good(f"node remove 4 --yes {flag}")
    assert (done.out.startswith(start), done.err, 4 in site.nodes) == (True, "", False)


def test_a_directory_that_another_node_has_now_is_left_alone(site, sheepctl):
    site.record_place(3, "host4")
    store_node(site.place, 3)
    assert "fits nodes 3 and 4" in sheepctl.bad(2, f"drive remove {site.place} --yes")
    sheepctl.good("drive remove 4 --yes")
    assert all((4 not in site.nodes, host_plan.has_node(site.place), site.link.exists()))


def test_old_data_is_erased_only_with_consent_and_never_another_clusters(site, sheepctl):
    used = site.root / "used"
    sheepctl.put(KEYS.wish(7), NodeWish(7, removed=True).encode())
    store_node(used, 7, cluster="other")
    assert "another sheepfs cluster" in sheepctl.bad(2, f"drive add {used} --yes")
    store_node(used, 7)
    assert "will be erased" in sheepctl(f"drive add {used}").out
    assert host_plan.has_node(used)


def test_an_unreadable_settings_file_is_not_taken_for_an_empty_one(site):
    site.settings_file.write_bytes(b"\xff")
    with pytest.raises(UsageError, match="cannot read"):
        host_disks.refuse_other_cluster(site, "127.0.0.1:2379", "default")


def hold_a_disk(sheepctl, owner):
    vdi = sheepctl.add_disk("vm.raw")
    sheepctl.put(KEYS.holder(vdi), HolderRecord(0, owner, "client", resumes=True).encode())
    return vdi


def test_only_a_dead_host_is_removed(site, sheepctl):
    assert "is this host" in sheepctl.bad(2, "host remove host4 --yes")
    site.host_name = "host1"
    assert "node 3 is up" in sheepctl.bad(1, "host remove host3 --yes")
    vdi = hold_a_disk(sheepctl, "vms:7:/mnt")
    assert "its hold on vm.raw" in sheepctl.good("host remove vms --dry-run").out
    sheepctl.put(KEYS.lock(vdi), LockRecord(vdi, 0, "vms:7:/mnt").encode())
    assert "it holds vm.raw" in sheepctl.bad(1, "host remove vms --yes")
    assert "sheepctl host remove host4" in sheepctl("status --json").json["advice"][0]
    sheepctl.good("host remove host4 --yes")
    assert "removed already" in sheepctl.bad(2, "host remove host4 --yes")


def test_a_new_member_of_etcd_also_asks_the_host_that_it_replaces(machine, tmp_path, monkeypatch):
    """Only etcd's leader promotes a member, and that host may be the leader."""
    members = [
        {"ID": n, "peerURLs": [f"https://h{n}:2380"], "isLearner": n == 3} for n in (1, 2, 3)
    ]
    heir, asked = HostEtcd(machine, "h3", tmp_path), []
    monkeypatch.setattr(heir, "list", lambda _: members)
    monkeypatch.setattr(heir, "_ask_each", lambda hosts, *_: asked.extend(hosts))
    heir._promote(["h2"])
    assert asked == ["h1", "h2"]


def test_a_host_that_running_vms_depend_on_is_not_reset(site):
    busy = Host("host1", "", disks=("vm.raw",))
    assert not host_reset._membership_warning(site, [busy])
    with pytest.raises(TerminalError, match="sheepctl leave"):
        host_reset._membership_warning(site, [busy, Host("host4", "", nodes=(4,))])


def test_a_new_mount_at_the_same_place_ends_the_alarm_but_not_the_hold(site, sheepctl):
    hold_a_disk(sheepctl, f"host4:7:{site.root}")
    for path, alarms in ((site.root / "other", 1), (site.root, 0)):
        sheepctl.good(f"host await-locks {path}")
        assert len(sheepctl("status --json").json["stalled"]) == alarms
    assert "host4:7" in sheepctl("vdi unlock vm").err


def test_a_poll_of_unchanged_holders_and_places_decodes_nothing(site, sheepctl, monkeypatch):
    vdi = hold_a_disk(sheepctl, "vms:7:/mnt")

    async def poll():
        catalog = Catalog(FakeEtcd(sheepctl.server), KEYS)
        for is_cached in (False, False, True):
            if is_cached:
                monkeypatch.setattr(catalog.records, "parsed", None)
            assert list((await catalog.holders.without_lock()).records) == [vdi]
            assert len(await catalog.places.all()) == 4

    trio.run(poll)


def test_a_token_passes_the_storage_network_on():
    token = Token("prod", "", {}, check_network("127.0.0.9/8"))
    assert address_in(Token.decode(token.encode()).network) == "127.0.0.1"
    for text in ("10.1.0.1", "0.0.0.0/0", "eth1", ""):
        with pytest.raises(UsageError, match="not a network"):
            check_network(text)


@pytest.mark.parametrize(("why", "code"), [("Permission denied", 2), ("Input/output error", 3)])
def test_a_wrong_owner_is_no_failed_drive(tmp_path, monkeypatch, capsys, why, code):
    def fail(*_):
        raise DiskError(f"{tmp_path}: {why}")

    monkeypatch.setattr("sys.argv", ["sheepfs-storaged", str(tmp_path)])
    monkeypatch.setattr(os, "geteuid", lambda: 60980)
    for name in ("log_to_stderr", "raise_open_files"):
        monkeypatch.setattr(daemon, name, lambda *_: None)
    monkeypatch.setattr(daemon, "find_cluster", fail)
    with pytest.raises(SystemExit, match=str(code)):
        daemon.main()
    assert ("belongs to user" in capsys.readouterr().err) == (code == 2)
