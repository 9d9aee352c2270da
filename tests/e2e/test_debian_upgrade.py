"""Three booted hosts go from Debian 12 to 13 by the steps of docs/upgrade.md, beside a guest."""

from __future__ import annotations

import json
import os
import re
import shutil
from dataclasses import replace
from pathlib import Path

import pytest

from e2e import debian_hosts, partition
from e2e.debian_hosts import REPOSITORY, run_in_tree
from e2e.power_cycles import PATIENCE_S, Writer
from e2e.soak import SOAK, in_soak
from e2e.test_three_hosts import NAMES, installed, made_of, read_steps, typed, wait_healthy
from harness.scratch import SCRATCH
from sheepctl.quickstart.processes import wait_for

UNATTENDED = "cd /root; export DEBIAN_FRONTEND=noninteractive"
APT_SETTINGS = """
APT::Install-Recommends "false";
DPkg::Options { "--force-confold"; };
// Cached packages of the same programs may be of an earlier commit.
APT::Get::Allow-Downgrades "true";
"""
ETCD = "etcd-server etcd-client"


def documented():
    """Return the commands that stop a host, update apt's lists, and upgrade."""
    text = (REPOSITORY / "docs/upgrade.md").read_text()
    section = text.split("\n## Upgrade Debian\n")[1].split("\n## ")[0]
    *stop, update, upgrade = re.findall(r"^ {8}(\S.*)", section, re.MULTILINE)
    return "\n".join(stop), update, upgrade


@pytest.fixture
def hosts():
    """Hosts with Debian 12 that have downloaded 13, since they reach no mirror once booted."""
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
            for command in ("apt-get dist-upgrade", upgrade, of_our_share(upgrade)):
                run_in_tree(layer.root, f"cd /root; {command} --download-only")
        finally:
            layer.unmount()
        with made_of([layer.changes, *old], NAMES) as made:
            yield made
    finally:
        shutil.rmtree(directory, ignore_errors=True)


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
def test_hosts_go_from_debian_12_to_13_one_at_a_time(hosts):
    first, second, third = hosts
    for host in hosts:
        host.boot()
    join = typed(first, read_steps().init).splitlines()[-1]
    for host in (second, third):
        typed(host, join)
    wait_healthy(first, read_steps())
    old_guest = Writer(third, "guest")
    old_guest.wait_commits()

    before = first.type("dpkg --list")
    assert "would remove sheep" in first.type(f"{UNATTENDED}; ! apt-get dist-upgrade")
    assert first.type("dpkg --list") == before

    upgrade_host(first, wholly=True)
    old_guest.wait_commits()
    first.type("sheepctl vdi snapshot host3 --tag mixed")
    upgrade_host(second, wholly=SOAK)
    old_guest.wait_commits()
    third.type("systemctl stop guest")
    new_guest = Writer(first, "guest")
    upgrade_host(third, wholly=SOAK)
    new_guest.wait_commits()
    old_guest.wait_commits()  # It has started with its host, and read all its commits.

    third.type("systemctl stop guest; sheepctl vdi check host3 --deep")
    assert len(json.loads(second.type("sheepctl snapshot list --json"))) == 1
    second.type("sheepctl cluster token && systemctl start sheepfs-export sheepfs-upkeep")
    # apt must work without the hook, too.
    third.type(f"{UNATTENDED}; apt-get remove sheepfs sheepctl; apt-get remove etcd-client")
