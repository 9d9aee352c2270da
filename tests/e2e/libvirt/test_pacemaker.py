"""The commands of docs/guide/pacemaker.md, on booted hosts with real Pacemaker and libvirt.

Only the power switch is a mock: a script in the place of `ipmitool`.
"""

import os
import re
import shutil
from textwrap import dedent
from uuid import uuid4
from xml.etree import ElementTree

import pytest

from e2e import debian_hosts, partition
from e2e.guest import IS_ARM
from e2e.libvirt.counting_guest import DOMAIN, NVRAM, commits, write_boot_sector
from e2e.power_cycles import PATIENCE_S, power_on
from e2e.soak import in_soak
from e2e.three_hosts import NAMES, installed, made_of, read_steps, typed, wait_healthy
from harness.scratch import SCRATCH
from sheepctl.quickstart.processes import wait_for

pytestmark = [
    in_soak,
    pytest.mark.timeout(3600),
    pytest.mark.skipif(IS_ARM, reason="not applicable: its domain is a PC"),
]

PAGE = debian_hosts.REPOSITORY / "docs/guide/pacemaker.md"
PREREQUISITES = r"""
# The tree is not booted yet, so a service would start on the machine that runs the test.
printf '#!/bin/sh\nexit 101\n' >/usr/sbin/policy-rc.d; chmod +x /usr/sbin/policy-rc.d
apt-get install --no-install-recommends libvirt-daemon-system qemu-system-x86 openssh-server \
    swtpm-tools
printf 'cgroup_controllers = []\nnamespaces = []\n' >/etc/libvirt/qemu.conf
for n in 1 2 3; do echo 10.0.0.$n host$n >>/etc/hosts; done
mkdir -p /root/.ssh; cd /root/.ssh
ssh-keygen -q -t ed25519 -N '' -f id_ed25519; cp id_ed25519.pub authorized_keys
echo "host? $(cat /etc/ssh/ssh_host_ed25519_key.pub)" >known_hosts
"""
IPMITOOL = """#!/bin/sh
# ipmitool -I lanplus -H ADDRESS ... chassis power on|off|status
for action; do :; done
[ "$action" = status ] || echo "$action" >"/srv/power-$4"
echo "Chassis Power is $(cat "/srv/power-$4" 2>/dev/null || echo on)"
"""
COMMITS_WITHOUT_ETCD = 30
"""Long enough for the mounts' leases to end, and for Pacemaker to check the VM twice."""


def commands(heading):
    """Return the blocks of commands in a section of the page."""
    section = PAGE.read_text().split(f"\n## {heading}\n")[1].split("\n## ")[0]
    return [dedent(block) for block in re.findall(r"(?m)(?:^ {4,}\S.*\n)+", section)]


@pytest.fixture
def hosts():
    if reason := debian_hosts.missing() or partition.missing():
        pytest.skip(reason)
    directory = SCRATCH / f"sheepfs-installed-pacemaker-{os.getpid()}"
    try:
        more = PREREQUISITES, *commands("Install Pacemaker")
        with made_of(installed(read_steps(), "bookworm", directory, *more), NAMES) as made:
            for host in made:
                (host.root / "usr/bin/ipmitool").write_text(IPMITOOL)
                # Containers share the machine's UUID, and libvirt would take them for one host.
                settings = host.root / "etc/libvirt/libvirtd.conf"
                settings.write_text(f'host_uuid = "{uuid4()}"\n')
            power_on(made)
            yield made
            for host in made:
                print(host.journal("pacemaker"))
    finally:
        shutil.rmtree(directory, ignore_errors=True)


def test_pacemaker_keeps_a_vm_running(hosts):
    found_cluster(hosts)
    set_up_pacemaker(hosts[0])
    start_vm(hosts[0])
    spread_state(hosts)
    check_running_vm_is_adopted(hosts[0])
    check_start_is_repeated_while_disk_is_locked(hosts)
    check_standby_migrates(hosts)
    check_outage_of_etcd_goes_unnoticed(hosts)
    check_vm_of_dead_host_restarts(hosts)
    check_vm_returns_from_blackout(hosts)
    check_nothing_was_lost(hosts)


def found_cluster(hosts):
    first, *others = hosts
    first.type("echo STORAGED_OPTIONS=--pgs=16 >/etc/default/sheepfs-storaged-disk1")
    join = typed(first, read_steps().init).splitlines()[-1]
    for host in others:
        typed(host, join)


def set_up_pacemaker(host):
    def are_all_online():
        return len(status(host).findall("nodes/node[@online='true']")) == len(NAMES)

    typed(host, *commands("Connect the hosts"))
    wait_for(are_all_online, PATIENCE_S, "Pacemaker to see all hosts")
    typed(host, *commands("Add the power switches"))


def start_vm(host):
    write_boot_sector(host.root / "root/boot")
    (host.root / "root/vm1.xml").write_text(DOMAIN)
    host.type("truncate -s 4M /mnt/vdis/vm1.raw")
    host.type("dd if=/root/boot of=/mnt/vdis/vm1.raw conv=notrunc,fsync")
    host.type(f"truncate -s 128K {NVRAM}; virsh define /root/vm1.xml; virsh start vm1")
    wait_commits([host])


def spread_state(hosts):
    hosts[0].type("sheepctl backup target add offsite /srv/backups --key-file /root/key")
    hosts[0].type("sheepctl schedule add nightly vm1 --at 02:00 --keep-last 2 --backup offsite")
    typed(hosts[0], *commands("UEFI variables and TPM state"))


def check_running_vm_is_adopted(host):
    domain_id = host.type("virsh domid vm1")
    typed(host, *commands("Add a VM"))
    host.type("crm_resource --wait")
    assert host.type("virsh domid vm1") == domain_id


def check_start_is_repeated_while_disk_is_locked(hosts):
    """Another QEMU stands for a dead host whose lock has not expired."""
    first = hosts[0]

    def has_failed_everywhere():
        logs = [host.root / "var/log/libvirt/qemu/vm1.log" for host in hosts]
        return all(log.exists() and '"write" lock' in log.read_text() for log in logs)

    # The guest ignores the request to shut down.
    first.type("crm resource stop vm1; virsh destroy vm1; crm_resource --wait")
    first.type(
        "systemd-run --unit=lock --service-type=forking qemu-system-x86_64 -daemonize -S"
        " -nodefaults -display none -drive file=/mnt/vdis/vm1.raw,format=raw,if=virtio"
    )
    first.type("crm resource start vm1")
    wait_for(has_failed_everywhere, PATIENCE_S, "the VM's start to fail on each host")
    first.type("systemctl stop lock")
    wait_commits(hosts)
    wait_for(lambda: not failures(first), PATIENCE_S, "all bans to end")


def check_standby_migrates(hosts):
    source = wait_commits(hosts)
    has_tpm = []
    for command in commands("Stop a host for maintenance"):
        typed(hosts[0], command.replace("host1", source.name))
        has_tpm.append(any(source.root.glob("var/lib/libvirt/swtpm/*/tpm2/*.permall")))
    assert has_tpm == [False, True, True], "the page says that a migration deletes the state"
    target = wait_commits([host for host in hosts if host is not source])
    assert "running (migrated)" in target.type("virsh domstate --reason vm1")


def check_outage_of_etcd_goes_unnoticed(hosts):
    running = wait_commits(hosts)
    domain_id = running.type("virsh domid vm1")
    for host in hosts:
        host.type("systemctl kill --signal=STOP etcd")
    wait_commits([running], COMMITS_WITHOUT_ETCD)
    assert not failures(running)
    for host in hosts:
        host.type("systemctl kill --signal=CONT etcd")
    wait_healthy(running, read_steps())
    assert running.type("virsh domid vm1") == domain_id


def check_vm_of_dead_host_restarts(hosts):
    dead = wait_commits(hosts)
    dead.switch_off()
    wait_commits(hosts)
    switched = {file.name for host in hosts for file in host.root.glob("srv/power-*")}
    assert switched == {f"power-10.0.1.{hosts.index(dead) + 1}"}


def check_vm_returns_from_blackout(hosts):
    for host in hosts:
        host.switch_off()
    power_on(hosts)
    wait_commits(hosts)
    show = "systemctl show --value --property"
    for host in hosts:
        mounted = host.type(f"{show} ActiveEnterTimestampMonotonic sheepfs-mount@mnt-vdis")
        started = host.type(f"{show} InactiveExitTimestampMonotonic pacemaker")
        assert 0 < int(mounted) <= int(started)


def check_nothing_was_lost(hosts):
    counted = [number for host in hosts for number in commits(host)]
    assert len(counted) == len(set(counted)), "a commit was lost, or the VM ran twice"
    logs = "".join(host.type("cat /var/log/swtpm/libvirt/qemu/vm1-swtpm.log") for host in hosts)
    assert logs.count("Starting vTPM manufacturing") == 1, "the VM has got a blank TPM"


def wait_commits(hosts, count=2):
    """Wait until the guest has committed some more on one of the hosts, and return that host."""
    enough = {host: len(commits(host)) + count for host in hosts}

    def running():
        return [host for host in hosts if len(commits(host)) >= enough[host]]

    wait_for(running, PATIENCE_S, "the guest to commit")
    (host,) = running()
    return host


def status(host):
    return ElementTree.fromstring(host.type("crm_mon --output-as=xml 2>/dev/null || true"))


def failures(host):
    return [failure.attrib for failure in status(host).iter("failure")]
