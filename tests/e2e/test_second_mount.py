"""The manual's recipe for a second mount, on a booted host with the packages' units."""

import os
import shutil
from pathlib import Path

import pytest

from e2e import debian_hosts, partition
from e2e.debian_hosts import REPOSITORY, Layer, System, run_in_tree
from e2e.power_cycles import PATIENCE_S, Writer
from e2e.soak import in_soak
from harness.scratch import SCRATCH
from sheepctl.quickstart.processes import wait_for

UNIT = "sheepfs-mount@mnt-vdis2"
OWN_SETTINGS = "/etc/default/sheepfs-mount-mnt-vdis2"
WRITE_THROUGH_FIRST = "dd if=/dev/zero of=/mnt/vdis/host1.raw count=1 conv=notrunc,fsync"


@pytest.fixture
def host():
    if reason := debian_hosts.missing() or partition.missing():
        pytest.skip(reason)
    directory = Path(SCRATCH, f"sheepfs-second-mount-{os.getpid()}")
    packages = debian_hosts.packages("bookworm", directory / "builds")
    hosts = partition.Hosts(["host1"], "10.0.0")
    layer = Layer(directory / "host", debian_hosts.bare_tree("bookworm"))
    system = System("host1", layer.root, hosts.network("host1"), directory / "disk")
    try:
        shutil.copytree(packages, layer.root / "root/new")
        install = "apt-get install --no-install-recommends etcd-server etcd-client"
        run_in_tree(layer.root, f"apt-get update && {install} /root/new/sheep{{fs,ctl}}_*.deb")
        hosts.make()
        system.boot()
        yield system
    finally:
        system.switch_off()
        hosts.remove()
        layer.remove()
        shutil.rmtree(directory)


def recipe():
    page = (REPOSITORY / "docs/operation/mounts.md").read_text()
    section = page.partition("## Add a second mount")[2].partition("\n## ")[0]
    return [line.strip() for line in section.splitlines() if line.startswith("    ")]


def wait_until_both_serve(host, writer):
    state = f"systemctl is-active sheepfs-mount@mnt-vdis {UNIT} || true"
    wait_for(lambda: host.type(state).split() == ["active"] * 2, PATIENCE_S, "both mounts")
    writer.wait_commits()
    assert "busy" in host.type(f"! {WRITE_THROUGH_FIRST}")
    for port in (9800, 9801):
        assert "LISTEN" in host.type(f"ss --listening --tcp sport = {port}")


@in_soak
def test_a_second_mount_survives_restarts_a_mistake_and_a_power_cut(host):
    host.type("echo 'MOUNT_OPTIONS=--metrics 127.0.0.1:9800 # Prometheus' >>/etc/default/sheepfs")
    host.type("echo SHEEPFS_PREALLOCATE_MIB=64 >>/etc/default/sheepfs")
    host.type("sheepctl cluster init 10.0.0.1")
    for command in recipe():
        host.type(command)
    writer = Writer(host, "libvirt-guests", copies=1, mount="/mnt/vdis2")
    wait_until_both_serve(host, writer)

    host.type("systemctl restart 'sheepfs-mount@*'")
    wait_until_both_serve(host, writer)
    host.type(f"systemctl kill --kill-who=main --signal=KILL {UNIT}")
    wait_until_both_serve(host, writer)

    host.type(f"sed -i s/metrics/metircs/ {OWN_SETTINGS}")
    assert "--metircs" in host.type("! sheepctl host check-settings")
    host.type(f"! systemctl restart {UNIT}")
    writer.wait_commits()
    host.type(f"sed -i s/metircs/metrics/ {OWN_SETTINGS}")
    wait_until_both_serve(host, writer)

    host.switch_off()
    host.boot()
    wait_until_both_serve(host, writer)
    host.type(f"systemctl stop libvirt-guests; systemctl stop {UNIT}")
    host.type(WRITE_THROUGH_FIRST)
