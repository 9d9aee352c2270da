"""The tutorial's commands, typed on three booted hosts.

These points differ from the page:
- The VM is a boot sector that counts, so nobody downloads Debian's image or logs in to it.
- The stick and the share are folders that are already in place.
- Backups go to the share, and not to S3.
"""

import json
import re
import shlex

from e2e.debian_hosts import REPOSITORY
from sheepctl.quickstart.processes import wait_for

PAGE = REPOSITORY / "docs/guide/tutorial.md"
PATIENCE_S = 1800
IMAGE = "debian-12-nocloud-amd64.qcow2"


def read_commands():
    """Return the tutorial's commands in order."""
    text = re.sub(r" \\\n +", " ", PAGE.read_text())
    return re.findall(r"^(?:    |\$ )(\S.*)", text, re.MULTILINE)


class Reader:
    """Goes through the tutorial, and fails if a command is not the expected one.

    Args:
        installs: False if the hosts already have what the commands of apt install.
    """

    def __init__(self, *, drive, encrypts, installs):
        self.left = [each.replace("/dev/sdb", drive) for each in read_commands()]
        if not encrypts:
            self.left = [each.removesuffix(" --encrypt") for each in self.left]
        self.encrypts = encrypts
        self._installs = installs

    def take(self, beginning):
        command = self.left.pop(0)
        assert command.startswith(beginning), command
        return command

    def type(self, hosts, beginning):
        """Type the next command on these hosts, and return what the last one prints."""
        command = self.take(beginning)
        return [host.type(f"cd /root; {command}") for host in hosts][-1]

    def install(self, hosts):
        """Type the commands of apt that come next."""
        while self.left[0].startswith("apt-get"):
            if self._installs:
                self.type(hosts, "apt-get")
            else:
                self.take("apt-get")


def confirm(host, command):
    """Type a command at a terminal, and answer its question. Returns what it prints."""
    said = host.type(f"echo yes | script --quiet --return -c {shlex.quote(command)} /dev/null")
    assert "Type yes to do it" in said
    return said


def read_status(host):
    """Return it as one line."""
    return " ".join(host.type("sheepctl cluster status || true").split())


def wait_for_health(host, verdict):
    def has_verdict():
        return read_status(host).startswith(f"health: {verdict}")

    wait_for(has_verdict, PATIENCE_S, f"health to be {verdict}")


def wait_for_mail(mail, title):
    def has_arrived():
        return any(title in subject for subject, _ in mail.messages)

    wait_for(has_arrived, PATIENCE_S, f"the mail {title!r}")
    mail.messages.clear()


def ticks(host, command="cat /root/console"):
    """Return the numbers that the VM has printed."""
    return [int(each) for each in re.findall(r"TICK (\d{6})", host.type(command))]


def wait_for_tick(host, number, file="/root/console"):
    """Wait until the VM has written or printed a higher number."""
    last = f"grep -aoE 'TICK [0-9]{{6}}' {file} | tail -n 1 | cut -c 6-"
    host.type(f'until test "0$({last})" -gt {number}; do sleep 1; done')


def start_vm(host, command):
    """Start it, again and again while its disk is locked."""
    script = f"until {command} >/root/console; do sleep 5; done"
    host.type(f"touch /root/console; systemd-run --unit=vm --collect sh -c '{script}'")
    wait_for_tick(host, 1)


def create_cluster(reader, hosts):
    first, *others = hosts
    join = confirm(first, reader.take("sheepctl cluster init")).splitlines()[-1]
    command = reader.take("sheepctl join").replace("sheepctl join TOKEN", join)
    for host in others:
        confirm(host, command)
    reader.type([first], "sheepctl cluster key --out")
    reader.type([first], "sheepctl cluster key --saved")
    wait_for_health(first, "ok")
    assert reader.type(others, "sheepctl cluster status").count(" active ") == len(hosts)
    drives = json.loads(first.type("sheepctl drive list --json"))
    assert [each["encrypted"] for each in drives] == [reader.encrypts] * len(hosts)


def run_vm(reader, hosts):
    """Return QEMU's command line."""
    host = hosts[0]
    reader.install(hosts)
    assert reader.take("wget").endswith(IMAGE)
    reader.type([host], "sheepctl vdi import")
    qemu = reader.take("qemu-system")
    reader.take("while sleep 1")  # The test's VM does that by itself.
    start_vm(host, qemu)
    assert host.name in host.type("sheepctl vdi list")
    return qemu


def turn_on_backups(reader, hosts):
    first = hosts[:1]
    reader.type(first, "sheepctl backup target add offsite /mnt")
    reader.take("sheepctl backup target add offsite s3:")
    reader.type(hosts, "systemctl enable --now sheepfs-scheduler")
    reader.type(first, "sheepctl schedule add")
    assert "of 1 disk, backed up to offsite" in reader.type(first, "sheepctl schedule run")
    assert "vm1" in hosts[1].type("sheepctl backup list offsite")
    reader.type(first, "sheepctl metadata backup")
    reader.type(first, "cp /root/offsite.key")


def turn_on_alerts(reader, hosts, mail):
    reader.type(hosts[:1], "sheepctl alert add")
    reader.type(hosts, "systemctl enable --now sheepfs-alerts")
    reader.type(hosts, "sheepctl alert test")
    assert sum("test" in subject for subject, _ in mail.messages) == len(hosts)
    mail.messages.clear()


def pull_another_plug(hosts, mail, boot):
    first, _, third = hosts
    third.switch_off()
    wait_for_tick(first, ticks(first)[-1] + 1)
    wait_for_health(first, "degraded")
    (reasons,) = re.findall(r"```text\n(.*?)```", PAGE.read_text(), re.DOTALL)
    for reason in reasons.splitlines():
        wait_for(lambda reason=reason: reason in read_status(first), PATIENCE_S, reason)
    wait_for_mail(mail, "health is degraded")
    boot(third)
    wait_for_health(first, "ok")
    wait_for_mail(mail, "resolved")


def pull_the_vms_plug(reader, hosts, qemu, boot):
    first, second, _ = hosts
    noted = ticks(first)[-1]
    first.switch_off()
    start_vm(second, qemu)
    reader.take("tail -n 3 /root/ticks")  # The VM first prints what it finds.
    assert ticks(second)[0] >= noted
    boot(first)
    wait_for_health(second, "ok")
    second.type("systemctl stop vm")


def restore_vm(reader, host, noted):
    disk = "/mnt/vdis/vm1.raw"
    reader.install([host])
    reader.type([host], "virt-install")
    wait_for_tick(host, noted + 1, disk)
    reader.type([host], "sheepctl schedule run")
    assert re.search(r"vm1 .*\d\d:\d\d", reader.type([host], "sheepctl vm list"))
    identity = host.type("virsh domuuid vm1")
    for beginning in ("virsh destroy", "virsh undefine", "sheepctl vdi delete"):
        reader.type([host], beginning)
    assert "vm1.raw" not in host.type("sheepctl vdi list")
    reader.type([host], "sheepctl vm restore")
    reader.type([host], "sheepctl vm define")
    (restored,) = ticks(host, f"grep -aoE 'TICK [0-9]+' {disk}")
    assert restored > noted + 1
    reader.type([host], "virsh start")
    wait_for_tick(host, restored, disk)
    assert host.type("virsh domuuid vm1") == identity


def follow(reader, hosts, mail, boot):
    """Do all the steps. `boot` switches a host on again."""
    reader.install(hosts)
    create_cluster(reader, hosts)
    qemu = run_vm(reader, hosts)
    turn_on_backups(reader, hosts)
    turn_on_alerts(reader, hosts, mail)
    pull_another_plug(hosts, mail, boot)
    pull_the_vms_plug(reader, hosts, qemu, boot)
    restore_vm(reader, hosts[0], ticks(hosts[1])[-1])
    assert not reader.left
