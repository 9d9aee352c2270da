"""Three booted hosts follow docs/operation/upgrade.md through an apt repository, under guests."""

import json
import os
import shutil
import subprocess
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from itertools import pairwise

import pytest

from e2e import debian_hosts, partition
from e2e.debian_hosts import REPOSITORY, run_in_tree
from e2e.power_cycles import PATIENCE_S, Writer, power_on
from e2e.service_jobs import JOBS, wait_restarted
from e2e.signing import ADD_SOURCE, signer
from e2e.soak import in_soak
from e2e.three_hosts import (
    NAMES,
    SUITES,
    commands_in,
    installed,
    made_of,
    read_steps,
    typed,
    wait_healthy,
)
from harness.prerequisites import needs
from harness.scratch import SCRATCH
from releases import LATEST
from sheepctl.quickstart.processes import wait_for

pytestmark = [in_soak, needs("apt-ftparchive", "gpg", "mmdebstrap"), pytest.mark.timeout(3600)]

WITHOUT_HOST_RESTART = "cf938291"
"""Release 0.5."""
PAGE = "operation/upgrade.md"
(UPGRADE,) = commands_in(PAGE, "Upgrade one host at a time")
*STOP, CHANGE_SOURCES, UPDATE, UPGRADE_DEBIAN = commands_in(PAGE, "Upgrade Debian")
_, RESTART_AUTOMATICALLY = commands_in(PAGE, "Unattended upgrades")
NO_QUESTIONS = "export DEBIAN_FRONTEND=noninteractive; exec 2>&1"
GUESTS = "libvirt-guests"
SERVICES = [f"sheepfs-{name}" for name in ("scheduler", "alerts", "console", "ebs", "csi")]
DAEMONS = ["sheepfs-storaged@disk1", "sheepfs-mount@mnt-vdis"]
APT_SETTINGS = """
APT::Install-Recommends "false";
DPkg::Options { "--force-confold"; };
// A booted host reaches no mirror, and goes by the lists that it has.
APT::Get::List-Cleanup "false";
Acquire::Retries "0";
APT::Get::Allow-Downgrades "true";
"""
PIN = "Package: *\nPin: release o=sheepfs\nPin-Priority: 1001\n"
"""Cached packages of the same programs may be of an earlier commit."""


def add_repository(root, directory):
    for suite in SUITES:
        packages = debian_hosts.packages(suite, directory / suite)
        shutil.copytree(packages, root / "srv", dirs_exist_ok=True)
    with signer() as sign:
        done = sign(root / "srv")
    assert done.returncode == 0, done.stderr
    shutil.copy(root / "srv/apt/sheepfs.asc", root / "etc/apt/keyrings")
    (root / "etc/apt/preferences.d/sheepfs").write_text(PIN)
    run_in_tree(root, ADD_SOURCE.replace("http://packages.example.org", "file:/srv"))


@pytest.fixture(scope="module", params=[LATEST, WITHOUT_HOST_RESTART])
def release(request):
    return request.param


@pytest.fixture(scope="module")
def trees(release):
    """A Debian 12 with the old packages, which has downloaded all that it will need of Debian."""
    if reason := debian_hosts.missing() or partition.missing():
        pytest.skip(reason)
    if subprocess.run(["git", "-C", REPOSITORY, "cat-file", "-e", release]).returncode:
        pytest.skip(f"not applicable: this checkout does not have {release}")
    directory = SCRATCH / f"sheepfs-repository-upgrade-{os.getpid()}"
    steps = read_steps()
    install = f"echo '{APT_SETTINGS}' >/etc/apt/apt.conf.d/91test\n{steps.install}"
    install += " etcd-server etcd-client needrestart"
    try:
        old = installed(replace(steps, install=install), "bookworm", directory, release=release)
        layer = debian_hosts.Layer(directory / "downloaded", *old)
        try:
            add_repository(layer.root, directory)
            for command in (
                f"{UPDATE}; apt-get install --download-only --reinstall sheepfs libc6",
                f"{CHANGE_SOURCES}; {UPDATE}; {UPGRADE_DEBIAN} --download-only",
                CHANGE_SOURCES.replace("bookworm/trixie", "trixie/bookworm"),
            ):
                run_in_tree(layer.root, command)
        finally:
            layer.unmount()
        yield [layer.changes, *old]
    finally:
        shutil.rmtree(directory, ignore_errors=True)


@pytest.fixture
def hosts(trees):
    with made_of(trees, NAMES) as made:
        yield made


def found_cluster(hosts):
    first, *others = hosts
    power_on(hosts)
    first.type("echo STORAGED_OPTIONS=--pgs=32 >/etc/default/sheepfs-storaged-disk1")
    join = first.type(read_steps().init).splitlines()[-1]
    for host in others:
        host.type(join)
    wait_healthy(first, read_steps())
    first.type(f"systemctl enable --now {' '.join(SERVICES)}")
    first.type("head -c 1M /dev/urandom >/root/image.raw")
    first.type("sheepctl vdi import /root/image.raw imported")


def on_all_at_once(hosts, command):
    with ThreadPoolExecutor() as pool:
        return list(pool.map(lambda host: typed(host, f"{NO_QUESTIONS}; {command}"), hosts))


def times(host, units, event):
    """Return when each unit last did something. All hosts have this machine's clock."""
    show = f"systemctl show --value --property={event}TimestampMonotonic {' '.join(units)}"
    return [int(each) for each in host.type(show).split()]


def assert_took_turns(hosts, units):
    """Each host has restarted these units in their order, and no two hosts at the same time."""
    turns = []
    for host in hosts:
        stops, starts = times(host, units, "ActiveExit"), times(host, units, "ActiveEnter")
        assert all(stops)
        assert all(start < stop for start, stop in zip(starts, stops[1:], strict=False))
        turns.append((stops[0], starts[-1]))
    assert all(end < begin for (_, end), (begin, _) in pairwise(sorted(turns)))


def upgrade_sheepfs(hosts, release):
    said = on_all_at_once(hosts, UPGRADE)
    assert sum("All storage daemons have version" in each for each in said) == 1
    assert_took_turns(hosts, DAEMONS)
    assert all(times(hosts[0], SERVICES, "ActiveExit"))
    (version,) = {n["version"] for n in json.loads(hosts[0].type("sheepctl node list --json"))}
    assert release not in version
    assert "No program here is outdated" in hosts[0].type("sheepctl host restart")


def update_a_library_unattended(hosts):
    on_all_at_once(hosts, f"{RESTART_AUTOMATICALLY}; apt-get install --reinstall libc6")
    for host in hosts:
        wait_restarted(host)
        print(host.journal("sheepfs-restart"))
        assert "Restarted etcd.service, sheepfs-storaged" in host.journal("sheepfs-restart")
    assert_took_turns(hosts, ["etcd", *DAEMONS])


def stop_at_a_broken_node(first, second):
    drop_in = f"/run/systemd/system/{DAEMONS[0]}.service.d"
    first.type(f"mkdir {drop_in}; printf '[Service]\\nExecStartPre=false' >{drop_in}/broken.conf")
    before = times(second, DAEMONS, "ActiveEnter")
    typed(first, "systemctl daemon-reload; ! sheepctl host restart --all --timeout 2m 2>&1")
    assert "on host1 has failed" in typed(second, "! sheepctl host restart --all 2>&1")
    assert times(second, DAEMONS, "ActiveEnter") == before
    typed(first, f"rm -r {drop_in}; systemctl daemon-reload; sheepctl host restart 2>&1")
    assert "on host2 has not finished" in first.type("sheepctl cluster status")
    typed(second, "sheepctl host restart 2>&1")


def upgrade_debian(host):
    host.type("\n".join((NO_QUESTIONS, CHANGE_SOURCES, UPDATE, UPGRADE_DEBIAN)))
    assert host.type("cat /etc/debian_version").startswith("13")
    assert host.type("ls /usr/lib/sheepfs/lib") == "python3.13\n"


def reboot(host):
    host.shut_down()
    wait_for(host.has_ended, PATIENCE_S, f"{host.name} to power off")
    host.switch_off()
    host.boot()


def use_all_services(host):
    units = ["etcd", *DAEMONS, *SERVICES, "sheepfs-follow", "sheepfs-linger"]
    states = f"systemctl is-active {' '.join(units)} || true"
    wait_for(lambda: set(host.type(states).split()) == {"active"}, PATIENCE_S, "all services")
    wait_healthy(host, read_steps())
    host.type("cmp /root/image.raw /mnt/vdis/imported.raw; systemctl start sheepfs-upkeep")
    for unit in (*SERVICES, "sheepfs-export", "sheepfs-follow", "sheepfs-smart"):
        JOBS[unit](host)
    assert not host.type("systemctl list-units --failed --no-legend 'sheepfs*'")


def test_all_hosts_upgrade_at_once_and_one_goes_on_to_debian_13(hosts, release):
    first, second, third = hosts
    found_cluster(hosts)
    writers = [Writer(host, GUESTS) for host in (second, third)]
    for writer in writers:
        # As for real guests. A restart would also hide that a guest has died of an error.
        spare = f"$nrconf{{override_rc}}{{qr(^{GUESTS})}} = 0;"
        writer.system.type(f"echo '{spare}' >/etc/needrestart/conf.d/guests.conf")
        writer.wait_commits()

    upgrade_sheepfs(hosts, release)
    update_a_library_unattended(hosts)
    stop_at_a_broken_node(first, second)
    typed(first, "\n".join(STOP))
    upgrade_debian(first)
    reboot(first)
    use_all_services(first)

    for writer in writers:
        writer.wait_commits()
        assert times(writer.system, [GUESTS], "ActiveExit") == [0]
        writer.system.type(f"systemctl restart {GUESTS}")
        writer.wait_commits()  # It has first read all its commits.


def test_services_that_ran_through_the_upgrade_of_debian_are_restarted(hosts):
    first = hosts[0]
    found_cluster(hosts)
    writer = Writer(first, GUESTS)
    writer.wait_commits()
    upgrade_debian(first)
    wait_restarted(first)
    assert all(times(first, [*DAEMONS, *SERVICES], "ActiveExit"))
    use_all_services(first)
    writer.wait_commits()
    assert times(first, [GUESTS], "ActiveExit") == [0]


def test_the_only_storage_host_and_a_host_without_storage_take_turns_too(hosts):
    """This cluster is never `ok`, and the second host may write little in etcd."""
    storage, compute = hosts = hosts[:2]
    power_on(hosts)
    storage.type("echo STORAGED_OPTIONS=--pgs=16 >/etc/default/sheepfs-storaged-disk1")
    storage.type("sheepctl cluster init 10.0.0.1")
    compute.type(storage.type("sheepctl cluster token --no-storage | grep 'sheepctl join'"))
    writer = Writer(compute, GUESTS)
    writer.wait_commits()
    on_all_at_once(hosts, f"{UPGRADE} --all --timeout 3m")
    assert_took_turns(hosts, DAEMONS[1:])
    JOBS["sheepfs-restart"](storage)
    writer.wait_commits()
