"""An operator's jobs on booted hosts, each with the commands that the manual gives.

A guest on host3 commits throughout, and verifies all its commits after each job.
"""

from __future__ import annotations

import json
import os
import re
import shutil
from pathlib import Path

import pytest

from e2e import debian_hosts, partition
from e2e.administrator import refused, wait_until
from e2e.empty_hosts import STORAGE_NETWORK, empty_hosts
from e2e.power_cycles import PATIENCE_S, Writer, power_on
from e2e.soak import in_soak
from e2e.three_hosts import installed, read_steps, typed, wait_healthy
from harness.scratch import SCRATCH
from sheepctl.quickstart.processes import wait_for
from sheepfs.runtime.host_settings import CLUSTER_SETTINGS, SETTINGS

pytestmark = in_soak

GUEST = "libvirt-guests"
SETUP = "cat /etc/fstab; ls /var/lib/sheepfs /etc/default /etc/systemd/system/*.wants"
TRIED = {
    "SHEEPFS_RACK": ("rack7", "sheepctl node list | grep rack7"),
    "SHEEPFS_NETWORK": ("10.0.0.0/24", "sheepctl node list | grep 10.0.0.1:7000"),
    # Without the limit, the log of a drive of this size would have 19 MiB.
    "SHEEPFS_PREALLOCATE_MIB": ("64", "find /var/lib/sheepfs/disk2/log -size -18M | grep log"),
    "SHEEPFS_INDEX_CACHE_MIB": ("48", "journalctl -u '*@disk2*' | grep 'up to 48 MiB'"),
    "SHEEPFS_KERNELS": ("0", "journalctl -u '*@disk2*' | grep kernels: | grep -v ' compiled'"),
    "STORAGED_OPTIONS": ("--metrics 127.0.0.1:9700", "ss -ltn | grep :9700"),
    "MOUNT_OPTIONS": ("--metrics 127.0.0.1:9800", "ss -ltn | grep :9800"),
    "ALERTS_OPTIONS": ("--delay 2m", "ps -ww -eo args | grep 'alert serve --delay [2]m'"),
    "SCHEDULER_OPTIONS": ("--metrics 127.0.0.1:9820", "ss -ltn | grep :9820"),
    "CONSOLE_OPTIONS": ("--listen 127.0.0.1:8781", "ss -ltn | grep :8781"),
    "EBS_OPTIONS": ("--listen 127.0.0.1:8774", "ss -ltn | grep :8774"),
    # These two services do not start without their mount, and there is none at /mnt/vdis.
    "EBS_MOUNT": ("/mnt/other", "systemctl is-active sheepfs-ebs"),
    "CSI_MOUNT": ("/mnt/other", "systemctl is-active sheepfs-csi"),
    "CSI_OPTIONS": ("--kubelet-dir /srv/k", "test -S /srv/k/plugins/csi.sheepfs/csi.sock"),
    "LINGER_OPTIONS": ("--for 7m --json", "journalctl -u sheepfs-linger | grep '\"ok\": true'"),
}
"""For each setting that `cluster init` does not write: a value, and a command that sees it work."""


@pytest.fixture(scope="module")
def trees():
    if reason := debian_hosts.missing() or partition.missing():
        pytest.skip(reason)
    directory = Path(SCRATCH, f"sheepfs-installed-{os.getpid()}")
    try:
        yield installed(read_steps(), "bookworm", directory)
    finally:
        shutil.rmtree(directory, ignore_errors=True)


def after_its_question(system, command):
    """Run a command that destroys something, which it must not do without consent."""
    before = system.type(SETUP)
    assert ": to do" in system.type(f"{command} --dry-run")
    assert "add --yes" in system.type(f"! {command} </dev/null")
    assert system.type(SETUP) == before
    return typed(system, f"{command} --yes")


def nodes_on(system):
    """Return the class of each node of a host."""
    drives = json.loads(system.type("sheepctl drive list --json"))
    return {each["node"]: each["device_class"] for each in drives if each["host"] == system.name}


def reboot(system):
    system.shut_down()
    wait_for(system.has_ended, PATIENCE_S, f"{system.name} to power off")
    system.switch_off()
    system.boot()
    assert system.type("systemctl --failed --no-legend") == ""


def assert_well(writer, nodes):
    writer.wait_commits()
    wait_healthy(writer.system, read_steps(), nodes)
    writer.system.type(f"systemctl restart {GUEST}")  # It verifies at each start.
    writer.wait_commits()


def set_up(first, second, third):
    power_on([first, second, third])
    first.type("echo STORAGED_OPTIONS=--pgs=16 >/etc/default/sheepfs-storaged-disk1")
    init = "sheepctl cluster init 10.0.0.1 10.0.0.2 10.0.0.3 --drive /dev/sdb --network"
    assert "no address in" in refused(first, f"{init} 10.2.0.0/24")
    join = typed(first, f"{init} {STORAGE_NETWORK}").splitlines()[-1]
    first.type("systemctl enable --now sheepfs-alerts sheepfs-scheduler")
    wait_until(first, "sheepctl alert list --json | grep host1")
    assert "on /dev/sdb" in typed(second, f"{join} --drive /dev/sdb")
    assert "ROOT file system" in third.type(f"{join} --dry-run")
    assert "ROOT file system" in typed(third, join)
    third.type("systemctl is-active sheepfs-alerts; systemctl is-active sheepfs-scheduler")
    wait_until(third, "sheepctl node list | grep -c '10.1.0.[123]:7000' | grep 3")
    return join


def move_off_the_root_file_system(system, join):
    """The command is killed while it waits for the data to move."""
    command = "sheepctl drive replace /var/lib/sheepfs/disk1 /dev/sdb"
    system.type("sheepctl cluster recovery --pause")
    pid = system.type(f"{command} --yes >/root/said 2>&1 & echo $!")
    wait_until(system, "sheepctl drive list | grep draining")
    system.type(f"kill -9 {pid}")
    system.type("sheepctl cluster recovery --resume")
    assert "will be deleted" in typed(system, f"{command} --yes")
    system.type(join)
    assert system.type("ls /var/lib/sheepfs") == "disk2\n"


def replace_a_failed_drive(site, system):
    (old,) = nodes_on(system)
    site.break_drive(system.name, "sdb")
    wait_until(system, "sheepctl status | grep 'drive replace'")
    refused(system, "systemctl start sheepfs-export")  # The replacement must end this failure too.
    (advice,) = re.findall("`(.*) DEVICE`", typed(system, "sheepctl drive list"))
    assert "is in host2" in refused(site.systems["host1"], f"{advice} /dev/sdc")
    said = after_its_question(system, f"{advice} /dev/sdc")
    assert "disk1" not in system.type(SETUP)
    assert system.type("systemctl --failed --no-legend") == ""
    # The next drive gets the old one's directory, which a repeated command must leave alone.
    other = "class hdd" if "class ssd" in said else "class ssd"
    assert other in typed(system, f"sheepctl drive add /dev/sdd --{other}")
    system.type(f"sheepctl drive remove {old} --yes; systemctl is-active sheepfs-storaged@disk1")


def reinstall(site, name, join):
    """The drives come back in the other order, and their files belong to an unknown user."""
    nodes = nodes_on(site.systems[name])
    system = site.install(name)
    system.boot()
    system.type("usermod --uid 777 sheepfs; groupmod --gid 777 sheepfs")
    wait_until(site.systems["host3"], "sheepctl node list | grep -c ' down ' | grep 2")
    assert "had a drive" in refused(system, join)
    assert "sheepctl drive add" in typed(system, f"{join} --drive /dev/sdc")
    assert "keeps the data" in typed(system, "sheepctl drive add /dev/sdd")
    assert nodes_on(system) == nodes
    assert system.type("sheepctl identity list").count(name) == 1
    return system


def remove_a_drive_and_use_it_again(system):
    after_its_question(system, "sheepctl drive remove /dev/sdd")
    assert "disk2" not in system.type(SETUP)
    assert "nowhere to go" in refused(system, "sheepctl drive remove /dev/sdc --yes")
    assert "will be erased" in after_its_question(system, "sheepctl drive add /dev/sdd")


def replace_a_dead_host(dead, survivor, new):
    Writer(dead, GUEST).wait_commits()
    command = f"sheepctl host remove {dead.name}"
    assert "is not dead" in refused(survivor, f"{command} --yes")
    dead.switch_off()
    new.boot()
    wait_until(survivor, f"{command} --dry-run")
    typed(survivor, "sheepctl host list")
    assert command in typed(survivor, "sheepctl status || true")
    join = after_its_question(survivor, command).splitlines()[-1]
    typed(new, f"{join} --drive /dev/sdb")
    assert dead.name not in new.type("sheepctl host list; sheepctl identity list")
    new.type(f"sheepctl snapshot create {dead.name} --tag unlocked")
    with new.path(f"/mnt/vdis/{dead.name}.raw").open("rb") as disk:
        for number in range(int((dead.root / "root/guest/committed").read_text())):
            assert int(disk.read(4096)) == number


def lose_power_with_a_guest_that_stays_off(system, other):
    Writer(system, GUEST).wait_commits()
    system.type(f"systemctl disable {GUEST}")
    system.switch_off()
    wait_until(other, "sheepctl status | grep 'has vanished'")
    system.boot()
    assert system.type("systemctl --failed --no-legend") == ""


def assert_nothing_is_left(system):
    left = system.type(f"{{ {SETUP}; }} 2>/dev/null || true")
    # /etc/default/etcd is Debian's file. It stays, without our lines.
    assert not re.search(r"sheepfs[-/]|etcd", left.replace("\netcd\n", "\n", 1))
    settings = system.type("cat /etc/default/etcd 2>/dev/null || true")
    assert not re.search(r"sheep|^ *ETCD_", settings, re.MULTILINE)
    for path in ("/etc/sheepfs/identity", "/var/lib/etcd/default", "/var/lib/sheepfs-alerts"):
        assert not system.path(path).exists()
    assert "/var/lib/sheepfs" not in system.type("cat /proc/mounts")
    assert not re.search("sheep|etcd", system.type("ps -eo args"))
    reboot(system)


def end_the_cluster(writer, reset, purged):
    assert "host3.raw" in refused(writer.system, "apt-get remove sheepfs sheepctl")
    assert "host3.raw" in refused(writer.system, "sheepctl host reset --yes")
    assert "open on host3" in refused(reset, "sheepctl host reset --yes")
    assert "host reset" in refused(reset, "sheepctl leave")
    writer.wait_commits()
    writer.remove()
    assert "stopping this host's services" in typed(purged, "apt-get purge sheepfs sheepctl")
    assert "sheepfs" not in purged.type("ls /var/backups"), "etcd goes on without it"
    after_its_question(reset, "sheepctl host reset")
    assert "cannot reach its cluster" in refused(writer.system, "sheepctl host reset --yes")
    typed(writer.system, "sheepctl host reset --yes --accept-loss")
    reset.type("sheepctl host reset --yes")
    for system in (reset, purged, writer.system):
        assert_nothing_is_left(system)


def hand_over_and_only_run_vms(leaving, heir, join):
    heir.boot()
    typed(heir, f"{join} --drive /dev/sdb --replaces 10.0.0.1")
    typed(leaving, "sheepctl leave; sheepctl host reset --yes")
    typed(leaving, heir.type("sheepctl cluster token --no-storage"))
    leaving.type("test -e /mnt/vdis/host3.raw; systemctl is-active sheepfs-scheduler")
    reboot(leaving)


def start_over(reset, witness, purged):
    init = "sheepctl cluster init 10.0.0.1 10.0.0.2 10.0.0.3 --drive /dev/sdb"
    join = typed(reset, init).splitlines()[-1]
    typed(witness, f"{join} --witness")
    purged.type("dpkg -i /root/sheepctl_*.deb /root/sheepfs_*.deb")
    for command in (join, "sheepctl cluster init 10.0.0.4"):
        assert "another sheepfs cluster" in refused(purged, f"{command} --drive /dev/sdb")
    typed(purged, "wipefs --all /dev/sdb; sheepctl cluster init 10.0.0.4 --drive /dev/sdb")


@pytest.fixture
def site(trees):
    with empty_hosts(trees, ("host1", "host2", "host3", "host4")) as site:
        yield site


def test_drives_are_added_replaced_taken_back_and_removed(site):
    first, second, third, spare = site.systems.values()
    join = set_up(first, second, third)
    writer = Writer(third, GUEST)
    assert_well(writer, nodes=3)
    move_off_the_root_file_system(third, join)
    assert_well(writer, nodes=3)
    replace_a_failed_drive(site, second)
    assert_well(writer, nodes=4)
    reboot(second)
    assert_well(writer, nodes=4)
    second = reinstall(site, second.name, join)
    assert_well(writer, nodes=4)
    remove_a_drive_and_use_it_again(second)
    assert_well(writer, nodes=4)
    hand_over_and_only_run_vms(first, spare, join)
    assert_well(writer, nodes=4)
    for system in (second, third):
        reboot(system)
        assert_well(writer, nodes=4)


def test_a_dead_host_is_replaced_and_the_cluster_is_ended(site):
    first, second, third, spare = site.systems.values()
    set_up(first, second, third)
    writer = Writer(third, GUEST)
    assert_well(writer, nodes=3)
    replace_a_dead_host(first, third, spare)
    assert_well(writer, nodes=3)
    typed(third, "sheepctl host ok-to-stop host2")
    reboot(second)
    assert_well(writer, nodes=3)
    lose_power_with_a_guest_that_stays_off(spare, third)
    assert_well(writer, nodes=3)
    end_the_cluster(writer, second, spare)
    start_over(second, third, spare)


def test_each_setting_works_under_the_shipped_units(trees):
    assert {*TRIED, *CLUSTER_SETTINGS} == set(SETTINGS)
    with empty_hosts(trees, ("host1",)) as site:
        (host,) = site.systems.values()
        host.boot()
        host.type("sheepctl cluster init 10.1.0.1 --name prod --drive /dev/sdb --mount /mnt/other")
        with host.path("/etc/default/sheepfs").open("a") as file:
            for name, (value, _) in TRIED.items():
                file.write(f"{name}={value}{'' if name == 'SHEEPFS_KERNELS' else '  # why'}\n")
        host.type("sheepctl host check-settings; sheepctl drive add /dev/sdc")
        host.type("echo a long password | sheepctl console user create alice --password")
        host.type("systemctl enable sheepfs-{alerts,scheduler,console,ebs,csi}")
        reboot(host)
        for _, check in TRIED.values():
            wait_until(host, check)
        host.type("systemctl start sheepfs-export sheepfs-upkeep")
        assert host.type("systemctl --failed --no-legend") == ""
