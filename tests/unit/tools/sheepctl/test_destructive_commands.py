"""Every command that erases a drive or gives up copies passes the guard, in each kind of cluster.

The guard's steps are not run here, so whatever changes has bypassed it.
tests/e2e/test_host_jobs.py runs the steps on booted hosts.
"""

import argparse
import importlib
import inspect
import json
import shutil
import sys
from contextlib import nullcontext
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest
import trio

from e2e.soak import slow
from fakes.machine import FakeMachine, FakeOperator
from fakes.sheepctl_bench import CLUSTER
from fakes.snapshot_taker import KEYS
from fakes.storage_host import give_cluster_key, run_without_waiting
from sheepctl import terminal
from sheepctl.commandline.parser import build_parser
from sheepctl.commands import cluster_recover
from sheepfs.admin.base import session
from sheepfs.admin.nodes import nodes
from sheepfs.admin.nodes.loss_assessment import Assessment
from sheepfs.admin.repair import losses
from sheepfs.admin.repair.last_copies import LastCopies, UnverifiedError
from sheepfs.core.clustermap import ClusterMap, Node, NodeState, PlacementGroup
from sheepfs.core.errors import TerminalError, UnreachableError
from sheepfs.core.records import NodeRecord, NodeWish
from sheepfs.core.restore import Restore
from sheepfs.core.security_records import EncryptionRecord, IdentityRecord
from sheepfs.core.seen import HighestSeen
from sheepfs.identity.authority import Authority, new_id
from sheepfs.identity.credentials import TOKEN, describe
from sheepfs.identity.roles import Role
from sheepfs.metadata.etcd_identity import EtcdMember
from sheepfs.metadata.etcd_probe import State
from sheepfs.metadata.work_records import WorkRecord
from sheepfs.runtime.mountinfo import Mount
from sheephost.devices import encrypted_drives, node_files
from sheephost.drives import drive_content, host_disks
from sheephost.plan import guard
from sheephost.plan.plan import Erasure, Plan
from sheephost.plan.proof import Proof
from sheephost.plan.steps import Stage
from sheephost.procedures import host_remove, release_hold
from sheephost.system import host_etcd, host_plan
from sheephost.system.host_etcd import HostEtcd
from sheephost.system.token import Token
from storaged.store import superblock

FREE, YES, LOSS, NEVER = "", "--yes", "--yes --accept-loss", None
STATES = ("healthy", "degraded", "unreachable")
HOSTS = ["10.0.0.1", "10.0.0.2", "10.0.0.3"]
GUARDED = {
    ("cluster init", "10.0.0.3 --drive BLANK"): (FREE, FREE, FREE),
    ("cluster init", "10.0.0.3 --drive USED"): (YES, YES, YES),
    ("join", "TOKEN --drive BLANK"): (FREE, FREE, NEVER),
    ("join", "TOKEN --drive USED"): (YES, YES, NEVER),
    ("drive add", "BLANK"): (FREE, FREE, NEVER),
    ("drive add", "USED"): (YES, YES, NEVER),
    ("host add-disk", "USED"): (YES, YES, NEVER),
    ("drive replace", "3 BLANK"): (YES, YES, NEVER),
    ("drive remove", "3"): (YES, NEVER, NEVER),
    ("drive encrypt", "3"): (YES, NEVER, NEVER),
    ("node remove", "4 --drain"): (FREE, FREE, NEVER),
    ("node remove", "3 --drain"): (YES, NEVER, NEVER),
    ("leave", ""): (YES, NEVER, NEVER),
    ("host remove", "host1"): (NEVER, YES, NEVER),
    ("host reset", ""): (YES, LOSS, LOSS),
    ("metadata rejoin", ""): (FREE, NEVER, NEVER),
    ("metadata recover", "--lost 10.0.0.1 10.0.0.2"): (NEVER, NEVER, YES),
    ("metadata release", ""): (LOSS, NEVER, NEVER),
    ("cluster restore", f"{' '.join(HOSTS)} --from EXPORT --without-key"): (NEVER, NEVER, YES),
    ("cluster recover", ""): (NEVER, LOSS, NEVER),
}
"""For each call on host3: the flags without which a script cannot run it, in each of the states."""

DELETE_WHAT_IS_NAMED = {
    "vdi": "delete resize rollback copies cancel-move restore",
    "snapshot": "delete rollback",
    "trash": "purge",
    "cold": "delete",
    "backup": "prune forget",
    "schedule": "add run serve remove release promote",
    "node": "quarantine",
}
"""They act on one disk, backup or retention that the user names, and have their own protections."""
CHOOSE_A_VERSION = {"cluster": "check damage", "metadata": "import accept resume"}
"""They decide between versions of data after a loss, by an assessment of their own."""
HARMLESS = {
    "": "quickstart status settings top events inspect rescue report units completion man",
    "cluster": "token key status history recovery copies groups hot-class security upgrade",
    "host": "list ok-to-stop maintenance restart check-settings await-locks linger upkeep dismiss",
    "drive": "list open",
    "node": "list info ok-to-stop drain weight rack class flapping",
    "scrub": "status start pause resume set",
    "vdi": "create list info rename unlock check snapshot clone flatten limit class default-class"
    " cold import export backup diff set get",
    "object": "locate",
    "snapshot": "create list tree info rename protect unprotect",
    "trash": "list restore",
    "quota": "set list remove",
    "cold": "create list default pause resume",
    "backup": "run list restore mount verify",
    "vm": "list restore define",
    "backup target": "add list remove",
    "schedule": "list pause resume",
    "alert": "add list remove test mute unmute serve",
    "console user": "create list delete",
    "ebs key": "create list delete",
    "ebs region": "add list remove",
    "identity": "authority adopt save issue renew rotate list revoke show",
    "metadata": "status export backup follow compact adopt fetch",
}
"""They erase no drive, and drop a copy only after another has taken its place."""
DESTROYERS = {
    *(drive_content.erase, node_files.delete, host_plan.use_disk, host_disks.release_place),
    *(encrypted_drives.begin, encrypted_drives.encrypt, encrypted_drives.overwrite),
    *(nodes.remove, losses.accept_loss, host_etcd.end, host_etcd.set_aside, HostEtcd.remove_dead),
}
"""Functions that only a guarded command may use."""
ETCD = host_etcd.endpoints(HOSTS)
RECORDS = KEYS.work, KEYS.running_work, KEYS.restart_turn, "/sheepfs-transactions/"
APPROVED = "the guard has let the steps through"
NO_STEP = "There is nothing to replace on this host."


def all_commands(parser):
    """Return the parser of each command, by its name."""
    groups = [each for each in parser._actions if isinstance(each, argparse._SubParsersAction)]
    if not groups:
        return {parser.prog.removeprefix("sheepctl "): parser}
    return {n: p for each in groups[0].choices.values() for n, p in all_commands(each).items()}


@pytest.fixture(scope="module")
def parser():
    return build_parser()


@pytest.fixture(scope="module")
def commands(parser):
    return all_commands(parser)


def module_of(parser):
    return f"sheepctl.commands.{parser.get_default('module')}"


def test_every_command_is_classified(commands):
    others = [
        f"{area} {verb}".strip()
        for table in (DELETE_WHAT_IS_NAMED, CHOOSE_A_VERSION, HARMLESS)
        for area, verbs in table.items()
        for verb in verbs.split()
    ]
    assert sorted(commands) == sorted([*others, *{name for name, _ in GUARDED}])


def names_in(code):
    inner = (name for each in code.co_consts if inspect.iscode(each) for name in names_in(each))
    return {*code.co_names, *inner}


def reachable(function, found):
    """Add the functions that a function names, and those that sheepctl's among them name."""
    if inspect.isfunction(function) and function not in found:
        found.add(function)
        if function.__module__.startswith(("sheepctl.", "sheephost.")):
            function = inspect.unwrap(function)
            names = names_in(function.__code__)
            used = [function.__globals__.get(name) for name in names]
            owners = [each for each in used if inspect.ismodule(each) or inspect.isclass(each)]
            # `join` is far more often that of a string.
            members = [getattr(o, n) for o in owners for n in names if n in vars(o)]
            used += [each for each in members if each is not HostEtcd.join]
            for each in used:
                reachable(each, found)
    return found


@slow
def test_exactly_the_guarded_commands_can_destroy(commands):
    """`run_plan` is not followed: it is for plans that destroy nothing."""
    for name, parser in commands.items():
        if name not in ("completion", "man"):
            module = importlib.import_module(module_of(parser))
            used = reachable(getattr(module, parser.get_default("function")), {guard.run_plan})
            assert (guard.get_consent in used) == (name in dict(GUARDED.keys())), name
            assert guard.get_consent in used or not used & DESTROYERS, name


def test_the_guard_erases_no_node_without_a_proof():
    erasure = Erasure(Path("/dev/sdb"), "the files of node 3", node=3)
    for steps in [], [Proof(None, [4], "test").step]:
        with pytest.raises(AssertionError, match="without a proof"):
            trio.run(guard.execute, FakeOperator(), Plan(steps, [erasure]))


class Host3(FakeMachine):
    """Its nodes answer unless they are `silent`. If `is_cut_off`, only a copy of etcd does."""

    def __init__(self, root):
        super().__init__(root, name="host3", address="10.0.0.3")
        self.silent, self.is_cut_off, self.reports = set(), False, {}
        voters = [{"peerURLs": [url]} for url in ETCD.split(",")]
        self.answers["etcdctl"] = lambda line: (
            json.dumps({"members": voters}) if "list" in line else (1, "no answer")
        )
        self.answers["cp --archive"] = lambda line: shutil.copytree(line[2], f"{line[3]}/member")

    def open_etcd(self, endpoints, identity):
        if self.is_cut_off and "127.0.0.1" not in endpoints:
            raise UnreachableError("etcd does not answer")
        store = super().open_etcd(endpoints, identity)
        if (self.root / "identity").exists():
            store.identity = self.root / "identity"
        return store

    def launch(self, *_):
        return nullcontext(SimpleNamespace(poll=lambda: None, kill=lambda: None))

    async def probe_port(self, address):
        return None if self.is_cut_off else True

    async def ask(self, nodes, *_):
        said = {"total": 100, "free": 60, "heard": False}
        reports = {n.id: said | self.reports.get(n.id, {}) for n in nodes}
        return {n: "no answer" if n in self.silent else report for n, report in reports.items()}

    @property
    def changes(self):
        """The programs that it has run, except those that change nothing, or only a copy."""
        only_reads = {"--noheadings", "systemd-escape", "is-active", "list-units", "get", "list"}
        only_reads |= {"findfs", "ro", "umount"}  # A drive is mounted for a look at its files.
        lines = [line for line in self.commands if only_reads.isdisjoint(line.split())]
        return [line for line in lines if f"{self.etcd_data}/copy" not in line]


class Site:
    """Three hosts with etcd and nodes 1 to 3; host1 also has node 4. This is host3."""

    def __init__(self, sheepctl, monkeypatch):
        self.sheepctl, self.monkeypatch = sheepctl, monkeypatch
        self.machine = machine = sheepctl.machine.install()
        self.root, self.write = machine.root, machine.write
        used = machine.add_device("sdc", content=b"a database without a file system")
        self.words = {"BLANK": str(machine.add_device("sdb")), "USED": str(used)}
        # Leases would expire at random, because each run of trio has its own clock.
        sheepctl.server.expire = lambda: None
        sheepctl.good("vdi create accounts 1M --copies 3")
        self.set_map()

    def set_map(self, down=(), groups=((1, 2, 3), (4, 2, 3)), hosts=(1, 2, 3, 1)):
        nodes, self.machine.silent = {}, set(down)
        for n, host in enumerate(hosts, 1):
            state = NodeState.DOWN if n in down else NodeState.ACTIVE
            nodes[n] = Node(n, state, f"10.0.0.{host}:700{n}", n, f"host{host}", 1.0)
            unit = f"sheepfs-storaged@disk{hosts[:n].count(host)}.service"
            place = NodeRecord(n, f"u{n}", 0, f"host{host}", "/data", "/", unit, encryption="none")
            self.sheepctl.put(KEYS.place(n), place.encode())
        pool = tuple(PlacementGroup(1, sync) for sync in groups)
        self.map = ClusterMap(1, CLUSTER, nodes, {3: pool})
        self.sheepctl.put(KEYS.map, self.map.encoded)
        self.sheepctl.server.members = [
            EtcdMember(f"host{n}", (f"10.0.0.{n}",), n != 1 or n not in down) for n in (1, 2, 3)
        ]

    def enter(self, state):
        if state == "degraded":  # host1 is dead, and so is the drive of host2.
            self.set_map(down=(1, 2, 4), groups=((3,), (2,)))
            self.machine.etcd_states = {"10.0.0.1": State.SILENT}
        elif state == "unreachable":
            self.machine.is_cut_off = True
            states = State.SILENT, State.SILENT, State.WAITS
            self.machine.etcd_states = {f"10.0.0.{n}": each for n, each in enumerate(states, 1)}

    def prepare(self, name, state):
        """Give a command what it needs to get as far as its plan, in a cluster in this state."""
        if name == "join":
            self.invite()
        elif name != "cluster init":
            self.set_up_host()
        if name == "drive encrypt":
            self.require_encryption()
        elif name == "cluster restore":
            self.export()
        self.enter(state)
        if name == "metadata release":
            self.await_adoption()

    def invite(self):
        """Make a token. The host has its certificate already, so it asks no node for one."""
        authority, directory = Authority.create("test"), self.root / "token"
        authority.issue(new_id(Role.NODE), TOKEN, directory, days=1)
        self.words["TOKEN"] = Token.pack("test", "https://10.0.0.1:2379", directory).encode()
        authority.issue(new_id(Role.NODE), "host3", self.machine.identity_dir)
        me = describe(self.machine.identity_dir)
        self.sheepctl.put(
            KEYS.identity(me.id), IdentityRecord(me.id, "node", "host3", me.until).encode()
        )

    def export(self):
        self.words["EXPORT"] = str(self.root / "export")
        self.sheepctl.good("metadata export", self.words["EXPORT"])

    def await_adoption(self):
        restored = replace(
            self.map, epoch=2, restore=Restore(1, 1, HighestSeen(), HighestSeen(layer=9))
        )
        self.sheepctl.put(KEYS.map, restored.encoded)
        self.sheepctl.put(KEYS.unadopted, b"1")
        self.monkeypatch.setattr(release_hold, "at_stake", AsyncMock(return_value=[]))

    def require_encryption(self):
        """Put node 3 on a plain device, in a cluster that has since turned encryption on."""
        machine = self.machine
        device = machine.add_device("sdd", 128 << 20)
        machine.answers[f"wipefs --noheadings --output TYPE,LABEL {device}"] = "ext4 sheepfs"
        machine.answers["mount -o ro"] = lambda line: self.store_node(line[-1], 3)
        machine.answers["umount"] = lambda line: (Path(line[-1]) / superblock.NAME).unlink()
        machine.answers["findfs"] = str(device)
        machine.write(machine.fstab, f"UUID=1 {machine.first_place} ext4 noatime 0 2\n")
        machine.write("usr/lib/systemd/system-generators/systemd-cryptsetup-generator")
        machine.write("sys/module/dm_crypt")
        machine.mounts = lambda: [
            Mount(path.parent, 0, "/", "ext4", True) for path in self.root.glob("run/*/*.json")
        ]
        give_cluster_key(machine.server, self.root / "identity")
        self.sheepctl.put(KEYS.setting("encryption"), EncryptionRecord(required=True).encode())

    def set_up_host(self):
        member = "ETCD_ADVERTISE_CLIENT_URLS=https://10.0.0.3:2379\n"
        self.write("etc/default/etcd", host_etcd.MARK + member)
        self.write("etc/default/sheepfs", f"SHEEPFS_ETCD={ETCD}\nSHEEPFS_CLUSTER=test\n")
        Authority.create("test").issue(new_id(Role.NODE), "host3", self.machine.identity_dir)
        self.write("var/lib/etcd/default/member/snap/db")
        self.write("etc/systemd/system/a.wants/sheepfs-storaged@disk1.service")
        self.write("var/lib/etcd/default/member/wal/0.wal")
        self.store_node("disk1", 3)

    def store_node(self, name, node):
        content = superblock._encode(superblock.Superblock(CLUSTER, f"u{node}", node)).decode()
        self.write(self.machine.first_place.parent / name / superblock.NAME, content)

    def type(self, line):
        return self.sheepctl(
            f"--etcd {ETCD}", *(self.words.get(word, word) for word in line.split())
        )

    def unfinished(self):
        stored = self.sheepctl.server.keys
        records = (WorkRecord.decode(stored[key].value) for key in stored if KEYS.work in key)
        return [record.command_line for record in records]

    def state(self):
        paths = (path for path in self.root.rglob("*") if self.root / "run" not in path.parents)
        files = {path: path.is_file() and path.stat().st_mtime_ns for path in paths}
        # The guard's record of unfinished work comes before the first step.
        stored = self.sheepctl.server.keys
        records = {key: stored[key].value for key in stored if not key.startswith(RECORDS)}
        return files, records, self.machine.changes


@pytest.fixture
def machine(tmp_path):
    return Host3(tmp_path)


@pytest.fixture
def site(sheepctl, machine, parser, monkeypatch):
    async def assess(client):
        found, _ = await client.session.known_map()
        return found, Assessment()

    monkeypatch.setattr("sheepctl.__main__.build_parser", lambda _: parser)  # It takes long.
    # These stand in for the nodes.
    monkeypatch.setattr(session.Session, "ask", machine.ask)
    monkeypatch.setattr(cluster_recover, "assess_loss", assess)
    return Site(sheepctl, monkeypatch)


@slow
@pytest.mark.parametrize("state", STATES)
@pytest.mark.parametrize(("name", "rest"), GUARDED)
def test_a_command_needs_consent_to_what_it_destroys(
    site, commands, monkeypatch, name, rest, state
):
    def stop_at_the_steps(self, progress):
        if progress.stage is Stage.BEGINS:
            raise TerminalError(APPROVED)

    monkeypatch.setattr(terminal.Terminal, "report", stop_at_the_steps)
    site.prepare(name, state)
    before, known = site.state(), commands[name]._option_string_actions
    tried = [flags for flags in (FREE, YES, LOSS) if all(flag in known for flag in flags.split())]
    results = {flags: site.type(f"{name} {rest} {flags}") for flags in tried}
    passed = [
        flags for flags, done in results.items() if APPROVED in done.err or NO_STEP in done.out
    ]
    least = next(iter(passed), NEVER)
    assert least == GUARDED[name, rest][STATES.index(state)], results
    if "--dry-run" in known:
        dry = site.type(f"{name} {rest} --dry-run")
        assert (dry.code == 0) == (least is not NEVER), dry
        assert least is NEVER or dry.out.startswith(results[least].out.partition(NO_STEP)[0])
    assert site.state() == before


@slow
class TestOnOneHost:
    """Single slips. Here the steps do run, on the host's directory."""

    @pytest.fixture(autouse=True)
    def _joined(self, site):
        site.set_up_host()

    @pytest.fixture
    def unverified(self, site, monkeypatch):
        """Some data has two copies, one of them on node 3. The other cannot be verified."""
        site.set_map(groups=((1, 3), (4, 2, 1)))
        verify = AsyncMock(side_effect=UnverifiedError("a block has rotted"))
        monkeypatch.setattr(LastCopies, "verify", verify)
        return verify

    def test_a_reset_erases_nothing_unverified_unless_the_loss_is_accepted(self, site, unverified):
        before = site.state()[0]
        assert "a block has rotted" in site.type("host reset --yes").err
        assert (site.state()[0], site.machine.changes) == (before, [])
        assert site.type("host reset --yes --accept-loss").code == 0

    @pytest.mark.parametrize("line", ["drive remove 3 --yes", "node remove 3 --yes"])
    def test_a_stopped_drive_is_not_given_up_unverified(self, site, unverified, line):
        site.set_map(down=(3,), groups=((1,), (4, 2, 1)))
        assert "systemctl start sheepfs-storaged@disk1" in site.type(line).err
        assert KEYS.wish(3) not in site.sheepctl.server.keys

    @pytest.mark.parametrize("has_failed", [True, False], ids=["failed", "pulled"])
    def test_a_dead_drive_is_removed_without_any_reading(self, site, unverified, has_failed):
        site.set_map(down=(3,), groups=((1,), (4, 2, 1)))
        if has_failed:
            site.sheepctl.put(KEYS.wish(3), NodeWish(3, failure="EIO", failure_of=3).encode())
        else:
            (site.machine.first_place / superblock.NAME).unlink()
        assert "[1/1] remove node 3" in site.type("node remove 3 --dry-run").out
        assert "] remove node 3" in site.type("drive remove 3 --dry-run").out.split("[1/")[1][:20]

    def test_a_removed_nodes_drive_is_not_used_again_unverified(self, site, unverified):
        site.store_node("disk2", 5)
        site.sheepctl.put(KEYS.wish(5), NodeWish(5, removed=True).encode())
        place = site.machine.first_place.with_name("disk2")
        assert "a block has rotted" in site.type(f"drive add {place} --yes").err
        assert host_plan.has_node(place)

    @pytest.mark.parametrize("line", ["drive add DISK2", "drive remove 3", "host reset"])
    def test_known_damage_keeps_a_drive_although_no_copy_is_lacking(self, site, monkeypatch, line):
        site.machine.reports[1] = {"unrepaired_blocks": 2}
        monkeypatch.setattr(trio, "run", run_without_waiting)
        site.set_map(down=(3,), groups=((1, 2, 4),))
        site.store_node("disk2", 5)
        site.sheepctl.put(KEYS.wish(5), NodeWish(5, removed=True).encode())
        place = site.machine.first_place.with_name("disk2")
        said = site.type(f"{line.replace('DISK2', str(place))} --yes").err
        assert "a rescue may need it: 2 corrupt blocks" in said
        assert host_plan.has_node(place)
        assert host_plan.has_node(site.machine.first_place)

    def test_a_host_does_not_release_a_stopped_drive_unverified(self, site):
        site.set_map(down=(3,), groups=((1, 2, 4),))
        assert "verify the data" in site.type("leave --dry-run").out

    @pytest.mark.parametrize(
        ("line", "ending"),
        [
            ("drive remove 3", "node drain 3 --undo"),
            ("node remove 3 --drain", "node drain 3 --undo"),
            ("leave", "host dismiss host3"),
        ],
    )
    def test_an_interrupted_drain_is_unfinished_work(self, site, monkeypatch, line, ending):
        monkeypatch.setattr(nodes, "_wait_empty", AsyncMock(side_effect=KeyboardInterrupt))
        assert site.type(f"{line} --yes").code == 130
        assert site.unfinished() == [f"sheepctl {line}"]
        assert site.type(ending).code == 0
        assert site.unfinished() == []

    def test_a_removal_that_has_nothing_left_to_do_ends_its_record(self, site, monkeypatch):
        monkeypatch.setattr(nodes, "_wait_empty", AsyncMock(side_effect=KeyboardInterrupt))
        site.type("node remove 4 --drain")
        site.set_map(groups=((1, 2, 3),), hosts=(1, 2, 3))
        assert site.type("node remove 4 --drain").code == 0
        assert site.unfinished() == []
        assert "there is no node 4" in site.type("node remove 4 --drain").err

    def test_the_removal_of_a_host_ends_its_unfinished_work(self, site, monkeypatch):
        site.enter("degraded")
        site.sheepctl.put(f"{KEYS.work}leave/host1", WorkRecord("host1", command="leave").encode())
        monkeypatch.setattr(host_remove, "remove", AsyncMock())  # It would wait for a leader.
        assert site.type("host remove host1 --yes").code == 0
        assert site.unfinished() == []

    def test_a_reset_keeps_what_sheepfs_did_not_write(self, site):
        exports = f"var/lib/sheepfs-metadata/{CLUSTER}"
        own = site.write(f"{exports}/000001-20270101T000000Z.json")
        kept = [site.write("var/lib/sheepfs/disk1/iso/debian.iso"), site.write(f"{exports}/mine")]
        assert "are kept: iso" in site.type("host reset --yes").out
        assert not any((own.exists(), host_plan.has_node(site.machine.first_place)))
        assert all(path.exists() for path in kept)

    def test_a_reset_counts_no_copy_on_a_node_that_has_just_died(self, site):
        site.machine.silent = {1, 2}
        assert "ONLY COPY of data of accounts.raw" in site.type("host reset --yes").out
        assert host_plan.has_node(site.machine.first_place)

    def test_a_member_that_differs_is_no_copy_of_the_metadata(self, site):
        members = site.sheepctl.server.members
        members[:2] = [member._replace(differs=True) for member in members[:2]]
        assert "ONLY COPY of the cluster's metadata" in site.type("host reset --yes").out

    def test_a_reset_after_a_purge_keeps_the_exports(self, site):
        for name in ("etc", "var"):
            shutil.rmtree(site.root / name)
        export = site.write(f"var/lib/sheepfs-metadata/{CLUSTER}/000001-20270101T000000Z.json")
        assert site.type("host reset --yes").code == 0
        assert export.exists()

    def test_a_person_is_asked_before_any_format(self, site, monkeypatch):
        monkeypatch.setattr(sys, "stdin", SimpleNamespace(isatty=lambda: True))
        monkeypatch.setattr("builtins.input", lambda _: "no")
        assert "nothing was changed" in site.type("drive add BLANK").err
        assert site.machine.changes == []

    def test_hosts_that_are_reset_at_once_keep_the_data(self, site):
        def others_stop_too(_):
            site.machine.silent = {1, 2, 3, 4}

        site.machine.answers["systemctl is-active"] = others_stop_too
        assert "nothing was erased" in site.type("host reset --yes").err
        assert [line.split()[1] for line in site.machine.changes] == ["stop", "start"]

    def test_a_yes_does_not_cover_what_has_failed_since_the_question(self, site, monkeypatch):
        def answer_late(_):
            site.machine.silent = {1, 2}
            return "yes"

        monkeypatch.setattr(sys, "stdin", SimpleNamespace(isatty=lambda: True))
        monkeypatch.setattr("builtins.input", answer_late)
        before = site.state()
        assert "more is at stake now" in site.type("host reset").err
        assert site.state() == before

    def test_without_settings_only_a_drive_that_has_left_is_spare(self, site):
        for name in ("etcd", "sheepfs"):
            (site.root / "etc/default" / name).unlink()
        next(site.root.rglob("*@disk1.service")).unlink()
        assert "--accept-loss" in site.type("host reset --yes").err
        (site.machine.first_place / node_files.RELEASED).touch()
        assert site.type("host reset --yes").code == 0
        assert not site.machine.first_place.exists()

    def test_a_plan_says_what_the_cluster_survives(self, site):
        said = site.type("leave --dry-run").out
        assert "All copies will then be on host1 and host2" in said
        assert "loss of host1 would stall disks" in said
        assert "loss of host1 or host2 would stop etcd" in said
        assert "survives the loss of any one" in site.type("drive replace 3 BLANK --dry-run").out

    def test_the_wrong_drive_is_not_advised_to_stop(self, site):
        site.set_map(down=(2,), groups=((1, 3),))
        site.sheepctl.put(KEYS.wish(2), NodeWish(2, failure="EIO", failure_of=2).encode())
        said = site.type("drive remove 3 --yes").err
        assert "Node 2 has failed: did you mean that one?" in said
        assert "stop the daemon" not in said

    def test_another_nodes_drive_is_no_replacement_unless_it_was_added_as_one(self, site):
        site.set_map(hosts=(1, 2, 3, 1, 3))
        site.store_node("disk2", 5)
        line = f"drive replace 3 {site.machine.first_place.with_name('disk2')} --dry-run"
        assert "is already node 5" in site.type(line).err
        site.write("etc/default/sheepfs-storaged-disk2", "# This drive replaces node 3.\n")
        assert site.type(line).code == 0

    @pytest.mark.parametrize("ending", [TerminalError, KeyboardInterrupt])
    def test_a_failed_addition_is_undone(self, site, ending):
        def start(*_):
            raise ending("it does not start")

        site.machine.answers["systemctl enable"] = start
        (drive := site.root / "second").mkdir()
        files, *_ = site.state()
        assert site.type(f"drive add {drive}").code != 0
        if ending is KeyboardInterrupt:
            assert site.unfinished() == [f"sheepctl drive add {drive}"]
            assert site.type(f"drive remove {drive}").code == 0
        assert (site.state()[0], site.unfinished()) == (files, [])
