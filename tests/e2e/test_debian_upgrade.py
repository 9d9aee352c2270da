"""From Debian 12 to 13 by docs/operation/upgrade.md: one system, and a cluster under guests."""

from __future__ import annotations

import json
import os
import shutil
from dataclasses import replace
from pathlib import Path

import pytest

from e2e import debian_hosts, partition
from e2e.debian_hosts import run_in_tree
from e2e.power_cycles import PATIENCE_S, Writer
from e2e.soak import SOAK, in_soak
from e2e.three_hosts import NAMES, commands_in, installed, made_of, read_steps, typed, wait_healthy
from harness.scratch import SCRATCH
from sheepctl.quickstart.processes import wait_for

UNATTENDED = "cd /root; export DEBIAN_FRONTEND=noninteractive"
APT_SETTINGS = """
APT::Install-Recommends "false";
DPkg::Options { "--force-confold"; };
// Cached packages of the same programs may be of an earlier commit.
APT::Get::Allow-Downgrades "true";
"""
UPGRADED = """
grep ^13 /etc/debian_version
for program in sheepctl sheepfs sheepfs-storaged; do $program --version; done
/usr/lib/sheepfs/bin/python -B -c 'import grpc, pyfuse3'
for file in sheepfs etcd; do grep '# mine' /etc/default/$file; done
for unit in storaged@disk1 mount@mnt-vdis; do systemctl is-enabled sheepfs-$unit; done
"""
CHORES = "sheepctl cluster token; systemctl start sheepfs-export sheepfs-upkeep"
ETCD = "etcd-server etcd-client"
GUESTS = "libvirt-guests"
"""A unit that starts after the mount."""
WITHOUT_OURS = "apt-get dist-upgrade python3"
"""On a real host, other packages need the new Python. Here apt might keep it back."""


def documented():
    """Return the commands that stop a host, update apt's lists, and upgrade from files."""
    *stop, _, update, upgrade = commands_in("operation/upgrade.md", "Upgrade Debian")
    return "\n".join(stop), update, f"{upgrade} ./sheepctl_*deb13*.deb ./sheepfs_*deb13*.deb"


@pytest.fixture(scope="module")
def trees():
    """A Debian 12 that has downloaded 13, since a booted host reaches no mirror."""
    if reason := debian_hosts.missing() or partition.missing():
        pytest.skip(reason)
    directory = Path(SCRATCH, f"sheepfs-debian-upgrade-{os.getpid()}")
    _, update, upgrade = documented()
    steps = read_steps()
    install = f"echo '{APT_SETTINGS}' >/etc/apt/apt.conf.d/91test\n{steps.install} {ETCD}"
    try:
        old = installed(replace(steps, install=install), "bookworm", directory)
        layer = debian_hosts.Layer(directory / "downloaded", *old)
        try:
            for package in debian_hosts.packages("trixie", directory / "build").glob("*.deb"):
                shutil.copy(package, layer.root / "root")
            run_in_tree(layer.root, f"sed -i s/bookworm/trixie/ /etc/apt/sources.list; {update}")
            for command in (WITHOUT_OURS, upgrade, of_our_share(upgrade)):
                run_in_tree(layer.root, f"cd /root; {command} --download-only")
        finally:
            layer.unmount()
        yield [layer.changes, *old]
    finally:
        shutil.rmtree(directory, ignore_errors=True)


@pytest.fixture
def hosts(trees):
    with made_of(trees, NAMES) as made:
        yield made


@pytest.fixture
def root(trees):
    """A system that is not booted."""
    layer = debian_hosts.Layer(Path(SCRATCH, f"sheepfs-upgraded-{os.getpid()}"), *trees)
    yield layer.root
    layer.remove()


def of_our_share(upgrade):
    """Return a cheaper command, which upgrades only sheepfs, etcd and what they depend on."""
    return f"{upgrade.replace('dist-upgrade', 'install')} {ETCD}"


def upgrade_host(host, *, wholly):
    stop, _, upgrade = documented()
    typed(host, stop)
    host.type(f"{UNATTENDED}; {upgrade if wholly else of_our_share(upgrade)}")
    host.shut_down()
    wait_for(host.has_ended, PATIENCE_S, f"{host.name} to power off")
    host.switch_off()
    host.boot()
    wait_healthy(host, read_steps())
    assert host.type("ls /usr/lib/sheepfs/lib") == "python3.13\n"
    assert "Version: 3.5" in host.type("etcd --version")
    assert not wholly or host.type("cat /etc/debian_version").startswith("13")


@in_soak
def test_apt_upgrades_the_packages_with_the_system_and_does_not_remove_them(root):
    run_in_tree(root, "echo '# mine' | tee -a /etc/default/sheepfs /etc/default/etcd")
    run_in_tree(root, "systemctl enable sheepfs-storaged@disk1 sheepfs-mount@mnt-vdis")
    before = (root / "var/lib/dpkg/status").read_text()
    with pytest.raises(AssertionError, match="would remove sheep"):
        run_in_tree(root, WITHOUT_OURS)
    assert (root / "var/lib/dpkg/status").read_text() == before

    with_proc = "mount -t proc proc /proc; trap 'umount /proc' EXIT"
    run_in_tree(root, f"{with_proc}; cd /root; {documented()[2]}\n{UPGRADED}")
    assert os.listdir(root / "usr/lib/sheepfs/lib") == ["python3.13"]
    # apt must work without the hook, too.
    run_in_tree(root, "apt-get remove sheepfs sheepctl; apt-get remove etcd-client")


@in_soak
def test_hosts_go_from_debian_12_to_13_one_at_a_time(hosts):
    first, second, third = hosts
    for host in hosts:
        host.boot()
    first.type("echo STORAGED_OPTIONS=--pgs=32 >/etc/default/sheepfs-storaged-disk1")
    join = typed(first, read_steps().init).splitlines()[-1]
    for host in (second, third):
        typed(host, join)
    wait_healthy(first, read_steps())
    old_guest = Writer(third, GUESTS)
    old_guest.wait_commits()

    upgrade_host(first, wholly=True)
    old_guest.wait_commits()
    first.type("sheepctl vdi snapshot host3 --tag mixed")
    for host in (first, second):
        host.type(CHORES)
    upgrade_host(second, wholly=SOAK)
    old_guest.wait_commits()
    third.type(f"systemctl stop {GUESTS}")
    new_guest = Writer(first, GUESTS)
    upgrade_host(third, wholly=SOAK)
    new_guest.wait_commits()
    old_guest.wait_commits()  # It has started with its host, and read all its commits.

    third.type(f"systemctl stop {GUESTS}; sheepctl vdi check host3 --deep")
    assert len(json.loads(second.type("sheepctl snapshot list --json"))) == 1
    second.type(CHORES)
