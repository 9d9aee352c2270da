"""From the packages of release 0.4 to this checkout's, on booted hosts with certificates."""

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
from sheepctl.quickstart.processes import wait_for
from sheepfs.identity.credentials import describe
from sheepfs.identity.files import CERTIFICATE
from sheephost.restore.stored_authority import stored_authority
from sheephost.system.enrollment import is_renewal_due, read_key

OLD = "cfac6648"
"""Release 0.4, whose secrets are not sealed. test_repository_upgrade.py has the later ones."""
GUESTS = "libvirt-guests"
MOUNT = "sheepfs-mount@mnt-vdis"
DAEMONS = ("etcd", "sheepfs-storaged@disk1")
INSTALL = "DEBIAN_FRONTEND=noninteractive dpkg -i --force-confold /root/new/sheep{ctl,fs}_*.deb"


@pytest.fixture
def hosts():
    """Hosts that have release 0.4 installed, and this checkout's packages in /root/new."""
    if reason := debian_hosts.missing() or partition.missing():
        pytest.skip(reason)
    if subprocess.run(["git", "-C", debian_hosts.REPOSITORY, "cat-file", "-e", OLD]).returncode:
        pytest.skip(f"not applicable: this checkout does not have {OLD}")
    directory = Path(SCRATCH, f"sheepfs-package-upgrade-{os.getpid()}")
    try:
        trees = installed(read_steps(), "bookworm", directory, release=OLD)
        shutil.copytree(debian_hosts.packages("bookworm", directory / "new"), trees[0] / "root/new")
        with made_of(trees, (*NAMES, "host4")) as made:
            yield made
    finally:
        shutil.rmtree(directory, ignore_errors=True)


def slice_of(host, unit):
    """Return the slice that a unit's main process runs in."""
    main = host.type(f"systemctl show --property=MainPID --value {unit}").strip()
    path = host.type(f"grep -E '^0::|name=systemd' /proc/{main}/cgroup | tail -1")
    return next(part for part in path.split("/") if part.endswith(".slice"))


def set_up_secrets(host):
    host.type("sheepctl backup target add offsite /srv/backups --key-file /root/offsite.key")
    host.type("head -c 1M /dev/urandom >/root/small.raw; sheepctl vdi import /root/small.raw small")
    host.type("sheepctl backup run offsite small")
    host.type("sheepctl identity issue admin laptop --to /root/laptop")
    host.type("systemctl start sheepfs-scheduler")


def install_with_an_export_midway(host):
    """Do what the hourly timer may do: run the new program under the old unit."""
    typed(host, INSTALL.replace("dpkg -i", "dpkg --unpack"))
    host.type("! systemctl start sheepfs-export")
    typed(host, "DEBIAN_FRONTEND=noninteractive dpkg --configure --force-confold --pending")


def has_plain_secrets(host):
    content = (host.root / "var/lib/etcd/default/member/snap/db").read_bytes()
    return b"PRIVATE KEY" in content or b"AGE-SECRET-KEY" in content


def seal_secrets(hosts):
    first, second, _ = hosts
    assert "the scheduler on host2" in typed(first, "sheepctl cluster upgrade")
    assert all(map(has_plain_secrets, hosts))
    second.type("systemctl restart sheepfs-scheduler")
    wait_for(lambda: "sealed now" in typed(first, "sheepctl cluster upgrade"), PATIENCE_S, "a key")
    assert not any(map(has_plain_secrets, hosts))


def renew_expired(host):
    """No command has run on this host since the sealing, so its only copy of the key is in etcd."""
    identity = host.root / "etc/sheepfs/identity"
    assert not list(identity.glob("*.cluster-key"))
    me, key = describe(identity), read_key(identity).public_key()
    authority = stored_authority(host.root / "var/lib/etcd/default", identity)
    (identity / CERTIFICATE).write_bytes(authority.certify(me.id, me.name, key, 0, me.addresses))
    assert "sheepctl identity renew" in host.type("! sheepctl host upkeep 2>&1")
    typed(host, "sheepctl identity renew")
    typed(host, "systemctl start sheepfs-upkeep")
    assert not is_renewal_due(identity)
    assert list(identity.glob("*.cluster-key"))


def use_secrets(host):
    typed(host, "sheepctl --identity /root/laptop backup restore offsite small --file /root/back")
    host.type("cmp /root/small.raw /root/back")
    typed(host, "sheepctl backup run offsite small; sheepctl backup verify offsite")


@in_soak
def test_guests_keep_their_files_and_the_cluster_its_secrets(hosts):
    steps = read_steps()
    *hosts, newcomer = hosts
    first, second, third = hosts
    for host in hosts:
        host.boot()
    first.type("echo STORAGED_OPTIONS=--pgs=32 >/etc/default/sheepfs-storaged-disk1")
    join = typed(first, steps.init).splitlines()[-1]
    for host in (second, third):
        typed(host, join)
    wait_healthy(first, steps)
    set_up_secrets(second)
    writers = [Writer(host, GUESTS) for host in (first, third)]

    def wait_commits():
        for writer in writers:
            writer.wait_commits()

    wait_commits()
    for host in hosts:
        if host is third:
            install_with_an_export_midway(host)
        else:
            typed(host, INSTALL)
        typed(host, "systemctl restart etcd; systemctl restart 'sheepfs-storaged@*'")
        wait_commits()
        wait_healthy(host, steps)
    assert "a mount or service on" in typed(first, "sheepctl cluster upgrade")
    for host in hosts:
        typed(host, "systemctl restart 'sheepfs-mount@*'")
        assert {slice_of(host, unit) for unit in DAEMONS} == {"sheepfs.slice"}
    wait_commits()
    seal_secrets(hosts)
    renew_expired(third)
    wait_commits()
    use_secrets(second)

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

    newcomer.boot()
    typed(newcomer, f"{INSTALL}; {join}")  # The old version has made this token.
    assert list((newcomer.root / "etc/sheepfs/identity").glob("*.cluster-key"))
    assert newcomer.type("sheepctl cluster key") == first.type("sheepctl cluster key")
    wait_commits()
