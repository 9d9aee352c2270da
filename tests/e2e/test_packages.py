"""`tools/package` in a Debian: what it makes is installed on a bare one, used, and removed."""

from __future__ import annotations

import os
import platform
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from e2e import debian_hosts, partition
from e2e.debian_hosts import REPOSITORY, Layer, System, run_in_tree
from e2e.mounted_cluster import missing_for_mount, run
from e2e.partition import Hosts
from e2e.service_jobs import JOBS, WAIT_S
from e2e.soak import always_or_at_full_length, in_soak, slow
from harness.scratch import SCRATCH
from sheepctl.quickstart.local_cluster import LocalCluster
from sheepctl.quickstart.processes import wait_for
from sheepfs import kernels

PLUGIN = "./usr/share/perl5/PVE/Storage/Custom/SheepfsPlugin.pm"
USE = """
for program in sheepctl sheep-cp sheepfs sheepfs-storaged sheepfs-ebs sheepfs-console \
    sheepfs-csi; do
    $program --version
    test -e /usr/share/man/man1/$program.1.gz
done
id sheepfs
systemd-analyze verify /usr/lib/systemd/system/sheepfs[-.]*
grep -q SHEEPFS_ETCD /etc/default/sheepfs
touch /var/lib/sheepfs/data
"""


def add_a_disk(host: System) -> None:
    host.type("mkdir /srv/second; sheepctl host add-disk /srv/second")
    assert "..." not in host.type("sheepctl host add-disk /srv/second")
    wait_for(lambda: "10.0.0.1:7001" in host.type("sheepctl node list"), WAIT_S, "the second node")


def use(root: Path, disk: Path) -> None:
    """Boot a host, make it a cluster, and have each service do a job."""
    hosts = Hosts(["host1"], "10.0.0")
    host = System("host1", root, hosts.network("host1"), disk)
    try:
        hosts.make()
        host.boot()
        host.type("sheepctl cluster init 10.0.0.1")
        add_a_disk(host)
        # As after an upgrade from a version without these services. They would recreate the folder.
        host.type("systemctl disable --now sheepfs-export.timer")
        host.type("systemctl stop sheepfs-export sheepfs-follow; rm -rf /var/lib/sheepfs-metadata")
        host.type("systemctl stop sheepfs-linger; dpkg -i /root/sheepfs_*.deb")
        is_active = "systemctl is-active sheepfs-linger || true"
        wait_for(lambda: host.type(is_active) == "active\n", WAIT_S, "the upgrade to start it")
        for job in JOBS.values():
            job(host)
    finally:
        host.switch_off()
        hosts.remove()


def test_every_service_has_a_job() -> None:
    assert {unit.stem for unit in REPOSITORY.glob("systemd/*.service")} == set(JOBS)


@pytest.fixture(params=always_or_at_full_length(["bookworm"], ["trixie"]))
def suite(request: pytest.FixtureRequest) -> str:
    """A release of Debian."""
    if reason := debian_hosts.missing() or partition.missing():
        pytest.skip(reason)
    return request.param


@contextmanager
def layer(directory: Path, tree: Path) -> Iterator[Path]:
    """Return a copy of a tree that lasts as long as the block."""
    copy = Layer(directory, tree)
    try:
        yield copy.root
    finally:
        copy.remove()


@slow
def test_the_programs_of_the_packages_run_a_cluster(tmp_path):
    """The packages are only unpacked here: to bootstrap and boot a Debian costs minutes."""
    if reason := debian_hosts.missing() or missing_for_mount():
        pytest.skip(reason)
    suite = platform.freedesktop_os_release().get("VERSION_CODENAME")
    if suite not in ("bookworm", "trixie"):
        pytest.skip("not applicable: the packages run on Debian 12 and 13")
    root = tmp_path / "root"
    for deb in debian_hosts.packages(suite, tmp_path / "build").glob("*.deb"):
        run("dpkg-deb", "-x", deb, root)
    assert (root / PLUGIN).exists()
    for page in ("README.md", "guide/how-it-works.md", "pictures/failures.svg"):
        assert (root / "usr/share/doc/sheepctl/docs" / page).exists()
    assert {unit.stem for unit in root.glob("usr/lib/systemd/system/*.service")} == set(JOBS)
    assert (root / "usr/lib/systemd/system/sheepfs.slice").exists()
    programs = list(root.glob("usr/bin/*"))
    (root / "usr/bin/python3").symlink_to("/usr/bin/python3")
    python = "env", "-u", "PYTHONPATH", "-C", tmp_path, root / "usr/lib/sheepfs/bin/python"
    for program in programs:
        assert program.name in run(*python, program, "--version")
        assert (root / f"usr/share/man/man1/{program.name}.1.gz").exists()
    try:
        run(
            *python,
            root / "usr/bin/sheepctl",
            "quickstart",
            "--detach",
            "--console",
            timeout_s=WAIT_S,
        )
        disk = tmp_path / "mnt/packaged.raw"
        run("qemu-img", "create", "-f", "raw", disk, "8M")
        run("qemu-io", "-f", "raw", "-c", "write -P 120 0 4k", "-c", "read -P 120 0 4k", disk)
        for name in kernels.names():
            assert f"{name} compiled" in (tmp_path / ".sheepfs/run/node1.log").read_text()
    finally:
        LocalCluster(tmp_path / ".sheepfs").destroy()


@in_soak
def test_packages_are_made_installed_and_removed(suite: str) -> None:
    directory = Path(SCRATCH, f"sheepfs-packages-{os.getpid()}")
    built = debian_hosts.packages(suite, directory / "builds").glob("*.deb")
    made = {deb.name.partition("_")[0]: deb for deb in built}
    assert sorted(made) == ["sheepctl", "sheepfs", "sheepfs-pve"]
    # It depends on Proxmox VE, which cannot be installed here.
    assert PLUGIN in subprocess.check_output(["dpkg-deb", "-c", made.pop("sheepfs-pve")], text=True)
    with layer(directory / "installs", debian_hosts.bare_tree(suite)) as host:
        for deb in made.values():
            shutil.copy(deb, host / "root")
        run_in_tree(host, f"apt-get update && apt-get install /root/*.deb\n{USE}")
        use(host, directory / "disk")
        run_in_tree(host, "apt-get purge sheepfs sheepctl && test -e /var/lib/sheepfs/data")
        assert not (host / "usr/lib/sheepfs").exists()
    shutil.rmtree(directory)
