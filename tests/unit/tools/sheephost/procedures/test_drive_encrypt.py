"""What `sheepctl drive encrypt` plans, refuses and resumes, on a made-up host.

tests/sim/test_drive_encrypt.py has real nodes, and tests/e2e/guests/test_encrypted_drives.py real
dm-crypt.
"""

import json
import subprocess
from contextlib import ExitStack
from dataclasses import replace
from itertools import count
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest
import trio

from e2e.soak import gate_cases, slow
from fakes.machine import FakeOperator
from fakes.memory_etcd import FakeEtcd
from fakes.sheepctl_bench import CLUSTER
from fakes.snapshot_taker import KEYS
from fakes.storage_host import UNIT, StorageHost, give_cluster_key, run_without_waiting
from sheepfs.admin.base.session import Address, Session
from sheepfs.admin.base.settings import ENCRYPTION
from sheepfs.admin.repair.last_copies import LastCopies, UnverifiedError
from sheepfs.core.clustermap import ClusterMap, Node, NodeState, PlacementGroup
from sheepfs.core.errors import TerminalError, UnreachableError
from sheepfs.core.racks import RackRecord
from sheepfs.core.records import NodeRecord, NodeWish
from sheepfs.core.security_records import EncryptionRecord
from sheepfs.metadata.catalog import Catalog
from sheepfs.metadata.etcd_identity import EtcdMember
from sheepfs.metadata.work_records import WorkRecord
from sheepfs.runtime import mountinfo
from sheepfs.runtime.feedback import SHOW_NOTE
from sheepfs.runtime.service import DEFAULT_ETCD
from sheephost.devices import encrypted_drives, luks
from sheephost.drives import host_disks, new_drive
from sheephost.drives.drive_sealing import Encryption, note_key
from sheephost.machine.locks import exclusively
from sheephost.procedures import drive_encrypt
from storaged.store import superblock

pytestmark = slow
PLAIN_DATA = b"what a VM has written"
WHERE = Address(DEFAULT_ETCD, "test")
DATA_OFFSET_BYTES = 80 << 20
"""The headers claim nearly all of the smallest drive that will do, so overwriting it is quick."""


class Site(StorageHost):
    """Hosts with one node each. This is host3, whose node 3 is on a plain drive.

    Attributes:
        changes_left: the command is interrupted after so many changes; negative for never.
        is_killed: the interruption is a kill, after which the command changes nothing at all.
        files: those of the drive's file system, by name; None if it has none.
        after_removal, while_filling: are called when node 3 is removed, and when node 9 has joined.
    """

    def __init__(self, sheepctl, root, hosts):
        super().__init__(root, sheepctl.server, "host3")
        self.sheepctl, sheepctl.machine = sheepctl, self
        self.changes_left, self.is_killed, self.reports = -1, False, {}
        self.after_removal = self.while_filling = lambda: None
        self.device, self.header, self.mounted = self.add_device("sdb"), None, [self.place]
        self.fill_device(PLAIN_DATA * 1000)
        self.files = self.superblock_of(3)
        self.show_files(self.place)
        self.running = 3
        self.write(self.fstab, f"UUID=plain {self.place} ext4 noatime,nofail 0 2\n")
        self.write(self.local_units.with_name("system-generators") / "systemd-cryptsetup-generator")
        self.write(self.sysfs / "module/dm_crypt")
        sheepctl.server.expire = lambda: None  # It needs trio, but the site also acts outside it.
        self.nodes, self.pools = {}, {3: (1, 2, 3)}
        for n in range(1, hosts + 1):
            self.join(n, f"host{n}", "none")
        sheepctl.server.members = [EtcdMember(f"host{n}", (f"h{n}",), True) for n in (1, 2, 3)]

    # The cluster.

    def publish(self):
        pools = {pool: (PlacementGroup(1, sync),) for pool, sync in self.pools.items()}
        self.put(KEYS.map, ClusterMap(1, CLUSTER, self.nodes, pools).encoded)

    def join(self, n, host, encryption):
        self.nodes[n] = Node(n, NodeState.ACTIVE, f"{host}:700{n}", n, host, 1.0)
        place = NodeRecord(n, f"u{n}", 0, host, str(self.place), str(self.place), UNIT)
        place = replace(place, device=str(self.device), serial=f"S{host}", encryption=encryption)
        self.put(KEYS.place(n), place.encode())
        self.set_state(n, NodeState.ACTIVE)

    def set_state(self, n, state):
        """Do what the leader does: a node that is down leaves its groups, and others fill them."""
        self.nodes[n] = replace(self.nodes[n], state=state)
        for pool, sync in self.pools.items():
            if state is NodeState.DOWN:
                self.pools[pool] = tuple(each for each in sync if each != n) or sync
            elif n not in sync and len(sync) < pool:
                self.pools[pool] = (*sync, n)
        self.publish()

    def lead(self, wish):
        if wish.removed:
            self.remove(wish.id)
        elif wish.draining:
            self.drain()

    def drain(self):
        self.set_state(3, NodeState.DRAINING)
        self.changed()
        self.pools = {p: tuple(4 if n == 3 else n for n in sync) for p, sync in self.pools.items()}
        self.publish()

    def remove(self, node):
        assert all(node not in sync for sync in self.pools.values())
        del self.nodes[node]
        self.publish()
        self.changed()
        self.after_removal()

    def before_commit(self):
        if self.is_dead:
            raise KeyboardInterrupt

    def open_client(self, where):
        """Only the copy of the metadata asks for one, and its failure is only a note."""
        self.while_filling()
        raise UnreachableError("no node takes a copy")

    async def ask(self, nodes, *_):
        said = {"total": 100, "free": 60, "heard": False}
        return {
            n.id: "no answer"
            if n.state is NodeState.DOWN
            else {**said, "incarnation": n.id, **self.reports.get(n.id, {})}
            for n in nodes
        }

    # The host.

    def changed(self):
        self.changes_left -= 1
        if self.changes_left == 0:
            raise KeyboardInterrupt

    @property
    def is_dead(self):
        return self.is_killed and self.changes_left == 0

    def superblock_of(self, node):
        return {
            superblock.NAME: superblock._encode(superblock.Superblock(CLUSTER, f"u{node}", node))
        }

    def show_files(self, directory):
        directory.mkdir(parents=True, exist_ok=True)
        for name, content in self.files.items():
            (directory / name).write_bytes(content)

    def fill_device(self, content):
        with self.device.open("wb") as file:
            file.seek(DATA_OFFSET_BYTES)
            file.write(content.ljust(4096, b"\0"))

    def identify_drive(self, path):
        return {"serial": "Shost3"}

    def execute(self, line, environment=None):
        """Stand in for all programs."""
        program, *words = line
        if self.is_dead:
            raise KeyboardInterrupt
        printed = self.answer(program, words)
        if printed == "":
            self.act(program, words)
        return subprocess.CompletedProcess(line, int(printed is None), printed or "", "")

    def answer(self, program, words):
        """Return what a program prints that changes nothing: None for a failure. Else empty."""
        if program == "wipefs":
            return "crypto_LUKS" if self.header else "ext4 sheepfs" if self.files else "\n"
        if program == "blkid":
            return "plain"
        if program == "findfs":
            uuid = self.header.uuid if self.header else self.files and "plain"
            return str(self.device) if words == [f"UUID={uuid}"] else None
        if words[0] == "is-active":
            return "\n" if self.running else None
        if words[0] == "list-units":
            return UNIT if self.running and words[-1] == UNIT else "\n"
        return ""

    def act(self, program, words):
        verb, path = words[0], Path(words[-1])
        if program == "mount":
            self.mounted.append(path)
            self.show_files(path)
        elif program == "umount":
            self.mounted.remove(path)
            for file in path.iterdir():
                file.unlink()
        elif program == "mkfs.ext4":
            self.files = {}
        elif verb in ("stop", "disable"):
            if self.running in self.nodes:
                self.set_state(self.running, NodeState.DOWN)
            self.running = 0
            if verb == "disable":
                self.link.unlink()
        elif verb == "start" and 3 in self.nodes:
            self.running = 3
            self.set_state(3, NodeState.ACTIVE)
        elif verb == "enable":
            self.link.touch()
            self.running, self.files = 9, self.superblock_of(9)
            self.show_files(self.place)
            self.join(9, "host3", self.header.uuid.replace("-", ""))
        if not path.name.startswith("sheepctl-"):  # Such a mount only reads the drive.
            self.changed()

    def execute_apart(self, line, given, patience_s):
        """Stand in for cryptsetup, which accepts any key."""
        verb, printed = line[1], ""
        options = dict(word[2:].split("=") for word in line if word[:2] == "--" and "=" in word)
        if self.is_dead:
            raise KeyboardInterrupt
        if verb == "luksDump":
            printed = self.dump_metadata() if "--dump-json-metadata" in line else self.dump_header()
        elif verb == "luksFormat":
            self.create(options["uuid"], options["label"], options["subsystem"])
        elif verb == "config":
            self.change_header(subsystem=options["subsystem"])
        elif verb == "token":
            tokens = self.header.tokens
            self.change_header(tokens={**tokens, len(tokens): json.loads(given)})
        return subprocess.CompletedProcess(line, 0, printed, "")

    def dump_header(self):
        uuid, label, subsystem = self.header.uuid, self.header.label, self.header.subsystem
        return f"Version: 2\nUUID: {uuid}\nLabel: {label}\nSubsystem: {subsystem}\n"

    def dump_metadata(self):
        segments = {0: {"offset": DATA_OFFSET_BYTES}}
        return json.dumps({"segments": segments, "tokens": self.header.tokens, "keyslots": [0]})

    def create(self, uuid, label, subsystem):
        assert not any((3 in self.nodes, self.mounted, self.running))
        self.header = self.files = None
        self.changed()
        self.header = luks.Header(uuid, label, subsystem)
        self.changed()

    def change_header(self, **changes):
        self.header = replace(self.header, **changes)
        self.changed()

    def mounts(self):
        number, source = self.device_number(self.device), str(self.device)
        return [mountinfo.Mount(path, number, "/", "ext4", False, source) for path in self.mounted]

    # The test's side.

    def in_session(self, work, **options):
        async def run():
            async with self.open_session(WHERE) as session:
                return await work(session, **options)

        return trio.run(run)

    def encrypt(self, on_note):
        """Run the procedure on node 3, and react to what it waits for."""

        async def run():
            SHOW_NOTE.set(lambda text: text.startswith("waiting") and on_note(text))
            return await drive_encrypt.encrypt_drive(self, FakeOperator(), WHERE, "3")

        return trio.run(run)

    @property
    def turn(self):
        return WorkRecord.decode(self.sheepctl.server.keys[KEYS.restart_turn].value)

    def assert_converted(self):
        assert (self.header.subsystem, self.running, self.mounted) == ("", 9, [self.place])
        with self.device.open("rb") as file:
            file.seek(DATA_OFFSET_BYTES)
            assert PLAIN_DATA not in file.read()
        assert 3 not in self.nodes
        assert all(len(sync) == pool for pool, sync in self.pools.items())
        (line,) = self.fstab.read_text().splitlines()
        assert line.startswith(f"{self.mapper}/sheepfs-{self.header.uuid} {self.place} ")
        assert KEYS.restart_turn not in self.sheepctl.server.keys

    def refusal(self, line="drive encrypt 3 --yes"):
        """Return why a command fails, which must change nothing."""
        before = self.sheepctl.server.revision, self.changes_left
        done = self.sheepctl(line)
        assert done.code in (1, 2), done
        assert (self.sheepctl.server.revision, self.changes_left) == before
        return done.err


@pytest.fixture
def cluster_key(sheepctl, tmp_path):
    return give_cluster_key(sheepctl.server, tmp_path / "certificate")


@pytest.fixture
def make_site(sheepctl, cluster_key, tmp_path, monkeypatch):
    numbers, first_keys = count(), dict(sheepctl.server.keys)
    monkeypatch.setattr(trio, "run", run_without_waiting)

    def make_site(hosts=3):
        sheepctl.server.keys = dict(first_keys)
        site = Site(sheepctl, tmp_path / str(next(numbers)), hosts)
        site.certificate = tmp_path / "certificate"
        site.in_session(note_key, requires=True)
        monkeypatch.setattr(Session, "ask", site.ask)
        return site

    return make_site


@pytest.fixture
def site(make_site):
    return make_site()


def test_three_hosts_are_told_that_a_copy_is_missing_meanwhile(site, sheepctl):
    said = sheepctl.good("drive encrypt 3 --dry-run").out
    assert f"FORMAT {site.device}" in said
    assert "ONE COPY FEWER" in said
    assert "add --yes" in site.refusal("drive encrypt 3")
    assert "is now node 9" in sheepctl.good("drive encrypt 3 --yes").out
    site.assert_converted()


def test_with_two_copies_the_plan_names_the_host_that_has_the_last_one(make_site, sheepctl):
    site = make_site()
    del site.nodes[1]
    site.pools = {2: (2, 3)}
    site.publish()
    assert "the loss of host2 would lose data" in sheepctl.good("drive encrypt 3 --dry-run").out


def test_the_data_moves_first_if_there_is_room_even_with_one_copy(make_site, sheepctl):
    site = make_site(hosts=4)
    site.pools[1] = (3,)
    site.publish()
    done = sheepctl("drive encrypt 3 --yes --json").json
    assert done["steps"][1] == "move the data of node 3 to other drives"
    assert (done["node"], done["new_node"]) == (3, 9)
    site.assert_converted()


def test_the_data_does_not_move_first_if_it_would_fill_the_others(make_site, sheepctl):
    site = make_site(hosts=4)
    site.reports = {n: {"free": 15, "used": 85} for n in site.nodes}
    assert "ONE COPY FEWER" in sheepctl.good("drive encrypt 3 --dry-run").out


def test_a_disk_with_one_copy_is_not_given_up(site, sheepctl):
    trio.run(Catalog(FakeEtcd(sheepctl.server), KEYS).vdis.create, "scratch.raw", 1 << 20, 1)
    site.pools[1] = (3,)
    site.publish()
    assert "has the only copy of data of scratch.raw" in site.refusal()


@pytest.mark.parametrize(
    ("state", "reason"),
    [(NodeState.DOWN, "has the state down"), (NodeState.RECOVERING, "node 2 is recovering")],
)
@pytest.mark.parametrize("hosts", [3, 4])
def test_all_other_nodes_must_be_well(make_site, hosts, state, reason):
    site = make_site(hosts)
    site.set_state(2, state)
    assert reason in site.refusal()


def test_damage_elsewhere_must_be_repaired_first(site):
    site.reports[1] = {"unrepaired_blocks": 2}
    assert "2 corrupt blocks" in site.refusal()


def test_the_plan_says_that_the_quarantine_is_erased(site, sheepctl):
    site.reports[3] = {"quarantined": 5}
    assert "5 objects in its quarantine" in sheepctl.good("drive encrypt 3 --dry-run").out


def test_a_removed_nodes_drive_is_kept_if_data_was_lost_meanwhile(site, sheepctl):
    site.after_removal = lambda: site.reports.update({1: {"unrepaired_blocks": 2}})
    assert "a rescue may need it" in sheepctl("drive encrypt 3 --yes").err
    assert "a rescue may need it" in site.refusal()
    assert site.files == site.superblock_of(3)
    site.reports.clear()
    sheepctl.good("drive encrypt 3 --yes")
    site.assert_converted()


@pytest.mark.parametrize("passing", [0, 1, 2], ids=["running", "stopped", "removed"])
def test_the_drive_is_kept_if_other_copies_cannot_be_verified(site, sheepctl, monkeypatch, passing):
    outcomes = [*[None] * passing, UnverifiedError("a block has rotted")]
    monkeypatch.setattr(LastCopies, "verify", AsyncMock(side_effect=outcomes))
    assert "rotted. The drive is not erased" in sheepctl("drive encrypt 3 --yes").err
    assert site.files == site.superblock_of(3)
    assert site.running == (0 if passing == 2 else 3)
    assert (KEYS.restart_turn in sheepctl.server.keys) == (passing == 2)


def test_a_run_that_has_changed_nothing_frees_the_turn(site, sheepctl, monkeypatch):
    monkeypatch.setattr(LastCopies, "verify", AsyncMock(side_effect=KeyboardInterrupt))
    assert sheepctl("drive encrypt 3 --yes").code == 130
    assert KEYS.restart_turn not in sheepctl.server.keys


def test_a_refusal_frees_the_turn_of_a_killed_run_that_had_changed_nothing(site, sheepctl):
    killed = WorkRecord("host3", machine="node 3", command="drive encrypt")
    site.put(KEYS.restart_turn, killed.encode())
    site.set_state(2, NodeState.DOWN)
    site.refusal("drive encrypt 3 --dry-run")
    with exclusively(site.encrypt_lock):
        site.refusal()
    assert "has the state down" in sheepctl("drive encrypt 3 --yes").err
    assert KEYS.restart_turn not in sheepctl.server.keys


def test_damage_that_shows_while_the_drive_is_filled_is_no_success(site, sheepctl):
    site.while_filling = lambda: site.reports.update({1: {"unrepaired_blocks": 2}})
    done = sheepctl("drive encrypt 3 --yes")
    assert (done.code, "2 corrupt blocks" in done.err) == (1, True)


def test_a_refill_that_is_stuck_stays_unfinished(site):
    site.while_filling = lambda: site.set_state(9, NodeState.RECOVERING)
    with pytest.raises(TerminalError, match="node 9 is recovering, and nothing"):
        site.encrypt(lambda _: trio.lowlevel.current_clock().jump(drive_encrypt.NO_PROGRESS_S))
    assert "node 9 is recovering" in site.turn.failure


def test_a_conversion_that_was_left_unfinished_on_another_host_comes_first(site):
    del site.nodes[2]
    site.pools = {3: (1, 3)}
    site.publish()
    assert "lack copies already" in site.refusal()
    site.set_state(3, NodeState.DOWN)
    assert f"still has its data: systemctl start {UNIT}" in site.refusal()


@pytest.mark.parametrize("command", ["drive encrypt", "host restart"])
@pytest.mark.parametrize("host", ["host1", "host3"])
def test_one_command_has_the_turn(site, host, command):
    site.put(KEYS.restart_turn, WorkRecord(host, machine="node 1", command=command).encode())
    assert f"`sheepctl {command}` on {host} has not finished" in site.refusal()


def test_a_second_run_for_the_same_drive_leaves_the_first_alone(site):
    with exclusively(site.encrypt_lock):
        assert "running on this host already" in site.refusal()


def test_it_waits_for_another_command_that_changes_the_host(site):
    with ExitStack() as other:
        other.enter_context(exclusively(site.setup_lock))
        waits = Mock(side_effect=lambda _: other.close())
        assert site.encrypt(waits).new_node == 9
    waits.assert_called_once()


def test_ctrl_c_ends_the_overwriting_at_once(site, sheepctl, monkeypatch):
    monkeypatch.setattr(trio.from_thread, "check_cancelled", Mock(side_effect=KeyboardInterrupt))
    assert sheepctl("drive encrypt 3 --yes").code == 130
    assert site.header.subsystem == encrypted_drives.UNWIPED


@pytest.fixture
def _half_converted(site, sheepctl, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(trio.from_thread, "check_cancelled", Mock(side_effect=KeyboardInterrupt))
        assert sheepctl("drive encrypt 3 --yes").code == 130
    assert "`sheepctl drive encrypt 3` on host3" in " ".join(sheepctl("cluster status").out.split())


@pytest.mark.usefixtures("_half_converted")
def test_a_failed_addition_does_not_forget_a_half_converted_drive(site, sheepctl, monkeypatch):
    monkeypatch.setattr(trio.from_thread, "check_cancelled", Mock(side_effect=TerminalError("EIO")))
    for _ in range(2):
        assert "EIO" in sheepctl(f"drive add {site.device} --yes").err
        assert "`sheepctl drive add " in " ".join(sheepctl("cluster status").out.split())


@pytest.mark.usefixtures("_half_converted")
@pytest.mark.parametrize("line", ["drive remove 3 --yes", "drive add DEVICE --yes"])
def test_other_uses_of_a_half_converted_drive_end_its_conversion(site, sheepctl, line):
    sheepctl.good(line.replace("DEVICE", str(site.device)))
    assert not [key for key in sheepctl.server.keys if key.startswith(KEYS.reserved)]


def test_only_a_working_drive_with_nothing_else_on_it_is_erased(site):
    assert "is in host2" in site.refusal("drive encrypt 2 --yes")
    site.files["debian.iso"] = b""
    assert "has other files (debian.iso)" in site.refusal()
    site.files = site.superblock_of(3)
    site.mounted.append(site.root / "elsewhere")
    assert "is also mounted at" in site.refusal()
    site.files = site.superblock_of(2)
    assert "drive replace 3 DEVICE" in site.refusal()
    site.set_state(3, NodeState.DOWN)
    site.put(KEYS.wish(3), NodeWish(3, failure="EIO", failure_of=3).encode())
    assert "is broken" in site.refusal()


def test_encryption_must_be_on(site):
    site.put(KEYS.setting(ENCRYPTION.name), EncryptionRecord().encode())
    assert "cluster security --encrypt" in site.refusal()


def test_the_new_node_keeps_the_class_the_rack_and_the_daemons_settings(site, sheepctl):
    site.put(KEYS.wish(3), NodeWish(3, weight=2.0, device_class="hdd").encode())
    site.put(f"{KEYS.racks}3", RackRecord(3, wanted="east").encode())
    host_disks.settings_of(site, site.place).write_text("STORAGED_OPTIONS=--metrics :9700\n")
    assert "weight of 2 is not kept" in sheepctl.good("drive encrypt 3 --yes").out
    assert "--metrics :9700 --class hdd" in host_disks.settings_of(site, site.place).read_text()
    assert NodeWish.decode(sheepctl.server.keys[KEYS.wish(9)].value).device_class == "hdd"
    assert RackRecord.decode(sheepctl.server.keys[f"{KEYS.racks}9"].value).rack == "east"


@pytest.mark.parametrize("is_taken", [False, True])
def test_the_new_node_keeps_the_default_port_or_says_that_it_does_not(site, sheepctl, is_taken):
    site.link.with_name("sheepfs-storaged@disk2.service").touch()
    if not is_taken:
        site.write(
            site.settings_dir / "sheepfs-storaged-disk2", "STORAGED_OPTIONS=--listen :7001\n"
        )
    said = sheepctl.good("drive encrypt 3 --yes").err
    assert host_disks.settings_of(site, site.place).exists() == ("another port" in said) == is_taken


@pytest.mark.parametrize("is_saved", [False, True])
def test_an_unsaved_cluster_key_is_named_before_and_after(site, sheepctl, cluster_key, is_saved):
    if is_saved:
        site.in_session(note_key, saved=cluster_key)
    done = sheepctl.good("drive encrypt 3 --yes")
    for said in done.out, done.err:
        assert ("cluster key --saved FILE" in said) != is_saved


@pytest.mark.parametrize(
    ("is_degraded", "has_disks", "content", "is_sampled"),
    [
        (True, True, b"", True),
        (True, False, b"", False),
        (False, True, b"", False),
        (True, True, PLAIN_DATA, False),
    ],
)
def test_a_rebuild_does_not_wait_for_the_check_of_a_blank_drive(
    site, sheepctl, monkeypatch, is_degraded, has_disks, content, is_sampled
):
    async def plan(session):
        is_urgent = await new_drive.lacks_copies(session)
        return await new_drive.plan_drive(
            site, site.device, site.place, CLUSTER, (), Encryption(True), is_urgent=is_urgent
        )

    if has_disks:
        trio.run(Catalog(FakeEtcd(sheepctl.server), KEYS).vdis.create, "vm.raw", 1 << 20, 3)
    site.set_state(3, NodeState.DOWN)
    del site.nodes[3]
    site.pools = {3 if is_degraded else 2: (1, 2)}
    site.publish()
    site.files, site.mounted, site.running = None, [], 0
    site.fill_device(content)
    monkeypatch.setattr(trio.from_thread, "check_cancelled", overwrites_a_piece := Mock())
    planned = site.in_session(plan)
    (encrypt,) = new_drive.before_mount(site, site.device, planned, Encryption(True))
    trio.run(encrypt.do)
    assert ("old plain data may remain" in planned.notes[0]) == is_sampled
    assert (site.header.subsystem == encrypted_drives.SAMPLED) == is_sampled
    assert overwrites_a_piece.called != is_sampled


def test_it_is_not_done_until_the_new_node_has_its_data(site):
    def finish_on_note(text):
        assert text == "waiting: node 9 is recovering"
        site.set_state(9, NodeState.ACTIVE)

    site.while_filling = lambda: site.set_state(9, NodeState.RECOVERING)
    site.encrypt(finish_on_note)
    assert site.nodes[9].state is NodeState.ACTIVE


def test_a_converted_drive_is_not_erased_again_under_any_of_its_names(site, sheepctl):
    sheepctl.good("drive encrypt 3 --yes")
    before = site.changes_left
    for name in (3, 9, site.device, site.place, "Shost3"):
        assert "is now node 9" in sheepctl.good(f"drive encrypt {name}").out
    assert site.changes_left == before
    site.join(5, "host3", "ab" * 16)
    assert "encrypted already" in sheepctl.good("drive encrypt 5").out


@gate_cases("no room-kill", "drained-Ctrl-C")
@pytest.mark.parametrize("is_killed", [False, True], ids=["Ctrl-C", "kill"])
@pytest.mark.parametrize("hosts", [3, 4], ids=["no room", "drained"])
def test_a_second_run_finishes_after_each_change(make_site, sheepctl, hosts, is_killed):
    for changes in count(1):
        site = make_site(hosts)
        site.changes_left, site.is_killed = changes, is_killed
        if (done := sheepctl("drive encrypt 3 --yes")).code == 0:
            break
        assert done.code == 130, done
        is_as_before = site.running == 3 and KEYS.wish(3) not in sheepctl.server.keys
        if is_as_before and not is_killed:
            assert KEYS.restart_turn not in sheepctl.server.keys
        else:
            assert site.turn.command_line == "sheepctl drive encrypt 3"
        if not is_killed:
            assert 3 not in site.nodes or site.running == 3
        site.changes_left = -1
        sheepctl.good("drive encrypt 3 --yes")
        site.assert_converted()
    assert changes > 12
