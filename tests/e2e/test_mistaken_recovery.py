"""Recoveries on booted hosts, by an administrator who does only what the commands print.

Run with -s to see their output.
"""

import re

import pytest

from e2e.administrator import STATUS, follow_advice, obey, refused, wait_until
from e2e.empty_hosts import empty_hosts
from e2e.power_cycles import Writer, power_on
from e2e.soak import in_soak
from e2e.test_cluster_restore import INIT, write
from e2e.test_host_jobs import GUEST, assert_well, trees  # noqa: F401
from e2e.three_hosts import read_steps, typed, wait_healthy

pytestmark = in_soak

RECOVER = "sheepctl metadata recover --lost 10.0.0.1 10.0.0.2"


@pytest.fixture
def site(trees):  # noqa: F811
    """A cluster of three hosts with the disk vm1, and three spare hosts that are off."""
    with empty_hosts(trees, [f"host{number}" for number in range(1, 7)]) as site:
        first, *others = hosts(site, 1, 2, 3)
        power_on([first, *others])
        first.type("echo STORAGED_OPTIONS=--pgs=16 >/etc/default/sheepfs-storaged-disk1")
        join = first.type(INIT).splitlines()[-1]
        for system in others:
            system.type(f"{join} --drive /dev/sdb")
        wait_healthy(first, read_steps())
        fill(first, "vm1")
        yield site


def hosts(site, *numbers):
    return [site.systems[f"host{number}"] for number in numbers]


def fill(system, disk):
    system.type(f"sheepctl vdi create {disk} 16M")
    write(system, disk)


def digests(system):
    wait_until(system, "ls /mnt/vdis/vm1.raw")
    return system.type("timeout 120 sha256sum /mnt/vdis/vm?.raw")


def work_without(system, node):
    """Change and add a disk while a node is away, and wait until the drives know the names."""
    wait_until(system, f"sheepctl node list | grep -E '^{node} +down'")
    write(system, "vm1")
    fill(system, "vm2")
    wait_until(system, f"{{ {STATUS} || true; }} | grep -E 'copy .*disks: '$(ls /mnt/vdis | wc -l)")
    return digests(system)


def assert_whole(systems, expected):
    wait_healthy(systems[0], read_steps())
    typed(systems[0], "timeout 120 sheepctl cluster check --repair")
    for system in systems:
        assert digests(system) == expected
    for disk in re.findall(r"vm\d", expected):
        systems[0].type(f"sheepctl vdi check --deep {disk}")
        write(systems[-1], disk)


@pytest.mark.parametrize("both_write", [False, True])
def test_a_recovery_behind_a_pulled_cable_is_undone_under_a_guest(site, both_write):
    first, _, third = systems = hosts(site, 1, 2, 3)
    guest = Writer(first, GUEST)
    guest.wait_commits()
    site.network.isolate("host3")
    expected = work_without(first, 3)
    assert RECOVER in refused(third, STATUS)
    assert "may have newer metadata or data: host1, host2" in obey(third, RECOVER)
    if both_write:
        wait_until(third, "sheepctl node list | grep -c ' down ' | grep 2")
        for name in "host1", "host2":
            assert "ONLY COPY" in obey(third, f"sheepctl host remove {name} --yes")
        write(third, "vm1")
        fill(third, "vm3")
    site.network.heal(*site.systems)
    for system in systems[:2]:
        wait_until(system, "journalctl -b -u etcd | grep 'permanently removed'")
    guest.wait_commits()
    # The recovered host knows least, above all once it has removed the others.
    said = refused(third, STATUS)
    assert "TWO SIDES" in said
    assert (STATUS if both_write else "systemctl stop etcd") in said.splitlines()[-1]
    assert follow_advice(systems, first) == ["systemctl stop etcd", "sheepctl metadata rejoin"]
    assert_well(guest, nodes=3)
    assert_whole(systems, expected)


def test_a_guest_runs_through_a_recovery_that_cannot_hear_a_host(site):
    first, second, third = systems = hosts(site, 1, 2, 3)
    guest = Writer(third, GUEST)
    guest.wait_commits()
    process = third.type(f"systemctl show {GUEST} --property=MainPID")
    first.switch_off()
    expected = work_without(third, 1)
    second.type("systemctl kill -s KILL etcd; systemctl stop etcd; rm -r /var/lib/etcd/default/*")
    assert RECOVER in refused(third, STATUS)
    obey(third, RECOVER)
    guest.wait_commits()
    power_on([first])
    follow_advice(systems, third)
    guest.wait_commits()
    assert third.type(f"systemctl show {GUEST} --property=MainPID") == process
    assert_well(guest, nodes=3)
    assert_whole(systems, expected)


def test_drives_that_are_ahead_of_a_recovery_get_their_writes_back(site):
    first, _, third = hosts(site, 1, 2, 3)
    site.network.isolate("host3")
    expected = work_without(first, 3)
    systems = [site.install("host1"), site.install("host2"), third]
    site.network.heal(*site.systems)
    obey(third, RECOVER)
    power_on(systems[:2])
    join = third.type("sheepctl cluster token").splitlines()[-1]
    for system in systems[:2]:
        assert "stays out" in obey(system, f"{join} --drive /dev/sdb")
    assert "two sides" in typed(third, "sheepctl status || true")
    assert follow_advice(systems, third)[0] == "sheepctl cluster restore"
    assert_whole(systems, expected)


def test_drives_move_to_new_addresses_and_the_restore_begins_on_the_outdated_one(site):
    first, second, _ = hosts(site, 1, 2, 3)
    first.type("sheepctl cluster key --out /root/key; sheepctl metadata backup")
    key = first.path("/root/key").read_text()
    first.switch_off()
    expected = work_without(second, 1)
    systems = [site.move_drives(f"host{n}", f"host{n + 3}") for n in (1, 2, 3)]
    power_on(systems)
    systems[0].path("/root/key").write_text(key)
    options = "--drive /dev/sdb --key /root/key"
    assert "restore ADDRESS" in refused(systems[0], f"sheepctl cluster restore {options}")
    said = obey(systems[0], f"sheepctl cluster restore 10.0.0.4 10.0.0.5 10.0.0.6 {options}")
    for system in systems[1:]:
        obey(system, f"{said.splitlines()[-1]} --drive /dev/sdb")
    assert "has newer metadata" in typed(systems[0], "sheepctl status || true")
    assert "cluster restore --from" in follow_advice(systems, systems[0])[0]
    assert_whole(systems, expected)
