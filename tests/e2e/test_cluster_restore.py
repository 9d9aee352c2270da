"""docs/operation/runbooks/lost-etcd.md on booted hosts: every byte comes back.

The cluster loses all its systems, then all of etcd's data, and then a system and the key as well.
"""

from __future__ import annotations

import re

import pytest

from e2e.administrator import refused, wait_until
from e2e.empty_hosts import empty_hosts
from e2e.power_cycles import power_on
from e2e.soak import in_soak
from e2e.test_host_jobs import trees  # noqa: F401
from e2e.three_hosts import read_steps, typed, wait_healthy

pytestmark = in_soak

NAMES = ("host1", "host2", "host3")
INIT = "sheepctl cluster init 10.0.0.1 10.0.0.2 10.0.0.3 --drive /dev/sdb"
STOP = "systemctl stop 'sheepfs-*' etcd"
LOSE_ETCD = "systemctl kill -s KILL etcd; systemctl stop etcd; rm -r /var/lib/etcd/default"


def write(system, disk, at_mib=0):
    system.type(
        f"dd if=/dev/urandom of=/mnt/vdis/{disk}.raw bs=1M count=6 seek={at_mib}"
        " iflag=fullblock conv=notrunc,fsync"
    )


def contents(system):
    """Return the checksum of each disk and snapshot."""
    wait_until(system, "systemctl is-active sheepfs-mount@mnt-vdis")
    read = "set -o pipefail; dd if=/mnt/vdis/{} bs=4M status=none | sha256sum"
    return {name: system.type(read.format(name)) for name in system.type("ls /mnt/vdis").split()}


def set_up(first, second, third):
    """Return the cluster key. The last copy of the metadata is made while vm1 is in use."""
    power_on([first, second, third])
    first.type("echo STORAGED_OPTIONS=--pgs=16 >/etc/default/sheepfs-storaged-disk1")
    join = first.type(INIT).splitlines()[-1]
    for system in second, third:
        system.type(f"{join} --drive /dev/sdb")
    for system in first, third:
        system.type("sheepctl drive add /dev/sdc")
    wait_healthy(first, read_steps(), nodes=5)
    first.type(
        "for node in 1 2 3 4 5; do sheepctl node class $node ssd; done\n"
        "for disk in vm1 vm2 vm3; do sheepctl vdi create $disk 16M; done\n"
        "sheepctl backup target add offsite /srv/backups --key-file /root/offsite.key\n"
        "sheepctl schedule add nightly 'none*' --at 02:00 --keep-daily 7"
    )
    for disk in "vm1", "vm2":
        write(first, disk)
    for system in first, second, third:
        system.type("systemctl stop sheepfs-export.timer sheepfs-follow")
    first.type("exec 3<>/mnt/vdis/vm1.raw; echo boot >&3; sheepctl metadata backup")
    first.type("sheepctl cluster key --out /root/cluster.key")
    typed(first, "sheepctl metadata fetch /srv/backups /root/fetched --key /root/cluster.key")
    first.type("sheepctl backup list /srv/backups --key-file /root/fetched/offsite.key")
    return first.path("/root/cluster.key").read_text()


def work_after_the_last_copy(system):
    system.type("sheepctl vdi class vm2 ssd; sheepctl vdi create vm4 16M")
    for hour in 1, 2:
        write(system, "vm1", at_mib=3 * hour)
        system.type(f"sheepctl snapshot create vm1 --tag hour{hour}")
    for disk in "vm1", "vm2", "vm3", "vm4":
        write(system, disk, at_mib=10)
    wait_until(system, "sheepctl cluster check")  # The former map of vm2 is then gone.


def assert_back(system, expected):
    """Only what was made after the last copy may have another name."""
    found = contents(system)
    assert sorted(found.values()) == sorted(expected.values())
    assert all(expected[name] == found[name] for name in found if "found-" not in name)
    # As its VM would, this takes vm1 from the holder that the restored metadata names.
    system.type("dd if=/mnt/vdis/vm1.raw of=/mnt/vdis/vm1.raw count=1 conv=notrunc,fsync")
    typed(system, "sheepctl metadata release --yes")
    wait_healthy(system, read_steps(), nodes=5)
    typed(system, "timeout 120 sheepctl cluster check --repair")
    assert contents(system) == found


def restore_after_a_reinstall(site, key):
    for system in site.systems.values():
        system.unplug()
    first, second, third = map(site.install, NAMES)
    power_on([first, second, third])
    assert "wipefs" not in refused(first, INIT)
    # In the other order, so that the nodes swap their ports.
    restore = "sheepctl cluster restore --drive /dev/sdc --drive /dev/sdb"
    assert "--without-key" in refused(first, restore)
    restore += " --key /root/cluster.key"
    first.path("/root/cluster.key").write_text(key)
    first.type(f"{restore} --dry-run; test ! -e /etc/sheepfs/identity")
    join = typed(first, restore).splitlines()[-1]
    again = "sheepctl cluster restore --drive /dev/sdb --without-key"
    assert "still runs on 10.0.0.1" in refused(second, again)
    for system in second, third:
        typed(system, f"{join} --drive /dev/sdb")
    said = typed(third, "sheepctl drive add /dev/sdc")
    (swap,) = re.findall(r"sheepctl metadata adopt --swap vm2.raw \S+", said)
    typed(third, swap)
    typed(third, f"sheepctl vdi delete --now {swap.split()[-1]}")
    assert "offsite" in third.type("sheepctl backup target list")
    wait_until(third, "systemctl is-active sheepfs-scheduler")
    assert said.count("vm1@found-") == 2


def restore_a_lost_etcd(first, second, third):
    """The command is killed once."""
    restore = "sheepctl cluster restore"
    assert "etcd works" in refused(second, restore)
    for system in first, second, third:
        system.type(LOSE_ETCD)
    assert STOP in refused(second, restore)
    for system in first, third:
        typed(system, STOP)
    pid = second.type(f"{restore} >/root/said 2>&1 & echo $!")
    wait_until(second, "grep 'the metadata and the secrets' /root/said")
    second.type(f"kill -9 {pid}")
    join = typed(second, restore).splitlines()[-1]
    for system in first, third:
        typed(system, join)
    assert "offsite" in third.type("sheepctl backup target list")


def restore_without_the_key(site):
    *others, third = site.systems.values()
    for system in *others, third:
        system.type(f"{LOSE_ETCD}; {STOP}")
    third = site.install("host3")
    power_on([third])
    restore = "sheepctl cluster restore --drive /dev/sdb --drive /dev/sdc --without-key"
    join = typed(third, restore).splitlines()[-1]
    for system in others:
        typed(system, join)
    assert "No targets yet" in others[0].type("sheepctl backup target list")


@pytest.fixture
def site(trees):  # noqa: F811
    with empty_hosts(trees, NAMES) as site:
        yield site


def test_every_byte_comes_back(site):
    hosts = site.systems
    key = set_up(*hosts.values())
    work_after_the_last_copy(hosts["host1"])
    for restore in (
        lambda: restore_after_a_reinstall(site, key),
        lambda: restore_a_lost_etcd(*hosts.values()),
        lambda: restore_without_the_key(site),
    ):
        write(hosts["host2"], "vm1")
        expected = contents(hosts["host2"])
        restore()
        assert_back(hosts["host2"], expected)
        for name in "host2", "host3":
            hosts[name].type("systemctl start sheepfs-export")
