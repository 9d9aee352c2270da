"""The README's "Three hosts", a restore, a mistaken recovery and a blackout, on booted hosts.

These are the gate's short cases, which share one cluster. The long ones are in test_three_hosts.py,
test_cluster_restore.py, test_mistaken_recovery.py and test_blackout.py.
A blackout here does not drop the page cache: test_torture.py has the power cuts that do.
"""

import json
import os
import platform
import shutil

import pytest

from e2e import debian_hosts, partition
from e2e.administrator import follow_advice, obey, wait_until
from e2e.power_cycles import PATIENCE_S, Writer, lose_power, power_on
from e2e.soak import slow
from e2e.test_cluster_restore import LOSE_ETCD, STOP
from e2e.three_hosts import NAMES, SUITES, installed, made_of, read_steps, typed, wait_healthy
from harness.prerequisites import needs
from harness.scratch import SCRATCH
from sheepctl.quickstart.processes import wait_for

# In a fresh clone, the first test also waits for a Debian, the packages and their installation.
pytestmark = [slow, needs("mmdebstrap"), pytest.mark.timeout(3600)]

GROUPS = 16


@pytest.fixture(scope="module")
def trees():
    if reason := debian_hosts.missing() or partition.missing():
        pytest.skip(reason)
    suite = platform.freedesktop_os_release().get("VERSION_CODENAME")
    if suite not in SUITES:
        pytest.skip("not applicable: the packages run on Debian 12 and 13")
    directory = SCRATCH / f"sheepfs-installed-{os.getpid()}"
    try:
        yield installed(read_steps(), suite, directory, base=debian_hosts.minimal_tree(suite))
    finally:
        shutil.rmtree(directory, ignore_errors=True)


@pytest.fixture(scope="module")
def hosts(trees):
    """Three hosts on which the README's commands were typed, and whose cluster is healthy."""
    steps = read_steps()
    with made_of(trees, NAMES) as made:
        first, *others = made
        power_on(made)
        first.type(f"echo STORAGED_OPTIONS=--pgs={GROUPS} >/etc/default/sheepfs-storaged-disk1")
        join = typed(first, steps.init).splitlines()[-1]
        for host in others:
            typed(host, join)
        wait_healthy(first, steps)
        yield made


def write_random_disk(host, disk):
    """Make a disk of two objects, fill it and flush it. Return the checksum of its bytes."""
    host.type("head -c 5M /dev/urandom >/root/random")
    host.type(f"truncate -s 5M {disk}")
    host.type(f"dd if=/root/random of={disk} bs=1M conv=notrunc,fsync")
    return host.type("sha256sum </root/random")


def assert_all_read(hosts, disk, checksum):
    for host in hosts:
        wait_for(host.path(disk).exists, PATIENCE_S, f"{host.name} to show {disk}")
        assert host.type(f"sha256sum <{disk}") == checksum, host.name


def test_the_commands_of_the_readme_give_all_hosts_the_same_disks(hosts):
    listed = json.loads(hosts[2].type("sheepctl host list --json"))
    assert {host["name"] for host in listed if host["keeps_metadata"]} == set(NAMES)
    checksum = write_random_disk(hosts[0], "/mnt/vdis/shared.raw")
    assert_all_read(hosts, "/mnt/vdis/shared.raw", checksum)


def test_the_cluster_is_restored_after_all_of_etcds_data_was_lost(hosts):
    first, *others = hosts
    checksum = write_random_disk(others[0], "/mnt/vdis/kept.raw")
    first.type("sheepctl metadata backup")
    for host in hosts:
        host.type(f"{LOSE_ETCD}; {STOP}")
    join = typed(first, "sheepctl cluster restore").splitlines()[-1]
    for host in others:
        typed(host, join)
    assert_all_read(hosts, "/mnt/vdis/kept.raw", checksum)
    typed(first, "sheepctl metadata release --yes")
    wait_healthy(first, read_steps())


def test_the_side_that_ran_on_is_kept_after_a_recovery_on_a_cut_off_host(hosts):
    first, second, third = hosts
    with third.without_cable():
        checksum = write_random_disk(first, "/mnt/vdis/meanwhile.raw")
        obey(third, "sheepctl metadata recover --lost 10.0.0.1 10.0.0.2")
    for host in first, second:
        wait_until(host, "journalctl -b -u etcd | grep 'permanently removed'")
    assert follow_advice(hosts, first) == ["systemctl stop etcd", "sheepctl metadata rejoin"]
    assert_all_read(hosts, "/mnt/vdis/meanwhile.raw", checksum)
    wait_healthy(first, read_steps())


def test_the_cluster_returns_from_a_blackout_with_every_flushed_write(hosts):
    guest = Writer(hosts[2], "libvirt-guests")
    guest.wait_commits()
    checksum = write_random_disk(hosts[1], "/mnt/vdis/closed.raw")
    lose_power(hosts)
    guest.wait_commits()  # It starts only once, and first checks all its earlier commits.
    assert_all_read(hosts, "/mnt/vdis/closed.raw", checksum)
    wait_healthy(hosts[0], read_steps())
