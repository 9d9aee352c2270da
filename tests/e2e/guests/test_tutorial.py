"""The tutorial's commands, typed on three booted hosts with the packages and real dm-crypt.

The hosts reach no mirror, so the commands of apt run before their first boot.
"""

import json
import os
import platform
import re
import shutil
import subprocess
from contextlib import ExitStack
from pathlib import Path

import pytest

from e2e import debian_hosts, guest_host, partition
from e2e.debian_hosts import REPOSITORY, Layer
from e2e.guest_host import GuestHost
from e2e.soak import in_soak
from e2e.three_hosts import NAMES, Steps, installed
from fakes.alert_receivers import mail_server
from harness.scratch import SCRATCH
from sheepctl.quickstart.processes import wait_for

SLOWDOWN = 6
PATIENCE_S = 1800
IMAGE = "debian-12-nocloud-amd64.qcow2"


def read_commands():
    """Return the tutorial's commands in order, with this test's drive."""
    text = (REPOSITORY / "docs/guide/tutorial.md").read_text()
    text = re.sub(r" \\\n +", " ", text).replace("/dev/sdb", "/dev/drive-a")
    return re.findall(r"^(?:    |\$ )(\S.*)", text, re.MULTILINE)


class Reader:
    """Goes through the tutorial, and fails if a command is not the expected one."""

    def __init__(self):
        self.left = [each for each in read_commands() if not each.startswith("apt-get")]

    def take(self, beginning):
        command = self.left.pop(0)
        assert command.startswith(beginning), command
        return command

    def type(self, hosts, beginning):
        """Type the next command on these hosts, and return what the last one prints."""
        command = self.take(beginning)
        return [host.type(f"cd /root; {command}") for host in hosts][-1]


def make_vm_image(path):
    code, raw = path.with_suffix(".o"), path.with_suffix(".raw")
    subprocess.run(["as", "-o", code, Path(__file__).with_name("ticking.s")], check=True)
    subprocess.run(["objcopy", "--output-target=binary", code, raw], check=True)
    os.truncate(raw, 16 << 20)
    subprocess.run(["qemu-img", "convert", "-O", "qcow2", raw, path], check=True)


def build_system(directory):
    install = "\n".join(each for each in read_commands() if each.startswith("apt-get"))
    suite = platform.freedesktop_os_release()["VERSION_CODENAME"]
    trees = installed(Steps(install, "", ""), suite, directory)
    layer = Layer(directory / "adapted", *trees)
    try:
        make_vm_image(layer.root / "root" / IMAGE)
        for folder in (directory / "share", layer.root / "mnt/backups", layer.root / "media/stick"):
            folder.mkdir()
        with (layer.root / "etc/fstab").open("a") as table:
            table.write(f"share /mnt/backups hostfs {directory / 'share'} 0 0\n")
        guest_host.make_image(layer.root, directory, SLOWDOWN)
    finally:
        layer.remove()


@pytest.fixture
def site():
    """Give three booted hosts, and a mail server."""
    if reason := guest_host.missing() or debian_hosts.missing() or partition.missing():
        pytest.skip(reason)
    directory = SCRATCH / f"sheepfs-tutorial-{os.getpid()}"
    network = partition.Hosts(NAMES, "10.0.0")
    with ExitStack() as stack:
        stack.callback(shutil.rmtree, directory, ignore_errors=True)
        build_system(directory)
        stack.callback(network.remove)
        network.make()
        with partition.on_network(network.network(partition.ADMIN)):
            mail = stack.enter_context(mail_server(network.address(partition.ADMIN)))
        hosts = [GuestHost(directory, name, network) for name in NAMES]
        for host in hosts:
            stack.callback(host.switch_off)
            host.install()
            host.switch_on("a")
        for host in hosts:
            host.wait_booted()
        yield hosts, mail


def wait_for_health(host, verdict):
    def has_verdict():
        return host.attempt("sheepctl cluster status")[1].startswith(f"health: {verdict}")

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
    join = reader.type([first], "sheepctl cluster init").splitlines()[-1]
    command = reader.take("sheepctl join").replace("sheepctl join TOKEN", join)
    for host in others:
        host.type(command)
    reader.type([first], "sheepctl cluster key --out")
    reader.type([first], "sheepctl cluster key --saved")
    wait_for_health(first, "ok")
    assert reader.type(others, "sheepctl cluster status").count(" active ") == len(hosts)
    drives = json.loads(first.type("sheepctl drive list --json"))
    assert [each["encrypted"] for each in drives] == [True] * len(hosts)


def run_vm(reader, host):
    """Return QEMU's command line."""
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
    receiver = f"'mailto://{mail.address}?from=sheepfs@example.com&to=ops@example.com'"
    hosts[0].type(re.sub("'.*'", receiver, reader.take("sheepctl alert add")))
    reader.type(hosts, "systemctl enable --now sheepfs-alerts")
    reader.type(hosts, "sheepctl alert test")
    assert sum("test" in subject for subject, _ in mail.messages) == len(hosts)
    mail.messages.clear()


def pull_another_plug(hosts, mail):
    first, _, third = hosts
    third.switch_off()
    wait_for_tick(first, ticks(first)[-1] + 1)
    wait_for_health(first, "degraded")
    wait_for_mail(mail, "health is degraded")
    third.boot("a")
    wait_for_health(first, "ok")
    wait_for_mail(mail, "resolved")


def pull_the_vms_plug(reader, hosts, qemu):
    first, second, _ = hosts
    noted = ticks(first)[-1]
    first.switch_off()
    start_vm(second, qemu)
    reader.take("tail -n 3 /root/ticks")  # The VM first prints what it finds.
    assert ticks(second)[0] >= noted
    first.boot("a")
    wait_for_health(second, "ok")
    second.type("systemctl stop vm")


def restore_vm(reader, host, noted):
    disk = "/mnt/vdis/vm1.raw"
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


@in_soak
@pytest.mark.timeout(3 * 3600)
def test_the_tutorial_works_to_the_letter(site):
    hosts, mail = site
    reader = Reader()
    create_cluster(reader, hosts)
    qemu = run_vm(reader, hosts[0])
    turn_on_backups(reader, hosts)
    turn_on_alerts(reader, hosts, mail)
    pull_another_plug(hosts, mail)
    pull_the_vms_plug(reader, hosts, qemu)
    restore_vm(reader, hosts[0], ticks(hosts[1])[-1])
    assert not reader.left
    for host in hosts:
        host.switch_off()
        assert b"TICK 0" not in host.drive("a").read_bytes()
