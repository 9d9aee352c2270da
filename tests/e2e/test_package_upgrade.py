"""From the last release's packages to this checkout's, on booted hosts with certificates."""

import os
import shutil
import subprocess
from pathlib import Path

import pytest

from e2e import debian_hosts, partition
from e2e.power_cycles import PATIENCE_S, Writer
from e2e.soak import in_soak
from e2e.three_hosts import NAMES, installed, made_of, read_steps, typed, wait_healthy
from harness.scratch import SCRATCH
from releases import LATEST
from sheepctl.quickstart.processes import wait_for

GUESTS = "libvirt-guests"
MOUNT = "sheepfs-mount@mnt-vdis"
DAEMONS = ("etcd", "sheepfs-storaged@disk1")
INSTALL = "DEBIAN_FRONTEND=noninteractive dpkg -i --force-confold /root/new/sheep{ctl,fs}_*.deb"


@pytest.fixture
def hosts():
    """Hosts that have the last release installed, and this checkout's packages in /root/new."""
    if reason := debian_hosts.missing() or partition.missing():
        pytest.skip(reason)
    if subprocess.run(["git", "-C", debian_hosts.REPOSITORY, "cat-file", "-e", LATEST]).returncode:
        pytest.skip(f"not applicable: this checkout does not have {LATEST}")
    directory = Path(SCRATCH, f"sheepfs-package-upgrade-{os.getpid()}")
    try:
        trees = installed(read_steps(), "bookworm", directory, release=LATEST)
        shutil.copytree(debian_hosts.packages("bookworm", directory / "new"), trees[0] / "root/new")
        with made_of(trees, NAMES) as made:
            yield made
    finally:
        shutil.rmtree(directory, ignore_errors=True)


def slice_of(host, unit):
    """Return the slice that a unit's main process runs in."""
    main = host.type(f"systemctl show --property=MainPID --value {unit}").strip()
    path = host.type(f"grep -E '^0::|name=systemd' /proc/{main}/cgroup | tail -1")
    return next(part for part in path.split("/") if part.endswith(".slice"))


@in_soak
def test_guests_keep_their_files_while_the_services_move_into_their_slice(hosts):
    steps = read_steps()
    first, second, third = hosts
    for host in hosts:
        host.boot()
    first.type("echo STORAGED_OPTIONS=--pgs=32 >/etc/default/sheepfs-storaged-disk1")
    join = typed(first, steps.init).splitlines()[-1]
    for host in (second, third):
        typed(host, join)
    wait_healthy(first, steps)
    writers = [Writer(host, GUESTS) for host in (first, third)]

    def wait_commits():
        for writer in writers:
            writer.wait_commits()

    wait_commits()
    for host in hosts:
        typed(host, f"{INSTALL}; systemctl restart etcd; systemctl restart 'sheepfs-storaged@*'")
        wait_commits()
        wait_healthy(host, steps)
    typed(first, "sheepctl cluster upgrade")
    for host in hosts:
        typed(host, "systemctl restart 'sheepfs-mount@*'")
        assert {slice_of(host, unit) for unit in DAEMONS} == {"sheepfs.slice"}
    wait_commits()

    # The old version's keeper still runs, so the mount's unit has its former control group.
    first.type(f"systemctl kill --kill-whom=main --signal=KILL {MOUNT}")
    wait_commits()
    typed(first, "systemctl restart 'sheepfs-mount@*'")
    wait_commits()

    first.shut_down()
    wait_for(first.has_ended, PATIENCE_S, "the host to power off")
    assert writers[0].has_ended()
    first.switch_off()
    first.boot()
    wait_commits()  # The guest has read all its commits first.
    wait_healthy(first, steps)
    assert slice_of(first, MOUNT) == "sheepfs.slice"
