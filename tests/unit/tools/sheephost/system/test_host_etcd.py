"""Who may found an etcd, and when its members are replaced. No etcd runs here."""

from __future__ import annotations

import json
import os
import subprocess
from argparse import Namespace
from contextlib import suppress
from pathlib import Path

import pytest

from fakes.machine import FakeMachine
from fakes.sheepctl_bench import CLUSTER
from fakes.snapshot_taker import KEYS, put
from harness.paths import REPOSITORY
from sheepfs.admin.base.session import Address
from sheepfs.admin.nodes import host_states
from sheepfs.core.errors import TerminalError, UsageError
from sheepfs.core.records import ClusterConfig
from sheepfs.metadata.etcd_identity import EtcdMember
from sheepfs.metadata.etcd_probe import State
from sheephost.drives.drive_sealing import Encryption
from sheephost.procedures import etcd_members, join
from sheephost.restore.etcd_states import Members
from sheephost.system import host_etcd
from sheephost.system.host_etcd import MARK, HostEtcd

POSTINST = REPOSITORY / "tools/packaging/debian/sheepfs.postinst"
FOUNDING = "ETCD_INITIAL_CLUSTER=a=https://h1:2380\nETCD_INITIAL_CLUSTER_STATE=new\nETCD_NAME=a\n"


class Host(FakeMachine):
    """h1, with a `systemctl` and an `etcdctl` that keep track of etcd's members.

    Attributes:
        started_with: etcd's settings at each of its starts.
        failing: a line, without its options, that fails.
        dead: the hosts whose etcd does not answer.
        changes: each line, without its options, that is not a mere question.
        names: by id, those of the members that have started.
    """

    def __init__(self, root):
        super().__init__(root, address="h1")
        self.members, self.learners, self.names = {1, 2, 3}, set(), {}
        self.started_with, self.changes = [], []
        self.failing, self.dead = None, ()
        self.versions = {"h1": "3.4.23", "h2": "3.4.23", "h3": "3.4.23"}

    def run(self, *command, **_):
        line = " ".join(word for word in map(str, command) if not word.startswith("--"))
        asked = command[1].split("//")[1].split(":")[0] if command[0] == "etcdctl" else ""
        if line == "systemctl start etcd":
            self.started_with.append(self.etcd_settings.read_text())
        if line == self.failing or asked in self.dead:
            raise TerminalError(line)
        if line == "etcd":
            return f"etcd Version: {self.versions['h1']}\nGo Version: go1.19.8\n"
        if line == "etcdctl endpoint status":
            if version := self.versions.get(asked):
                return json.dumps([{"Status": {"version": version}}])
            raise TerminalError("no answer")
        if line == "etcdctl member list":
            return json.dumps({"members": [self._entry(n) for n in self.members]})
        self.changes.append(line)
        if line.startswith("etcdctl member remove"):
            self.members.remove(int(command[-1]))
        if command[0] == "mv":
            os.rename(*command[-2:])
        return ""

    def _entry(self, n):
        entry = {"ID": n, "peerURLs": [f"https://h{n}:2380"], "isLearner": n in self.learners}
        return {**entry, "name": self.names[n]} if n in self.names else entry


@pytest.fixture
def host(tmp_path):
    return Host(tmp_path).install()


def make_member(host, *files):
    host.etcd_settings.write_text(f"{MARK}ETCD_QUOTA_BACKEND_BYTES=9\n")
    for name in files:
        path = host.etcd_data / "member" / name
        path.parent.mkdir(parents=True)
        path.touch()
    return HostEtcd(host, "h1", Path("identity"))


def seen_from_h1(states):
    return Members({f"h{n}": State[name] for n, name in enumerate(states.split(), 1)}, "h1")


def test_the_settings_found_an_etcd_only_once_and_never_the_same(host, tmp_path):
    for failing in (None, "systemctl start etcd"):
        host.failing = failing
        with suppress(TerminalError):
            HostEtcd(host, "h1", tmp_path).begin()
        assert "STATE=new" in host.started_with[-1]
        assert "STATE=existing" in host.etcd_settings.read_text()
        assert "ETCD_INITIAL_CLUSTER=" not in host.etcd_settings.read_text()
    assert (
        len({line for text in host.started_with for line in text.split() if "TOKEN" in line}) == 2
    )


@pytest.mark.parametrize(
    "text",
    [MARK + FOUNDING, f"{MARK}{FOUNDING}ETCD_SNAPSHOT_COUNT=7\n", FOUNDING],
    ids=["ours", "tuned", "the operator's"],
)
def test_the_package_mends_the_settings_as_sheepctl_does(host, tmp_path, text):
    host.etcd_settings.write_text(text)
    host_etcd.settle(host)
    mended = host.etcd_settings.read_text()
    assert ("STATE=new" in mended) == (MARK not in text)
    assert mended.count("SNAPSHOT_COUNT") == text.count(MARK)
    host.etcd_settings.write_text(text)
    (tmp_path / "py3compile").symlink_to("/bin/true")
    environment = {"DPKG_ROOT": str(tmp_path), "PATH": f"{tmp_path}:{os.defpath}"}
    for _ in range(2):
        subprocess.run(["sh", POSTINST, "configure"], env=environment, check=True)
        assert host.etcd_settings.read_text() == mended


def test_join_replaces_a_member_without_a_log_once_the_others_have_a_majority(host):
    member = make_member(host, "snap/db")
    host.failing = "etcdctl get /sheepfs/"
    with pytest.raises(TerminalError, match="does not work on the other hosts"):
        member.join(["h2", "h3"])
    assert (host.etcd_data / "member").exists()
    host.failing = None
    member.join(["h2", "h3"])
    assert 1 not in host.members
    assert (host.etcd_data / "former-1/snap/db").exists()
    assert "QUOTA_BACKEND_BYTES=9" in host.started_with[0]


@pytest.mark.parametrize("third", ["3.5.16", None])
def test_an_older_etcd_is_refused_before_anything_changes(host, third):
    host.versions |= {"h2": "3.5.16", "h3": third}
    refusal = r"has etcd 3\.4.* version 3\.5.* upgrade"
    with pytest.raises(TerminalError, match=refusal):
        HostEtcd(host, "h1", Path("identity")).join(["h2"])
    member = make_member(host, "snap/db", "wal/0.wal")
    with pytest.raises(TerminalError, match=refusal):
        member.retire(["h2"])
    assert (host.members, host.started_with, host_etcd.has_data(host)) == ({1, 2, 3}, [], True)
    host.versions["h3"] = "3.4.30"
    member.check_version(["h2"])


def test_a_new_member_that_does_not_start_is_not_told_to_rejoin(host):
    host.failing = "systemctl start etcd"
    with pytest.raises(TerminalError) as raised:
        make_member(host, "snap/db").join(["h2"])
    assert "rejoin" not in str(raised.value.__notes__)


def test_join_keeps_a_member_unless_the_others_do_not_know_it(host):
    member = make_member(host, "snap/db", "wal/0.wal")
    member.join(["h2", "h3"])
    assert host_etcd.has_data(host)
    assert not host.started_with
    host.members.remove(1)
    member.join(["h2", "h3"])
    assert not host_etcd.has_data(host)


@pytest.mark.parametrize(
    ("states", "rejoin", "recover"),
    [
        ("STOPPED WORKS WORKS", "", "has a majority"),
        ("DIFFERS WORKS WORKS", "", "has a majority"),
        ("WORKS WORKS STOPPED", "host whose member is lost", "has a majority"),
        ("WAITS SILENT STOPPED", "no majority", ""),
        ("WAITS WORKS SILENT", "no majority", "has a majority"),
        ("STOPPED WAITS SILENT", "no majority", "still runs on h2"),
        ("DIFFERS DIFFERS SILENT", "no majority", "the members differ"),
        ("STOPPED DENIES DENIES", "revoked", "still runs on h2, h3"),
        ("WAITS WAITS SILENT SILENT SILENT", "no majority", "still runs on h2"),
    ],
)
def test_each_repair_is_refused_where_it_would_do_harm(states, rejoin, recover):
    members = seen_from_h1(states)
    reasons = members.why_not_rejoin(members.states), members.why_not_recover(has_data=True)
    for reason, expected in zip(reasons, (rejoin, recover), strict=True):
        assert expected in reason if expected else not reason
    assert members.why_not_recover(has_data=False)


def test_a_recovery_needs_exactly_the_other_hosts_named():
    members = seen_from_h1("WAITS SILENT SILENT")
    for lost in ([], ["h2"], ["h1", "h2"], ["h1", "h2", "h3"]):
        assert "--lost h2 h3" in members.why_unconfirmed(lost)
    assert not members.why_unconfirmed(["h3", "h2"])


def test_a_member_that_differs_does_not_let_an_intact_one_stop():
    members = [EtcdMember(f"h{n}", (f"h{n}",), True, differs=n == 1) for n in (1, 2, 3)]
    assert host_states.etcd_without(members, host_states.Host("h2", "h2"))
    assert not host_states.etcd_without(members, host_states.Host("h1", "h1"))


async def test_the_first_of_two_lost_members_makes_way_for_the_second(host):
    host.members = {1, 2, 3, 4, 5}
    host.etcd_states = {"h1": State.STOPPED, "h2": State.STOPPED}
    await put(host.server.client(), KEYS.config, ClusterConfig(CLUSTER).encode())
    where = Address(host_etcd.endpoints(["h1", "h2", "h3", "h4", "h5"]), "test")
    plan = await etcd_members._plan_rejoin(host, where, make_member(host), [])
    remove, start, _ = plan.steps
    remove.do()
    with pytest.raises(TerminalError, match="while the one on h2 is down"):
        start.do()
    assert host.members == {2, 3, 4, 5}


async def test_a_join_at_a_new_address_sets_the_data_aside_and_says_so(host):
    make_member(host, "snap/db", "wal/0.wal")
    host.etcd_settings.write_text(f"{MARK}ETCD_ADVERTISE_CLIENT_URLS=https://h1:2379\n")
    (host.etcd_data / "former-1").mkdir()
    no_drive = Namespace(keeps_data=False)
    plan = await join._plan_join(host, None, no_drive, None, "h9", Encryption())
    assert "former-2" in plan.notes[0]
    HostEtcd(host, "h9", Path("identity")).join(["h2", "h3"])
    assert host.members == {2, 3}
    assert sorted(os.listdir(host.etcd_data)) == ["former-1", "former-2"]
    assert (host.etcd_data / "former-2/snap/db").exists()


def test_join_removes_only_another_hosts_learner_that_does_not_start(host):
    """h3 has given up. h4 starts while h1 waits, and then h5 begins to join."""
    host.members, host.learners = {1, 2, 3, 4}, {1, 3, 4, 5}

    def sleep(seconds):
        host.now += seconds
        host.members.add(5)
        host.listeners.add(("h4", 2380))

    host.sleep = sleep
    HostEtcd(host, "h1", Path("identity")).join(["h2"])
    assert host.members == {1, 2, 4, 5}


def test_a_second_host_of_the_same_name_is_told_so(host):
    host.names[2] = host.name()
    with pytest.raises(UsageError, match="hostnamectl set-hostname"):
        HostEtcd(host, "h4", Path("identity")).join(["h2"])
    assert not host.changes


def test_a_member_that_leaves_is_forgotten_by_the_others_before_it_ends(host):
    assert host_etcd.member_here(host, Path("identity")) is None
    host.etcd_settings.write_text(f"{MARK}ETCD_ADVERTISE_CLIENT_URLS=https://h1:2379\n")
    (host.etcd_data / "member").mkdir(parents=True)
    member = host_etcd.member_here(host, Path("identity"))
    member.leave(["h2", "h3"])
    assert host.changes == ["etcdctl member remove 1", "systemctl disable etcd"]
    assert [*host.etcd_data.parent.iterdir(), *host.settings_dir.iterdir()] == []
    member.leave(["h2", "h3"])
    assert host.members == {2, 3}, "again is fine"


def test_a_host_with_another_address_sets_its_data_aside_only_once_the_others_agree(host):
    host.etcd_settings.write_text(f"{MARK}ETCD_ADVERTISE_CLIENT_URLS=https://h1:2379\n")
    (data := host.etcd_data / "member").mkdir(parents=True)
    moved, others = HostEtcd(host, "h11", Path("identity")), ["h2", "h3"]
    host.dead = others
    with pytest.raises(TerminalError):
        moved.join(others, "h1")
    assert data.exists()
    assert not host.changes
    host.dead = ()
    moved.join(others, "h1")
    assert host.members == {2, 3}
    assert f"mv {data} {host.etcd_data}/former-1" in host.changes
    assert "ETCD_LISTEN_PEER_URLS=https://h11:2380" in host.etcd_settings.read_text()


def test_an_heir_sends_away_only_who_is_dead(host):
    host.names = {n: f"host{n}" for n in host.members}
    heir = HostEtcd(host, "h4", Path("identity"))
    heir.remove_dead(["h2", "h3"], {"h4", "h1"})
    assert host.members == {1, 2, 3}
    host.dead = ("h1",)
    heir.remove_dead(["h2", "h3"], {"h4", "h1"})
    assert host.members == {2, 3}
