"""From the packages, under the shipped units: frozen guests go to S3, and a failure is reported.

One host stores the disks. The other has the role `mount`, and two guests with a real qemu-ga: one
in its libvirt, one in this machine's QEMU. MinIO and the webhook are on the first host's loopback,
behind a certificate of a private CA.
"""

from __future__ import annotations

import json
import os
import re
import shutil
import subprocess
from contextlib import contextmanager
from pathlib import Path

import pytest

from benchmarks.seaweedfs import ADMIN
from e2e import debian_hosts, partition
from e2e.debian_hosts import System
from e2e.guest import AGENT, IS_ARM, OPTIONS, assert_alive, build_guest, missing_for_guest
from e2e.power_cycles import power_on
from e2e.soak import always_or_at_full_length, in_soak
from e2e.three_hosts import GROUPS, SUITES, installed, made_of, read_steps, typed
from fakes.alert_receivers import private_tls, webhook
from fakes.minio import MINIO, running_minio
from fakes.s3_proxy import S3Proxy, error
from harness.scratch import SCRATCH
from sheepctl.quickstart.processes import wait_for
from sheepfs.core.keys import Keys

pytestmark = [in_soak, pytest.mark.skipif(IS_ARM, reason="not applicable: its domain is a PC")]

WAIT_S = 240.0
HOOK_TOKEN = "token-of-the-webhook"
LIBVIRT = "apt-get install --no-install-recommends libvirt-daemon-system qemu-system-x86"
KEYS = Keys("default")
ETCDCTL = (
    "cd /etc/sheepfs/identity; etcdctl --endpoints https://10.0.0.1:2379"
    " --cacert authority.crt --cert identity.crt --key identity.key"
)
IN_A_CONTAINER = "cgroup_controllers = []\nnamespaces = []\n"
DOMAIN = f"""
<domain type="qemu">
  <name>vm1</name>
  <memory unit="MiB">256</memory>
  <os>
    <type arch="x86_64" machine="pc">hvm</type>
    <kernel>/srv/vmlinuz</kernel>
    <initrd>/srv/initramfs</initrd>
    <cmdline>{OPTIONS} task=agent</cmdline>
  </os>
  <features><acpi/></features>
  <devices>
    <controller type="usb" model="none"/>
    <memballoon model="none"/>
    <disk type="volume" device="disk">
      <driver name="qemu" type="raw" cache="none"/>
      <source pool="vdis" volume="vm1.raw"/>
      <target dev="vda" bus="virtio"/>
    </disk>
    <serial type="file"><source path="/srv/console"/></serial>
    <channel type="unix"><target type="virtio" name="org.qemu.guest_agent.0"/></channel>
  </devices>
</domain>
"""


@pytest.fixture(params=always_or_at_full_length(SUITES[:1], SUITES[1:]))
def systems(request):
    if reason := debian_hosts.missing() or partition.missing() or missing_for_guest():
        pytest.skip(reason)
    for program in (AGENT, MINIO):
        if not program.exists():
            pytest.skip(f"needs {program.name}: tools/test fetches it")
    directory = Path(SCRATCH, f"sheepfs-installed-libvirt-{os.getpid()}")
    try:
        trees = installed(read_steps(), request.param, directory, LIBVIRT)
        with made_of(trees, ("storage", "guests")) as made:
            (made[1].root / "etc/libvirt/qemu.conf").write_text(IN_A_CONTAINER)
            power_on(made)
            yield made
            for system in made:
                print(system.journal("sheepfs-*"))
    finally:
        shutil.rmtree(directory, ignore_errors=True)


def test_a_schedule_backs_up_frozen_guests_and_its_failure_is_reported(systems, tmp_path):
    storage, guests = systems
    token = found_cluster(storage, guests)
    tls, authority = private_tls(tmp_path / "tls")
    with (
        storage.on_its_network(),
        running_minio(tmp_path) as minio,
        S3Proxy(minio.port, tls) as s3,
        webhook(tls) as hook,
        running_guests(guests, tmp_path) as consoles,
    ):
        minio.s3.create_bucket(Bucket="backups")
        add_target_and_receiver(storage, s3, hook, authority)
        written = wait_writes(consoles)
        storage.type("sheepctl backup run offsite vm1 vm2")
        assert not any(restores_clean(storage, name) for name in consoles), "clean without a freeze"
        storage.type("sheepctl schedule add often 'vm*' --every 1m --freeze --backup offsite")
        check_next_backup(storage, written)
        written = wait_writes(consoles)
        assert not [text for _, text in hook.messages if "often" in text]

        # As some servers do, it quotes what it refuses.
        s3.rule = lambda _: error(403, "InvalidAccessKeyId", f"no key {ADMIN.access_key}")
        wait_message(hook, "InvalidAccessKeyId")
        s3.rule, hook.status = lambda _: None, 503
        check_next_backup(storage, written)
        wait_log(storage, "sheepfs-alerts", "status 503")
        hook.status = 200
        wait_message(hook, "(?is)resolved.*often")
        wait_writes(consoles)
    for system in systems:
        restarts = system.type("systemctl show --property=NRestarts --value 'sheepfs-*.service'")
        assert set(restarts.split()) == {"0"}
    said = guests.journal("sheepfs-scheduler").partition("only freezes")[2]
    assert not re.search("WARNING|ERROR", said)
    check_secrets(systems, token, str(hook.messages))


def found_cluster(storage: System, guests: System) -> str:
    """Set both hosts up and start their services; return the token by which the second joined."""
    storage.type(f"echo STORAGED_OPTIONS=--pgs={GROUPS} >/etc/default/sheepfs-storaged-disk1")
    typed(storage, "sheepctl cluster init 10.0.0.1")
    join = storage.type("sheepctl cluster token --no-storage")
    typed(guests, join)
    assert json.loads(guests.type("sheepctl identity show --json"))["role"] == "mount"
    assert json.loads(storage.type("sheepctl cluster security --json"))["etcd_limited"]
    storage.type("echo ALERTS_OPTIONS=--delay=1s >>/etc/default/sheepfs")
    storage.type("systemctl enable --now sheepfs-scheduler sheepfs-alerts")
    # As in a cluster that an earlier version has made.
    storage.type(f"{ETCDCTL} role revoke-permission {KEYS.root}mount --prefix {KEYS.freezers}")
    guests.type("systemctl enable --now sheepfs-scheduler")
    wait_log(guests, "sheepfs-scheduler", "sheepctl cluster upgrade")
    storage.type("sheepctl cluster upgrade")
    wait_log(guests, "sheepfs-scheduler", "only freezes")
    return max(join.split(), key=len)


@contextmanager
def running_guests(host: System, directory: Path):
    """Give the console of each guest, by the name of its disk."""
    guest = build_guest(directory / "guest", agent=True)
    shutil.copy(guest.kernel, host.path("/srv/vmlinuz"))
    shutil.copy(guest.initramfs, host.path("/srv/initramfs"))
    host.path("/srv/vm1.xml").write_text(DOMAIN)
    consoles = {"vm1": host.path("/srv/console"), "vm2": directory / "console"}
    for name in consoles:
        host.type(f"sheepctl vdi create {name} 64M --copies 1")
    typed(host, "virsh pool-create-as vdis dir --target /mnt/vdis; virsh create /srv/vm1.xml")
    socket = host.path("/run/sheepfs/qga/vm2.qga")
    agent = (
        *("-chardev", f"socket,path={socket},server=on,wait=off,id=qga0"),
        *("-device", "virtio-serial"),
        *("-device", "virtserialport,chardev=qga0,name=org.qemu.guest_agent.0"),
    )
    with guest.boot(host.path("/mnt/vdis/vm2.raw"), "agent", consoles["vm2"], *agent) as qemu:
        try:
            yield consoles
        finally:
            qemu.kill()


def add_target_and_receiver(host: System, s3: S3Proxy, hook, authority: Path) -> None:
    """Both are refused until their CA is in the host's store; the services are not restarted."""
    add_target = (
        f"echo {ADMIN.secret_key} | sheepctl backup target add offsite s3://backups/site"
        f" --key-file /root/key --endpoint {s3.endpoint} --access-key {ADMIN.access_key}"
    )
    host.type(f"echo 'https://{hook.address}/hook?token={HOOK_TOKEN}' | sheepctl alert add -")
    commands = (add_target, "sheepctl alert test")
    for command in commands:
        assert "not trusted" in host.type(f"! {command}")
    shutil.copy(authority, host.path("/usr/local/share/ca-certificates/private.crt"))
    for command in ("update-ca-certificates", *commands):
        host.type(command)


def wait_writes(consoles: dict[str, Path]) -> dict[str, int]:
    """Wait until all guests write, which a frozen one cannot; return how many lines each has."""

    def count(name: str) -> int:
        text = consoles[name].read_text(errors="replace")
        assert_alive(text)
        return text.count("WROTE")

    wanted = {name: count(name) + 2 for name in consoles}
    wait_for(lambda: all(count(name) >= wanted[name] for name in wanted), WAIT_S, "guests to write")
    return wanted


def check_next_backup(host: System, written: dict[str, int]) -> None:
    """The service's next good run has clean file systems, with the lines that were only cached."""
    wait_log(host, "sheepfs-scheduler", "is done: 2 disks", earlier="0")
    (schedule,) = json.loads(host.type("sheepctl schedule list --json 2>/dev/null"))
    assert schedule["last_run"]["outcome"] == "ok", schedule
    for name, count in written.items():
        assert restores_clean(host, name)
        host.type("e2fsck -fn /srv/disk")
        lines = host.type("debugfs -R 'cat lines' /srv/disk 2>/dev/null").split()
        assert lines[:count] == [str(number + 1) for number in range(count)]


def restores_clean(host: System, name: str) -> bool:
    """Restore a disk's last backup to /srv/disk; return whether its journal needs no replay."""
    host.type(f"rm -f /srv/disk; sheepctl backup restore offsite {name} --file /srv/disk")
    return "needs_recovery" not in host.type("dumpe2fs -h /srv/disk")


def wait_log(host: System, unit: str, text: str, earlier: str = "all") -> None:
    """Wait until a unit logs a text, unless it is in so many `earlier` lines."""
    line = ["timeout", str(WAIT_S), "journalctl", "--follow", f"--lines={earlier}"]
    line += [f"--unit={unit}", f"--directory={host.root}/var/log/journal"]
    with subprocess.Popen(line, stdout=subprocess.PIPE, text=True) as log:
        is_found = any(text in said for said in log.stdout)
        log.terminate()
    assert is_found, f"{unit} on {host.name} does not log {text!r}"


def wait_message(hook, pattern: str) -> None:
    try:
        wait_for(
            lambda: any(re.search(pattern, "\n".join(each)) for each in hook.messages),
            WAIT_S,
            f"an alert with {pattern}",
        )
    finally:
        print(*hook.messages, sep="\n")


def check_secrets(systems: list[System], token: str, alerts: str) -> None:
    """No secret is in any field of a journal, in a log file, an alert or a listing."""
    storage = systems[0]
    keys = [storage.path("/root/key")]
    keys += [system.path("/etc/sheepfs/identity/identity.key") for system in systems]
    secrets = [ADMIN.secret_key, ADMIN.access_key, HOOK_TOKEN, token, "PRIVATE KEY"]
    for key in keys:
        lines = re.findall(r"^[^#\s]{40,}$", key.read_text(), re.MULTILINE)
        assert lines, key
        secrets += lines
    texts = {"alerts": alerts}
    for listing in ("schedule list", "alert list", "backup target list"):
        texts[listing] = storage.type(f"sheepctl {listing} --json")
    for system in systems:
        texts[system.name] = system.type("journalctl --sync; journalctl --all --output=json")
        assert "sheepfs-scheduler.service" in texts[system.name]
        for file in (system.root / "var/log").rglob("*"):
            if file.is_file():
                texts[str(file)] = file.read_text(errors="replace")
    assert not [(where, each) for where, text in texts.items() for each in secrets if each in text]
