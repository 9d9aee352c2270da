"""`sheepctl leave`. What it does to whole hosts is tried by tests/e2e/test_three_hosts.py."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest

from fakes.sheepctl_bench import CLUSTER, Bench
from fakes.snapshot_taker import KEYS
from harness.paths import REPOSITORY
from sheepctl.commands import leave
from sheepfs.admin.base.session import Answers, Session
from sheepfs.admin.nodes.decommission import objections
from sheepfs.admin.nodes.host_states import Host
from sheepfs.core.clustermap import ClusterMap, Node, NodeState, PlacementGroup
from sheepfs.core.errors import TerminalError
from sheepfs.metadata.etcd import DeniedError
from sheepfs.metadata.etcd_identity import EtcdMember as Member
from sheephost.plan.steps import Step
from sheephost.system import departure, host_etcd
from sheephost.system.host_etcd import MARK, HostEtcd

GIB = 1 << 30


def hosts(count: int, with_metadata: int = 3) -> list[Host]:
    return [Host(f"host{n}", f"10.0.0.{n}", (n,), n <= with_metadata) for n in range(1, count + 1)]


def map_of(nodes: int, copies: int = 3) -> ClusterMap:
    """Return the map of a cluster with one group, which is on the first nodes."""
    there = {
        n: Node(n, NodeState.ACTIVE, f"10.0.0.{n}:7000", n, f"host{n}", 1.0)
        for n in range(1, nodes + 1)
    }
    group = PlacementGroup(1, tuple(range(1, min(copies, nodes) + 1)))
    return ClusterMap(1, CLUSTER, there, {copies: (group,)})


def members(count: int = 3, answering: int = 5) -> list[Member]:
    return [Member(f"host{n}", (f"10.0.0.{n}",), n <= answering) for n in range(1, count + 1)]


def statuses(nodes: int, used: int = GIB, free: int = 9 * GIB) -> Answers:
    return {n: {"used": used, "free": free, "total": 10 * GIB} for n in range(1, nodes + 1)}


def test_a_host_that_others_can_do_without_may_leave() -> None:
    four, found = hosts(4), map_of(4)
    assert objections(four[3], four, found, statuses(4), members()) == []
    runs_vms = Host("host5", "")
    assert objections(runs_vms, [*four, runs_vms], found, statuses(4), members()) == []
    # Three hosts keep two copies; two of them can do that, too.
    three = hosts(3)
    assert objections(three[0], three, map_of(3, copies=2), statuses(3), members()) == []


@pytest.mark.parametrize(
    ("count", "copies", "asked", "reason"),
    [
        (1, 1, members(1), "the last host that keeps data"),
        (3, 3, members(), "have nowhere to go: without it there are 2 nodes"),
        (4, 3, members(), "type it on host4 with --replaces 10.0.0.1"),
        (4, 3, members(4, answering=2), "of which 1 answer, and needs 2"),
        (4, 3, members(1), "it alone keeps the metadata"),
    ],
)
def test_a_host_that_others_need_stays(
    count: int, copies: int, asked: list[Member], reason: str
) -> None:
    there = hosts(count)
    found = objections(there[0], there, map_of(count, copies), statuses(count), asked)
    assert reason in "; ".join(found)


def test_data_must_have_room_elsewhere() -> None:
    four, found = hosts(4), map_of(4)
    (reason,) = objections(four[3], four, map_of(4, copies=4), statuses(4), members())
    assert "nowhere to go" in reason
    there = found.pools[3][0]
    moved = ClusterMap(1, CLUSTER, found.nodes, {3: (PlacementGroup(1, (2, 3, 4)),)})
    assert there.sync == (1, 2, 3)
    full = statuses(4, used=6 * GIB, free=2 * GIB)
    (reason,) = objections(four[3], four, moved, full, members())
    assert "its 6 GiB of data" in reason.replace(".0", "")
    assert objections(four[3], four, found, full, members()) == [], "it has no data"


# Etcd ------------------------------------------------------------------------------------------


class Etcdctl:
    """Answers as `etcdctl` and `systemctl` do, on host 1.

    Args:
        dead: hosts whose etcd does not answer.
    """

    def __init__(self, *dead: str) -> None:
        self.dead = dead
        self.members = {n: f"https://10.0.0.{n}:2380" for n in (1, 2, 3)}
        self.ran: list[str] = []

    def run(self, *command: str | Path, **_: str) -> str:
        line = " ".join(word for word in map(str, command) if not word.startswith("--"))
        if line == "etcdctl member list":
            if any(f"//{host}:" in str(command[1]) for host in self.dead):
                raise TerminalError("no answer")
            found = [
                {"ID": n, "name": f"host{n}", "peerURLs": [url]} for n, url in self.members.items()
            ]
            return json.dumps({"members": found})
        self.ran.append(line)
        if line.startswith("etcdctl member remove"):
            del self.members[int(line.split()[-1], 16)]
        return ""


@pytest.fixture
def etcd(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Etcdctl:
    etcdctl = Etcdctl()
    monkeypatch.setattr(host_etcd, "run", etcdctl.run)
    monkeypatch.setattr(host_etcd.HostEtcd, "check_version", lambda *_: None)
    monkeypatch.setattr(host_etcd, "SETTINGS", tmp_path / "etcd")
    monkeypatch.setattr(host_etcd, "DATA", tmp_path / "data")
    monkeypatch.setattr(host_etcd, "UNITS", (tmp_path / "units",))
    return etcdctl


def test_a_member_that_leaves_is_forgotten_by_the_others_before_it_ends(
    etcd: Etcdctl, tmp_path: Path
) -> None:
    assert HostEtcd.here(tmp_path) is None
    (tmp_path / "etcd").write_text(f"{MARK}ETCD_ADVERTISE_CLIENT_URLS=https://10.0.0.1:2379\n")
    (tmp_path / "data/member").mkdir(parents=True)
    member = HostEtcd.here(tmp_path)
    assert member is not None
    member.leave(["10.0.0.2", "10.0.0.3"])
    assert etcd.ran == ["etcdctl member remove 1", "systemctl disable etcd"]
    assert [*tmp_path.iterdir()] == []
    member.leave(["10.0.0.2", "10.0.0.3"])
    assert list(etcd.members) == [2, 3], "again is fine"


def test_a_host_with_another_address_sets_its_data_aside_only_once_the_others_agree(
    etcd: Etcdctl, tmp_path: Path
) -> None:
    (tmp_path / "etcd").write_text(f"{MARK}ETCD_ADVERTISE_CLIENT_URLS=https://10.0.0.1:2379\n")
    (tmp_path / "data/member").mkdir(parents=True)
    moved, others = HostEtcd("10.0.0.11", tmp_path), ["10.0.0.2", "10.0.0.3"]
    etcd.dead = tuple(others)
    with pytest.raises(TerminalError):
        moved.join(others, "10.0.0.1")
    assert (tmp_path / "data/member").exists()
    assert not etcd.ran
    etcd.dead = ()
    moved.join(others, "10.0.0.1")
    assert list(etcd.members) == [2, 3]
    assert f"mv {tmp_path}/data/member {tmp_path}/data/former-1" in etcd.ran
    assert "ETCD_LISTEN_PEER_URLS=https://10.0.0.11:2380" in (tmp_path / "etcd").read_text()


def test_an_heir_sends_away_only_who_is_dead(etcd: Etcdctl, tmp_path: Path) -> None:
    heir = HostEtcd("10.0.0.4", tmp_path)
    heir.remove_dead(["10.0.0.2", "10.0.0.3"], {"10.0.0.4", "10.0.0.1"})
    assert list(etcd.members) == [1, 2, 3]
    etcd.dead = ("10.0.0.1",)
    heir.remove_dead(["10.0.0.2", "10.0.0.3"], {"10.0.0.4", "10.0.0.1"})
    assert list(etcd.members) == [2, 3]


# The command -----------------------------------------------------------------------------------


@pytest.fixture
def done(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, sheepctl: Bench) -> list[str]:
    """Make this host the fourth one of a cluster; gives what steps were carried out."""
    done: list[str] = []

    def step(what: str) -> Step:
        return Step(what, lambda: done.append(what))

    async def note(name: str, _: Session, *arguments: Any) -> None:
        done.append(name)

    async def answers(_: Session, found: ClusterMap) -> Answers:
        return statuses(len(found.nodes))

    (tmp_path / "identity.key").touch()
    monkeypatch.setattr("os.geteuid", lambda: 0)
    monkeypatch.setattr(leave, "IDENTITY", tmp_path)
    monkeypatch.setattr(leave, "own_address", lambda found: "10.0.0.4" in found or None)
    monkeypatch.setattr(leave, "programs_with_disks", lambda: "")
    monkeypatch.setattr(leave, "left_data", lambda: [Path("/var/lib/sheepfs/disk1")])
    for name in ("end_mounts", "end_services", "forget_cluster"):
        monkeypatch.setattr(leave, name, lambda name=name: step(name))
    for name in ("empty", "remove", "give_up_certificate"):
        monkeypatch.setattr(leave, name, lambda *given, name=name, **_: note(name, *given))
    monkeypatch.setattr(Session, "statuses", answers)
    monkeypatch.setattr(leave, "is_init_begun", lambda: False)
    sheepctl.server.members = members()
    monkeypatch.setattr(HostEtcd, "is_ours", staticmethod(lambda: False))
    sheepctl.put(KEYS.map, map_of(4).encoded)
    return done


ALL = ["end_mounts", "empty", "end_services", "remove", "give_up_certificate", "forget_cluster"]


def test_data_goes_first_and_the_certificate_last(sheepctl: Bench, done: list[str]) -> None:
    out = sheepctl.good("leave --dry-run").out
    assert "[2/6] its data moves to other hosts: to do" in out
    assert done == []
    out = sheepctl.good("leave").out
    assert done == ALL
    assert "still in /var/lib/sheepfs/disk1" in out
    assert "sheepctl host reset" in out


def test_programs_get_json(sheepctl: Bench, done: list[str]) -> None:
    told = sheepctl("leave --json").json
    assert told["left"] is True
    assert len(told["steps"]) == len(done) == len(ALL)


def test_nothing_is_changed_while_somebody_needs_the_host(
    sheepctl: Bench, done: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    sheepctl.put(KEYS.map, map_of(4, copies=4).encoded)
    assert "nowhere to go" in sheepctl.bad(1, "leave")
    monkeypatch.setattr(leave, "programs_with_disks", lambda: "vm1.raw by qemu (4711)")
    assert "vm1.raw by qemu (4711)" in sheepctl.bad(1, "leave")
    assert done == []


def test_who_is_let_in_no_more_goes_on_alone(
    sheepctl: Bench, done: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    def denied(_: object) -> None:
        raise DeniedError("its certificate was revoked")

    monkeypatch.setattr(leave, "open_session", denied)
    assert "only local cleanup is left" in sheepctl.good("leave").err
    assert done == ["end_mounts", "end_services", "forget_cluster"]


def test_a_host_that_is_in_no_cluster_cannot_leave_one(
    sheepctl: Bench, done: list[str], tmp_path: Path
) -> None:
    (tmp_path / "identity.key").unlink()
    assert "or it has left" in sheepctl.bad(2, "leave")


def test_the_last_host_leaves_a_cluster_that_keeps_nothing(
    sheepctl: Bench, done: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    """`sheepctl cluster init` was typed here by mistake."""
    monkeypatch.setattr(leave, "own_address", lambda found: "10.0.0.1" in found or None)
    sheepctl.put(KEYS.map, map_of(1, copies=1).encoded)
    sheepctl.server.members = members(1)
    sheepctl.add_disk("vm1.raw")
    assert "the last host that keeps data" in sheepctl.bad(1, "leave")
    sheepctl.good("vdi delete vm1 --now")
    assert "it ends with this one" in sheepctl.good("leave").err
    assert done == ["end_mounts", "end_services", "forget_cluster"]


def test_a_cluster_that_was_only_begun_is_taken_back(
    sheepctl: Bench, done: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(leave, "is_init_begun", lambda: True)
    sheepctl.put(KEYS.map, map_of(4, copies=4).encoded)
    assert "nowhere to go" in sheepctl.bad(1, "leave"), "it is in use, though a step is missing"
    monkeypatch.setattr(leave, "left_data", lambda: [])
    monkeypatch.setattr(leave, "open_session", None)
    assert "undoing its changes" in sheepctl.good("leave").err
    assert done == ["end_mounts", "end_services", "forget_cluster"]


def test_every_unit_that_can_be_enabled_is_stopped() -> None:
    units = (REPOSITORY / "systemd").glob("sheepfs-*")
    enabled = {unit.name.replace("@", "@*") for unit in units if "[Install]" in unit.read_text()}
    assert enabled == {*departure.USERS, *departure.KEEPERS}
