"""What the status, `drive list` and `host list` say when a drive, a host or a mount is gone."""

import errno
import socket
from dataclasses import replace
from pathlib import Path

import pytest
import trio

from fakes.memory_etcd import FakeEtcd
from fakes.sheepctl_bench import CLUSTER
from fakes.snapshot_taker import KEYS
from sheepfs.admin.base.client import Client
from sheepfs.admin.base.session import Session
from sheepfs.admin.health.alerts.ledger import Ledger
from sheepfs.admin.services.alert_checks import find_conditions
from sheepfs.core.clustermap import ClusterMap, Node, NodeState, PlacementGroup, Sickness
from sheepfs.core.errors import DiskError
from sheepfs.core.records import HolderRecord, LockRecord, NodeRecord, NodeWish, OpenerRecord
from sheepfs.metadata.catalog import Catalog
from sheepfs.metadata.transactions import Records
from storaged.leader.downtime import Downtimes
from storaged.membership.drive_report import node_that_cannot_start, report_failure

OWNER = "vms:7:/mnt/vdis"


class Site:
    """Four hosts with one node each, whose answers the test makes up."""

    def __init__(self, sheepctl):
        self.sheepctl, self.said = sheepctl, {"total": 100, "free": 60, "heard": False}
        self.records = Records(FakeEtcd(sheepctl.server), KEYS)
        self.nodes = {
            n: Node(n, NodeState.ACTIVE, f"node{n}:1", n, f"z{n}", 1.0) for n in (1, 2, 3, 4)
        }
        for n in self.nodes:
            place = NodeRecord(n, "u", 0, f"host{n}", "/d", "/d", "unit", "/dev/sdb", "M", f"S{n}")
            sheepctl.put(KEYS.place(n), place.encode())
        self.change_node_4()

    def change_node_4(self, sync=(1, 2, 3), joining=(), **changes):
        self.nodes[4] = replace(self.nodes[4], **changes)
        pools = {3: (PlacementGroup(1, sync, joining),)}
        self.sheepctl.put(KEYS.map, ClusterMap(1, CLUSTER, self.nodes, pools).encoded)

    async def ask(self, nodes, *_):
        return {
            n.id: "no answer" if n.state is NodeState.DOWN else {"incarnation": n.id, **self.said}
            for n in nodes
        }

    def status(self):
        return self.sheepctl("status --json").json

    def host(self, name):
        return next(h for h in self.sheepctl("host list --json").json if h["name"] == name)


@pytest.fixture
def site(sheepctl, monkeypatch):
    site = Site(sheepctl)
    monkeypatch.setattr(Session, "ask", site.ask)
    return site


def test_a_failed_drive_is_named_until_its_node_has_run_again(site, sheepctl):
    trio.run(report_failure, site.records, 4, "flush: I/O error")
    site.change_node_4(state=NodeState.DOWN)
    status, label = site.status(), "/dev/sdb on host4 (M, serial S4, at /d)"
    assert status["reasons"] == [f"node 4 at node4:1 is down because its drive has failed: {label}"]
    assert status["advice"][0].startswith(f"replace {label}")
    assert status["advice"][0].endswith("mount /d && systemctl start unit")
    assert status["advice"][0] in sheepctl.good("drive list").out
    info = sheepctl.good("node info 4").out
    assert label in info
    assert "its drive has failed: flush: I/O error" in info
    site.change_node_4(incarnation=5)
    assert [d["state"] for d in sheepctl.good("drive list --json").json] == ["ok"] * 3 + ["down"]


def test_a_sick_drive_is_replaced_like_any_other(site, sheepctl):
    sheepctl.put(
        KEYS.map, ClusterMap(1, CLUSTER, site.nodes, sick={4: Sickness(4, "slow")}).encoded
    )
    assert "`sheepctl drive replace 4 DEVICE` on host4" in site.status()["advice"][0]


@pytest.mark.parametrize(("run", "maintenance_s", "left_s"), [(7, 0, 0), (6, 0, 600), (7, 90, 90)])
def test_the_leader_does_not_wait_for_a_failed_drive(run, maintenance_s, left_s):
    downtimes = Downtimes()
    downtimes.look({4: Node(4, NodeState.DOWN, "a:1", 7, "z", 1.0)}, 0.0)
    wish = NodeWish(4, failure="EIO", failure_of=run, maintenance_s=maintenance_s, maintenance_of=7)
    assert downtimes.left_s(600, {4: wish}, 0.0) == {4: left_s}


def test_a_start_that_fails_blames_the_drive_only_for_damage(site, sheepctl, monkeypatch):
    def blamed(code):
        error = DiskError("/d")
        error.__cause__ = OSError(code, "")
        return trio.run(node_that_cannot_start, site.records, Path("/d"), error)

    monkeypatch.setattr(socket, "gethostname", lambda: "host2")
    assert [blamed(code) for code in (errno.EIO, errno.EACCES, errno.EROFS)] == [2, 0, 0]
    sheepctl.put(KEYS.alive_node(2), b"")
    assert not blamed(errno.EIO)


def test_a_host_in_maintenance_is_not_taken_for_dead_until_it_is_overdue(site, sheepctl):
    site.change_node_4(state=NodeState.DOWN)
    assert [site.host(name)["state"] for name in ("host3", "host4")] == ["up", "down"]
    sheepctl("host maintenance host4")
    status = site.status()
    assert status["reasons"] == ["node 4 at node4:1 is down for the maintenance of host4"]
    assert (status["advice"], site.host("host4")["state"]) == ([], "maintenance")
    site.said["given_up_in_s"] = {"4": 0}
    assert site.host("host4")["state"] == "down"


def test_rebalancing_is_ok_unless_it_is_stuck_or_copies_are_missing(site):
    site.said["recovery"] = {"groups_left": 1}
    site.change_node_4(joining=(4,), state=NodeState.RECOVERING)
    status = site.status()
    assert (status["verdict"], len(status["activity"])) == ("ok", 1)
    site.said["recovery"]["waits"] = "the disk is full"
    assert site.status()["verdict"] == "degraded"
    del site.said["recovery"]["waits"]
    site.change_node_4(sync=(1, 2), joining=(4,))
    assert "recovery is at 0 %" in site.status()["reasons"]


def test_a_full_cluster_names_the_trash(site):
    site.said["free"] = 0
    assert "sheepctl trash purge" in site.status()["advice"][0]


@pytest.fixture
def held(site, sheepctl):
    """The id of a disk whose holder has lost its lock."""
    vdi = sheepctl.add_disk("vm.raw")
    sheepctl.put(KEYS.holder(vdi), HolderRecord(0, OWNER, "client", resumes=True).encode())
    return vdi


def test_a_mount_that_vanishes_with_open_disks_is_an_alarm(site, sheepctl, held):
    status = site.status()
    assert status["stalled"] == ["the open disks of /mnt/vdis on vms"]
    (reason,) = status["reasons"]
    assert reason.startswith("the mount /mnt/vdis on vms has vanished")
    host = site.host("vms")
    assert (host["state"], host["disks"]) == ("down", ["vm.raw"])
    assert "no: its mount has vanished with vm.raw" in sheepctl("host ok-to-stop vms").out
    site.said["heard"] = True
    assert site.status()["verdict"] == "ok", "it has only lost etcd"
    site.said.update(heard=False, known=False)
    assert site.status()["verdict"] == "ok", "it ended in a blackout, together with the nodes"


def test_a_vanished_mount_reaches_the_alerts(site, sheepctl, held):
    async def alerts():
        catalog = Catalog(FakeEtcd(sheepctl.server), KEYS)
        client = Client(Session.over(catalog, await catalog.config()), None)
        return await find_conditions(client, Ledger())

    (alert,) = trio.run(alerts)
    assert alert.title == "health is down"
    assert "[mount-vanished vms:/mnt/vdis]" in alert.text
    assert sheepctl.good("status").out.startswith("health: down"), "scripts may start the VMs"


@pytest.mark.parametrize("case", ["locked", "offered", "mounted anew", "a tool", "taken over"])
def test_other_holders_are_no_alarm(site, sheepctl, held, case):
    key, record = {
        "locked": (KEYS.lock(held), LockRecord(held, 0, OWNER)),
        "offered": (KEYS.opener(held, OWNER), OpenerRecord(OWNER)),
        "mounted anew": (KEYS.opener(99, "vms:8:/mnt/vdis"), OpenerRecord("vms:8:/mnt/vdis")),
        "a tool": (KEYS.holder(held), HolderRecord(0, OWNER, "client")),
        "taken over": (KEYS.holder(held), HolderRecord(5, OWNER, "client", resumes=True)),
    }[case]
    sheepctl.put(key, record.encode())
    assert site.status()["verdict"] == "ok"
