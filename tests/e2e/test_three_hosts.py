"""The README's "Three hosts", as it stands there, with a virtual machine on one of them.

First all hosts power off, and lose power. Then one host dies, another one comes, one leaves for
good and joins again. The virtual machine goes on. Its QEMU is this machine's: it has the file open
in the mount of its host, so that the hosts need not install one.
"""

from __future__ import annotations

import json
import os
import shutil
import threading
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from e2e import debian_hosts, partition
from e2e.committing import DATABASES, Machine
from e2e.debian_hosts import System
from e2e.guest import build_guest, control, missing_for_guest
from e2e.mounted_cluster import run
from e2e.power_cycles import PATIENCE_S, Writer, lose_power, power_off_in_order, power_on
from e2e.soak import always_or_at_full_length, in_soak
from e2e.three_hosts import (
    GROUPS,
    NAMES,
    SETTLE_S,
    SUITES,
    Steps,
    installed,
    made_of,
    read_steps,
    status,
    typed,
    wait_healthy,
)
from harness.scratch import SCRATCH
from sheepctl.quickstart.processes import wait_for
from sheepfs.core.records import Rotation
from sheepfs.identity.credentials import TOKEN

SPARE = "host4"
"""Comes when another one is to go."""
GUESTS = "host5"
"""Runs VMs, and keeps no data."""
LONGEST_WAIT_S = 10.0
COMMITS = 5


@pytest.fixture
def steps() -> Steps:
    return read_steps()


@pytest.fixture(scope="module", params=always_or_at_full_length(SUITES[:1], SUITES[1:]))
def trees(request: pytest.FixtureRequest) -> Iterator[list[Path]]:
    """What all hosts have in common."""
    if reason := debian_hosts.missing() or partition.missing() or missing_for_guest():
        pytest.skip(reason)
    directory = Path(SCRATCH, f"sheepfs-installed-{os.getpid()}")
    try:
        yield installed(read_steps(), request.param, directory)
    finally:
        shutil.rmtree(directory, ignore_errors=True)


@pytest.fixture
def systems(trees: list[Path]) -> Iterator[list[System]]:
    """Five hosts on which the README's first command was typed."""
    with made_of(trees, (*NAMES, SPARE, GUESTS)) as made:
        yield made


@pytest.fixture
def loop_device(tmp_path: Path) -> Iterator[Path]:
    """An empty block device."""
    image = tmp_path / "disk.img"
    with image.open("wb") as file:
        file.truncate(2 << 30)
    device = run("losetup", "--find", "--show", image).strip()
    yield Path(device)
    run("losetup", "--detach", device)


def set_up(systems: list[System], steps: Steps) -> None:
    """Do the README's numbered steps: one more command for each host."""
    first, second, third, guests = systems
    join = typed(first, steps.init).splitlines()[-1]
    for system in (second, third):
        typed(system, join)
    typed(guests, first.type("sheepctl cluster token --no-storage"))


@contextmanager
def longest_waits_s(machine: Machine) -> Iterator[dict[str, float]]:
    """Measure how long each database of a guest waits for a commit, at most, in the block."""
    longest = dict.fromkeys(DATABASES, 0.0)
    is_over = threading.Event()

    def watch() -> None:
        seen = machine.commits()
        since = dict.fromkeys(DATABASES, time.monotonic())
        while not is_over.wait(0.05):
            now, commits = time.monotonic(), machine.commits()
            for name in DATABASES:
                longest[name] = max(longest[name], now - since[name])
                if commits[name] > seen[name]:
                    since[name] = now
            seen = commits

    thread = threading.Thread(target=watch)
    thread.start()
    try:
        yield longest
        assert not machine.wait_commits(COMMITS), "a database met an error"
    finally:
        is_over.set()
        thread.join()


@contextmanager
def paused(machine: Machine) -> Iterator[None]:
    """Stop a guest in the block: it takes a processor that five hosts need to be set up."""
    control(machine.qemu.monitor, "stop")
    yield
    control(machine.qemu.monitor, "cont")


def renew(system: System) -> None:
    """Have a host's own service renew its certificate, as it does once a third is left."""
    until = "sheepctl identity show --json"
    before = json.loads(system.type(until))["until"]
    system.type(
        "mkdir -p /run/systemd/system/sheepfs-upkeep.service.d;"
        " line=$(systemctl cat sheepfs-upkeep | grep ^ExecStart=);"
        r' printf "[Service]\nExecStart=\n%s --renew\n" "$line"'
        " >/run/systemd/system/sheepfs-upkeep.service.d/now.conf;"
        " systemctl daemon-reload; systemctl start sheepfs-upkeep"
    )
    assert json.loads(system.type(until))["until"] > before


def rotate(systems: Sequence[System]) -> None:
    """Have another authority take over, by what hosts do each day; their etcd is restarted."""
    first = systems[0]

    def look(begin: str = "") -> dict[str, Any]:
        first.type(f"sheepctl identity rotate --json {begin} >/root/rotation.json")
        found: dict[str, Any] = json.loads(first.path("/root/rotation.json").read_text())
        return found

    restarted = "systemctl show etcd --property=ActiveEnterTimestampMonotonic"
    before = [system.type(restarted) for system in systems]
    for who in look("--begin")["behind"]:
        if who["name"] == TOKEN:
            first.type(f"sheepctl identity revoke {who['id']}")
    for _ in Rotation:
        for system in systems:
            typed(system, "systemctl start sheepfs-upkeep")
    found = look()
    assert (found["step"], found["behind"]) == (None, [])
    (authority,) = found["authorities"]
    for system, time_before in zip(systems, before, strict=True):
        assert json.loads(system.type("sheepctl identity show --json"))["authority"] == authority
        has_etcd = bool(system.type("grep TRUSTED_CA_FILE /etc/default/etcd || true"))
        assert (system.type(restarted) != time_before) is has_etcd


def known_hosts(system: System) -> dict[str, bool]:
    """Return the hosts of the cluster, and whether they keep metadata."""
    found = json.loads(system.type("sheepctl host list --json"))
    return {host["name"]: host["keeps_metadata"] for host in found}


def test_the_steps_are_those_that_are_tried() -> None:
    assert read_steps().install.startswith("apt")


def found_cluster(systems: list[System], steps: Steps) -> None:
    power_on(systems)
    systems[0].type(f"echo STORAGED_OPTIONS=--pgs={GROUPS} >/etc/default/sheepfs-storaged-disk1")
    set_up(systems, steps)
    wait_healthy(systems[1], steps)
    *with_metadata, guests = systems
    for system in with_metadata:
        check_exports(system)
    guests.type("! systemctl is-enabled sheepfs-export.timer")


def check_exports(system: System) -> None:
    """The timer runs, and its service gets through its sandbox and etcd's authentication."""
    system.type("systemctl is-enabled sheepfs-export.timer")
    system.type("systemctl is-active sheepfs-export.timer && systemctl start sheepfs-export")
    newest = system.type("cat $(ls /var/lib/sheepfs-metadata/*/*.json | tail -1)")
    assert json.loads(json.loads(newest)["keys"]["settings/exports"])["since"]


@in_soak
def test_hosts_are_set_up_and_keep_all_commits_through_power_cycles(systems, steps):
    *storage, _, guests = systems
    found_cluster([*storage, guests], steps)
    cycle_power(storage, guests, steps)


@in_soak
def test_hosts_die_leave_and_join_under_a_virtual_machine(
    systems: list[System], steps: Steps, tmp_path: Path, record_stall
) -> None:
    first, second, third, spare, guests = systems
    found_cluster([first, second, third, guests], steps)
    for system in (first, guests):
        renew(system)
    rotate([first, second, third, guests])
    third.type("sheepctl vdi create vm1 256M")
    machine = Machine(build_guest(tmp_path / "guest"), third.path("/mnt/vdis/vm1.raw"), tmp_path)
    try:
        machine.boot()
        machine.wait_commits(COMMITS)
        die(first, machine, record_stall)
        assert [node["answers"] for node in status(second, steps)["nodes"]].count(True) == 2
        first.boot()
        wait_healthy(first, steps)
        leave(first, spare, machine, steps, record_stall)
        assert known_hosts(third) == {"host2": True, "host3": True, "host4": True}
        typed(guests, "sheepctl leave --json")
        names = {who["name"] for who in json.loads(third.type("sheepctl identity list --json"))}
        assert not {"host1", GUESTS} & names
        third.type("systemctl start sheepfs-upkeep")
        assert "10.0.0.1:" not in third.type("grep ^SHEEPFS_ETCD= /etc/default/sheepfs")
        with paused(machine):
            come_back(first, second, third, steps)
        assert known_hosts(third) == {"host1": True, "host3": True, "host4": True}
        assert not machine.wait_commits(COMMITS)
        machine.kill()
        machine.boot()
    finally:
        machine.kill()


def cycle_power(storage: Sequence[System], guests: System, steps: Steps) -> None:
    """Power all hosts off in order, then cut their power: each time all commits are there."""
    writers = [Writer(storage[2], "libvirt-guests"), Writer(guests, "pve-guests")]

    def wait_well() -> None:
        for writer in writers:
            writer.wait_commits()
        wait_healthy(storage[0], steps)

    wait_well()
    power_off_in_order([*storage, guests], writers)
    power_on([*storage, guests])
    wait_well()
    guests.switch_off()
    lose_power(storage)
    guests.boot()
    wait_well()
    misspell_a_mount_option(writers[1])
    for writer in writers:
        writer.remove()


def misspell_a_mount_option(writer: Writer) -> None:
    """The old process of the mount serves until the mistake is corrected."""
    system, unit = writer.system, "sheepfs-mount@mnt-vdis"
    system.type("echo 'MOUNT_OPTIONS=--cahce writethrough # safer' >>/etc/default/sheepfs")
    assert "--cahce" in system.type("! sheepctl host check-settings 2>&1")
    system.type(f"! systemctl restart {unit}")
    writer.wait_commits()
    system.type("sed -i s/cahce/cache/ /etc/default/sheepfs; sheepctl host check-settings")
    state = f"systemctl is-active {unit} || true"
    wait_for(lambda: system.type(state).strip() == "active", PATIENCE_S, "the next process")
    writer.wait_commits()


@in_soak
def test_any_one_of_two_hosts_and_a_witness_may_die(
    systems: list[System], steps: Steps, loop_device: Path
) -> None:
    first, second, witness = systems[:3]
    power_on([first, second, witness])
    join = typed(first, f"{steps.init} --etcd-port 12379 --etcd-peer-port 12400").splitlines()[-1]
    typed(second, join)
    without_storage = first.type("sheepctl cluster token --no-storage").strip()
    assert "--witness" in witness.type(f"! {without_storage} 2>&1")
    typed(witness, f"{join} --witness")
    check_exports(witness)
    assert known_hosts(witness) == dict.fromkeys(NAMES, True)
    assert "10.0.0.3:12400" in witness.type("ss -ltn")
    units = "systemctl list-units --plain --no-legend 'sheepfs-storaged@*' 'sheepfs-mount@*'"
    assert witness.type(units) == ""
    writers = [Writer(system, "libvirt-guests", copies=2) for system in (first, second)]
    for system in (first, second, witness):
        wait_healthy(first, steps, nodes=2)
        system.switch_off()
        for writer in writers:
            if writer.system is not system:
                writer.wait_commits()
        system.boot()
    wait_healthy(first, steps, nodes=2)
    change_address(second, "10.0.0.12", [first, witness])
    writers[1].wait_commits()
    wait_healthy(first, steps, nodes=2)
    # The others can do without it, so it does not wait for their guests.
    second.shut_down()
    wait_for(second.has_ended, PATIENCE_S, "a host that nobody needs to power off")
    writers[0].wait_commits()
    add_disk(first, loop_device, steps)


def change_address(system: System, address: str, others: Sequence[System]) -> None:
    """Move a host that keeps metadata, as docs/operation/hosts.md says."""
    former = system.take_address().partition("/")[0]
    system.give_address(f"{address}/24")
    typed(system, f"{others[0].type('sheepctl cluster token').strip()} --replaces {former}")
    for other in others:
        assert address in other.type("sheepctl host upkeep")
    found = json.loads(system.type("sheepctl host list --json"))
    assert any(host["address"] == address and host["keeps_metadata"] for host in found)


def add_disk(system: System, device: Path, steps: Steps) -> None:
    """Give a host one of this machine's block devices; the second command changes nothing."""
    found = device.stat()
    os.mknod(system.path("/dev/sdc"), found.st_mode, found.st_rdev)
    typed(system, "sheepctl host add-disk /dev/sdc")
    assert system.type("sheepctl host add-disk /dev/sdc").count(": is done") == 3
    assert system.path("/var/lib/sheepfs/disk2").stat().st_dev == found.st_rdev

    def serving() -> int:
        nodes = status(system, steps)["nodes"]
        return sum(node["zone"] == system.name and node["answers"] for node in nodes)

    wait_for(lambda: serving() == 2, SETTLE_S, "the new disk to be a node")


def die(system: System, machine: Machine, record_stall) -> None:
    """Switch a host off; the virtual machine on another one hardly waits."""
    with longest_waits_s(machine) as longest:
        system.switch_off()
        off = time.monotonic()
        wait_for(lambda: time.monotonic() > off + 20, 60, "20 s without the host")
    record_stall("a commit while a host dies", max(longest.values()), LONGEST_WAIT_S)


def leave(system: System, heir: System, machine: Machine, steps: Steps, record_stall) -> None:
    """Have a host leave for good, once another one has what it is needed for."""
    with paused(machine):
        assert "nowhere to go" in system.type("! sheepctl leave 2>&1")
        heir.boot()
        join = system.type("sheepctl cluster token").strip()
        typed(heir, join)
        advice = f"type it on {heir.name} with --replaces 10.0.0.1"
        refused = "! sheepctl leave 2>&1"
        wait_for(lambda: advice in system.type(refused), 60, "only metadata to be in the way")
        typed(heir, f"{join} --replaces 10.0.0.1")
        check_exports(heir)
    with longest_waits_s(machine) as longest:
        typed(system, "sheepctl leave")
    record_stall("a commit while a host leaves", max(longest.values()), LONGEST_WAIT_S)
    wait_healthy(heir, steps)
    assert "has left" in system.type("! sheepctl leave 2>&1")
    services = "systemctl list-units --plain --no-legend --state=active,failed 'sheepfs-*' etcd"
    assert system.type(services) == ""


def come_back(system: System, dead: System, other: System, steps: Steps) -> None:
    """Have a host that left join again, in the place of one that is dead."""
    dead.switch_off()
    (node,) = [each["node"] for each in status(other, steps)["nodes"] if each["zone"] == dead.name]
    wait_for(lambda: "down" in other.type(f"sheepctl node info {node}"), 60, "the node to be out")
    other.type(f"sheepctl node remove {node}")
    system.type("rm -r /var/lib/sheepfs/disk1/*")
    typed(system, f"{other.type('sheepctl cluster token').strip()} --replaces 10.0.0.2")
    wait_healthy(system, steps)
