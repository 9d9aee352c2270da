"""Three booted hosts get a package whose mount cannot start, under guests (I21)."""

import os
import shutil
import subprocess
from concurrent.futures import ThreadPoolExecutor

import pytest

from e2e import debian_hosts, partition
from e2e.power_cycles import PATIENCE_S, Writer, power_on
from e2e.soak import in_soak
from e2e.three_hosts import NAMES, installed, made_of, read_steps, status, typed, wait_healthy
from harness.scratch import SCRATCH
from sheepctl.quickstart.processes import wait_for

pytestmark = in_soak

OLD = "1f8133bb"
"""Release 0.6, whose mount does not wait for its successor."""
GUESTS = "libvirt-guests"
MOUNT, NODE = "sheepfs-mount@mnt-vdis", "sheepfs-storaged@disk1"
INSTALL = "DEBIAN_FRONTEND=noninteractive dpkg -i --force-confold /root/%s/sheep{ctl,fs}_*.deb 2>&1"
CAUSE = "a fault of this update"
LATE_FAULT = f"async def serve(*_, **__): raise RuntimeError('{CAUSE}')\n"
"""This mount reaches the cluster, and fails only when it is to serve."""
SOURCE = "/usr/lib/sheepfs/lib/*/site-packages"


def break_packages(good, broken):
    broken.mkdir()
    for package in good.glob("sheep*.deb"):
        tree = broken / "tree"
        subprocess.run(["dpkg-deb", "--raw-extract", package, tree], check=True)
        for session in tree.rglob("sheepfs/mount/session.py"):
            session.write_text(session.read_text() + LATE_FAULT)
        build = ["dpkg-deb", "-Znone", "--build", tree, broken / package.name]
        subprocess.run(build, check=True, stdout=subprocess.DEVNULL)
        shutil.rmtree(tree)


@pytest.fixture
def hosts():
    """Hosts that run release 0.6, with this checkout's packages in /root/new and /root/broken."""
    if reason := debian_hosts.missing() or partition.missing():
        pytest.skip(reason)
    if subprocess.run(["git", "-C", debian_hosts.REPOSITORY, "cat-file", "-e", OLD]).returncode:
        pytest.skip(f"not applicable: this checkout does not have {OLD}")
    directory = SCRATCH / f"sheepfs-broken-update-{os.getpid()}"
    try:
        trees = installed(read_steps(), "bookworm", directory, release=OLD)
        new = debian_hosts.packages("bookworm", directory / "new")
        shutil.copytree(new, trees[0] / "root/new")
        break_packages(new, trees[0] / "root/broken")
        with made_of(trees, NAMES) as made:
            first, *others = made
            power_on(made)
            first.type("echo STORAGED_OPTIONS=--pgs=32 >/etc/default/sheepfs-storaged-disk1")
            join = first.type(read_steps().init).splitlines()[-1]
            for host in others:
                host.type(join)
            wait_healthy(first, read_steps())
            yield made
    finally:
        shutil.rmtree(directory, ignore_errors=True)


def on_all_at_once(hosts, command):
    with ThreadPoolExecutor() as pool:
        return list(pool.map(lambda host: typed(host, command), hosts))


def show(host, name, *units):
    return host.type(f"systemctl show --value --property={name} {' '.join(units)}").split()


def unfinished(host):
    findings = status(host, read_steps())["findings"]
    return [each["text"] for each in findings if each["code"] == "work-unfinished"]


def a_broken_package_restarts_nothing(hosts):
    before = [show(host, "MainPID", MOUNT, NODE) for host in hosts]
    for said in on_all_at_once(hosts, f"{INSTALL % 'broken'} && ! sheepctl host restart 2>&1"):
        assert CAUSE in said
    assert [show(host, "MainPID", MOUNT, NODE) for host in hosts] == before
    for name, text in zip(NAMES, sorted(unfinished(hosts[0])), strict=True):
        assert name in text
        assert CAUSE in text


def a_mended_package_finishes_the_upgrade(hosts):
    said = on_all_at_once(hosts, f"{INSTALL % 'new'} && sheepctl host restart 2>&1")
    assert all(f"Restarted {NODE}.service, {MOUNT}.service" in each for each in said)
    assert sum("All storage daemons have version" in each for each in said) == 1
    wait_healthy(hosts[0], read_steps())
    assert not hosts[0].type("ls /run/systemd/system | grep trial || true")


def a_restart_by_hand_waits_for_the_successor(writer):
    host, program = writer.system, f"{SOURCE}/sheepfs/mount/__main__.py"
    host.type(f"cp {program} /root/good.py; echo 'import a_missing_module' | tee {program}")
    host.type(f"! systemctl restart {MOUNT}")
    writer.wait_commits()
    assert f"{MOUNT}.service is enabled, but" in host.type("! sheepctl host restart 2>&1")
    assert unfinished(host)
    host.type(f"cp /root/good.py {program}")
    wait_for(lambda: show(host, "ActiveState", MOUNT) == ["active"], PATIENCE_S, "the successor")
    host.type("sheepctl host restart")
    assert not unfinished(host)


def the_trial_of_an_older_program_leaves_the_mount_alone(host):
    """It ignores the variable, as after a downgrade. `timeout` spares the wait for its end."""
    before, drop_in = show(host, "MainPID", MOUNT), f"/run/systemd/system/{MOUNT}.service.d"
    older = "timeout 15 env -u SHEEPFS_TRIAL sheepfs %f -f --replace"
    host.type(f"mkdir {drop_in}")
    host.type(f"echo -e '[Service]\\nExecStart=\\nExecStart={older}' >{drop_in}/older.conf")
    typed(host, "systemctl daemon-reload; ! sheepctl host restart --all 2>&1")
    assert show(host, "MainPID", MOUNT) == before


def a_broken_node_is_not_restarted(host):
    before = show(host, "MainPID", NODE)
    host.type(f"echo 'import a_missing_module' | tee {SOURCE}/storaged/wiring.py")
    assert "a_missing_module" in host.type("! sheepctl host restart --all 2>&1")
    assert show(host, "MainPID", NODE) == before


def test_no_guest_stops_and_a_mended_package_finishes_the_upgrade(hosts):
    writers = [Writer(host, GUESTS) for host in hosts]

    def all_guests_commit():
        for writer in writers:
            writer.wait_commits()
            assert show(writer.system, "ActiveExitTimestampMonotonic", GUESTS) == ["0"]

    all_guests_commit()
    a_broken_package_restarts_nothing(hosts)
    all_guests_commit()
    a_mended_package_finishes_the_upgrade(hosts)
    all_guests_commit()
    a_restart_by_hand_waits_for_the_successor(writers[0])
    a_broken_node_is_not_restarted(hosts[1])
    the_trial_of_an_older_program_leaves_the_mount_alone(hosts[2])
    all_guests_commit()
    for writer in writers:
        writer.system.type(f"systemctl restart {GUESTS}")
        writer.wait_commits()  # It has first read all its commits.
