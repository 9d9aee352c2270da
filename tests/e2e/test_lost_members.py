"""The runbooks for a lost etcd and a dead host, on booted hosts. Run with -s to see their output.

A guest on host3 commits throughout. After each repair it verifies all its commits, and each host
reads a disk and its snapshot.
"""

from __future__ import annotations

import json
import os
import shutil
from pathlib import Path

import pytest

from e2e import debian_hosts, partition
from e2e.administrator import refused, wait_until
from e2e.empty_hosts import empty_hosts
from e2e.power_cycles import Writer, power_on
from e2e.soak import in_soak
from e2e.test_host_jobs import GUEST, assert_well
from e2e.three_hosts import installed, read_steps, typed, wait_healthy
from harness.scratch import SCRATCH

pytestmark = in_soak

REJOIN = "sheepctl metadata rejoin"
RECOVER = "sheepctl metadata recover"
MEMBER = "/var/lib/etcd/default/member"
FILES = "/mnt/vdis/vm1.raw /mnt/vdis/vm1@before.raw"


@pytest.fixture(scope="module")
def trees():
    if reason := debian_hosts.missing() or partition.missing():
        pytest.skip(reason)
    directory = Path(SCRATCH, f"sheepfs-lost-members-{os.getpid()}")
    try:
        yield installed(read_steps(), "bookworm", directory)
    finally:
        shutil.rmtree(directory, ignore_errors=True)


@pytest.fixture
def site(trees):
    """A cluster of three hosts, and a spare host that is off."""
    with empty_hosts(trees, ("host1", "host2", "host3", "host4")) as site:
        first, *others, _ = site.systems.values()
        power_on([first, *others])
        first.type("echo STORAGED_OPTIONS=--pgs=16 >/etc/default/sheepfs-storaged-disk1")
        said = first.type("sheepctl cluster init 10.0.0.1 10.0.0.2 10.0.0.3 --drive /dev/sdb")
        for system in others:
            system.type(f"{said.splitlines()[-1]} --drive /dev/sdb")
        wait_healthy(first, read_steps())
        yield site


class Data:
    """All that the cluster has to keep."""

    def __init__(self, system):
        write = "dd of=/mnt/vdis/vm1.raw bs=4M conv=notrunc,fsync"
        system.type("for age in old new; do head -c 16M /dev/urandom >/root/$age; done")
        system.type(f"sheepctl vdi create vm1 16M; {write} if=/root/old")
        system.type(f"sheepctl snapshot create vm1 --tag before; {write} if=/root/new")
        self._digest = system.type("cat /root/new /root/old | sha256sum")
        self.writer = Writer(system, GUEST)
        self.writer.wait_commits()

    def assert_whole(self, *systems):
        assert_well(self.writer, nodes=3)
        hosts = json.loads(self.writer.system.type("sheepctl host list --json"))
        assert [host["keeps_metadata"] for host in hosts] == [True] * 3
        for system in systems:
            wait_until(system, f"ls {FILES}")
            assert system.type(f"cat {FILES} | sha256sum") == self._digest


def lost(*systems):
    return " ".join(["--lost", *(system.name.replace("host", "10.0.0.") for system in systems)])


def crash_etcd(system, damage):
    system.type("systemctl stop --no-block etcd; systemctl kill -s KILL etcd || true")
    system.type(f"systemctl stop etcd; {damage}; systemctl start --no-block etcd")


def stop_failing_etcd(*systems):
    """At each of systemd's attempts etcd runs for a moment, and `recover` then asks for this."""
    for system in systems:
        wait_until(system, "systemctl show etcd --property=SubState | grep auto-restart")
        system.type("systemctl stop etcd")


def kill_in_second_step(system, command):
    system.type(f"exec 3< <(exec {command}); grep -q '^.2/' <&3; kill -9 $!")


def lose_one_member(data, first, second, third):
    assert "nothing to replace" in first.type(f"{REJOIN} --yes")

    crash_etcd(first, f"rm -r {MEMBER}")
    wait_until(third, f"sheepctl status | grep '{REJOIN}'")
    assert "host whose member is lost" in refused(second, f"{REJOIN} --yes")
    assert "has a majority" in refused(third, f"{RECOVER} {lost(first, second)} --yes")
    typed(first, REJOIN)
    data.assert_whole(first)


def lose_two_members(data, first, second, third):
    crash_etcd(first, f"rm -r {MEMBER}")
    crash_etcd(second, f"shred -n 1 {MEMBER}/snap/db")
    stop_failing_etcd(first, second)
    assert "member of etcd is empty" in refused(first, "sheepctl status")
    assert "has no data" in refused(first, f"{RECOVER} --yes")
    assert "still runs on 10.0.0.3" in refused(second, f"{RECOVER} --yes")
    assert "no majority" in refused(third, f"{REJOIN} --yes")
    data.writer.wait_commits()
    kill_in_second_step(third, f"{RECOVER} {lost(first, second)} --yes")
    typed(third, f"{RECOVER} {lost(first, second)} --yes")
    assert "nothing left" in third.type(f"{RECOVER} {lost(first, second)} --yes")
    assert "only its member on host3" in third.type("sheepctl status || true")
    kill_in_second_step(first, REJOIN)
    assert "add --yes" in refused(second, REJOIN)
    for system in (first, second):
        typed(system, f"{REJOIN} --yes")
    data.assert_whole(first, second, third)


def keep_only_a_database(data, first, second, third):
    for system in (first, second):
        crash_etcd(system, f"rm -r {MEMBER}")
    stop_failing_etcd(first, second)
    crash_etcd(third, f"rm -r {MEMBER}/wal")
    assert "has lost its log" in typed(third, f"{RECOVER} {lost(first, second)} --yes")
    for system in (first, second):
        typed(system, f"{REJOIN} --yes")
    data.assert_whole(first, second, third)


def give_up_members_that_come_back(data, first, second, third):
    """They form no second etcd. An outdated member is not recovered by mistake."""
    crash_etcd(first, f"cp -a {MEMBER} /root/outdated")
    wait_healthy(third, read_steps())
    third.type("sheepctl vdi create newer 4M")
    data.writer.wait_commits()
    for system in (first, second):
        system.unplug()
    crash_etcd(first, f"mv {MEMBER} /root/current; mv /root/outdated {MEMBER}")
    assert "is outdated" in refused(first, f"{RECOVER} {lost(second, third)} --yes")
    crash_etcd(first, f"rm -r {MEMBER}; mv /root/current {MEMBER}")
    assert lost(first, second) in refused(third, f"{RECOVER} --yes")
    for system in (first, second):
        system.switch_off()
    typed(third, f"{RECOVER} {lost(first, second)} --yes")
    third.type("sheepctl vdi create later 4M")
    power_on([first, second])
    for system in (first, second):
        wait_until(system, "journalctl -b -u etcd | grep 'permanently removed'")
        wait_until(system, "sheepctl vdi list | grep later")
    assert "has a majority" in refused(first, f"{RECOVER} {lost(second, third)} --yes")
    for system in (first, second):
        typed(system, f"{REJOIN} --yes")
    data.assert_whole(first, second, third)


def remove_host(survivor, dead, flags=""):
    """Return the line with which its successor joins."""
    command = f"sheepctl host remove {dead.name}"
    wait_until(survivor, f"{command} --dry-run")
    typed(survivor, "sheepctl host list")
    return typed(survivor, f"{command} --yes {flags}").splitlines()[-1]


def replace_one_host(data, first, third, spare):
    first.switch_off()
    spare.boot()
    typed(spare, f"{remove_host(third, first)} --drive /dev/sdb")
    third.type("sheepctl host upkeep")
    data.assert_whole(spare)
    typed(third, "sheepctl host list")


def replace_two_hosts(data, site, second, third, spare):
    for system in (second, spare):
        system.unplug()
    heirs = [site.install(system.name) for system in (second, spare)]
    typed(third, f"{RECOVER} {lost(second, spare)} --yes")
    wait_until(third, "sheepctl node list | grep -c ' down ' | grep 2")
    joins = [remove_host(third, dead, "--accept-loss") for dead in (second, spare)]
    data.writer.wait_commits()
    power_on(heirs)
    init = "sheepctl cluster init 10.0.0.2 10.0.0.3 10.0.0.4 --drive /dev/sdc"
    assert "already runs on 10.0.0.3" in refused(heirs[0], init)
    for heir, join in zip(heirs, joins, strict=True):
        typed(heir, f"{join} --drive /dev/sdc")
    data.assert_whole(*heirs)
    return heirs


def test_lost_members_and_dead_hosts_are_replaced_under_a_guest(site):
    first, second, third, spare = site.systems.values()
    data = Data(third)
    lose_one_member(data, first, second, third)
    lose_two_members(data, first, second, third)
    replace_one_host(data, first, third, spare)
    heirs = replace_two_hosts(data, site, second, third, spare)
    give_up_members_that_come_back(data, *heirs, third)
    keep_only_a_database(data, *heirs, third)
