"""The tutorial, once on encrypted drives and once on plain ones.

Only guests with a kernel of their own have dm-crypt. They are too slow for apt, so their packages
are installed before the first boot. The hosts with plain drives are containers, and install from a
mirror on their own system drive.
"""

import os
import platform
import shutil
import ssl
import subprocess
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest

from e2e import debian_hosts, guest_host, partition
from e2e.debian_hosts import Layer, System
from e2e.empty_hosts import empty_hosts
from e2e.guest_host import GuestHost
from e2e.guests.tutorial_steps import IMAGE, Reader, follow, read_commands
from e2e.power_cycles import power_on
from e2e.soak import in_soak
from e2e.three_hosts import NAMES, Steps, installed
from fakes.alert_receivers import mail_server
from harness.scratch import SCRATCH

pytestmark = [in_soak, pytest.mark.timeout(3 * 3600)]

SLOWDOWN = 6
MAIL_HOST, MAIL_PORT = "mail.example.com", 587
MAKE_MIRROR = """
mkdir /srv/mirror; cd /srv/mirror
mv /var/cache/apt/archives/*.deb .
apt-ftparchive packages . >Packages
echo 'deb [trusted=yes] file:/srv/mirror ./' >/etc/apt/sources.list
rm -r /var/lib/apt/lists/*
"""
LIBVIRT_IN_A_CONTAINER = """
mkdir /etc/libvirt
printf 'cgroup_controllers = []\\nnamespaces = []\\n' >/etc/libvirt/qemu.conf
echo force-confold >/etc/dpkg/dpkg.cfg.d/keep-settings
"""


@pytest.fixture
def directory():
    if reason := debian_hosts.missing() or partition.missing():
        pytest.skip(reason)
    path = SCRATCH / f"sheepfs-tutorial-{os.getpid()}"
    yield path
    shutil.rmtree(path, ignore_errors=True)


def apt_commands():
    return [each for each in read_commands() if each.startswith("apt-get")]


def make_vm_image(path):
    code, raw = path.with_suffix(".o"), path.with_suffix(".raw")
    subprocess.run(["as", "-o", code, Path(__file__).with_name("ticking.s")], check=True)
    subprocess.run(["objcopy", "--output-target=binary", code, raw], check=True)
    os.truncate(raw, 16 << 20)
    subprocess.run(["qemu-img", "convert", "-O", "qcow2", raw, path], check=True)


def debian_after(commands, directory):
    """Return the trees of a Debian that has run these commands, and has the VM's image."""
    suite = platform.freedesktop_os_release()["VERSION_CODENAME"]
    script = "\n".join(["mkdir /mnt/backups /media/stick", *commands])
    changes, bare = installed(Steps(script, "", ""), suite, directory)
    make_vm_image(changes / "root" / IMAGE)
    return changes, bare


def make_guests_image(directory):
    layer = Layer(directory / "adapted", *debian_after(apt_commands(), directory))
    try:
        (directory / "share").mkdir()
        with (layer.root / "etc/fstab").open("a") as table:
            table.write(f"share /mnt/backups hostfs {directory / 'share'} 0 0\n")
        guest_host.make_image(layer.root, directory, SLOWDOWN)
    finally:
        layer.remove()


@pytest.fixture
def mail_keys(tmp_path):
    """Give the mail server's key and certificate."""
    key, certificate = tmp_path / "mail.key", tmp_path / "mail.crt"
    names = "-subj", f"/CN={MAIL_HOST}", "-addext", f"subjectAltName=DNS:{MAIL_HOST}"
    files = "-noenc", "-keyout", key, "-out", certificate
    subprocess.run(["openssl", "req", "-x509", *names, *files], check=True, capture_output=True)
    return key, certificate


@contextmanager
def mail_provider(network, hosts, keys):
    """Give the mail server that the tutorial names. Only these hosts find it and trust it."""
    address = network.address(partition.ADMIN)
    key, certificate = keys
    for host in hosts:
        host.type(
            f"echo {address} {MAIL_HOST} >>/etc/hosts\n"
            f"echo '{certificate.read_text()}' >>/{debian_hosts.CERTIFICATES}\n"
            "sync"
        )
    with ExitStack() as stack:
        with partition.on_network(network.network(partition.ADMIN)):
            mail = stack.enter_context(mail_server(address, MAIL_PORT))
        mail.starttls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        mail.starttls.load_cert_chain(certificate, key)
        yield mail


@pytest.fixture
def guests(directory, mail_keys):
    """Give three booted hosts that have all packages, and their network.

    Their date lags, so a certificate that was made after them would not be valid yet.
    """
    if reason := guest_host.missing():
        pytest.skip(reason)
    make_guests_image(directory)
    network = partition.Hosts(NAMES, "10.0.0")
    with ExitStack() as stack:
        stack.callback(network.remove)
        network.make()
        hosts = [GuestHost(directory, name, network) for name in NAMES]
        for host in hosts:
            stack.callback(host.switch_off)
            host.install()
            host.switch_on("a")
        for host in hosts:
            host.wait_booted()
        yield hosts, network


@pytest.fixture
def containers(directory):
    """Give three booted hosts with a bare Debian, and their network."""
    downloads = [f"{each} --download-only" for each in apt_commands() if " install " in each]
    trees = debian_after([*downloads, MAKE_MIRROR, LIBVIRT_IN_A_CONTAINER], directory)
    with empty_hosts(trees, NAMES) as site:
        hosts = list(site.systems.values())
        for host in hosts:
            host.bind(directory / "share", "/mnt/backups")
        power_on(hosts)
        yield hosts, site.network


def test_the_tutorial_works_on_encrypted_drives(guests, directory, mail_keys):
    hosts, network = guests
    reader = Reader(drive="/dev/drive-a", encrypts=True, installs=False)
    with mail_provider(network, hosts, mail_keys) as mail:
        follow(reader, hosts, mail, lambda host: host.boot("a"))
    for host in hosts:
        host.switch_off()
        assert b"TICK 0" not in host.drive("a").read_bytes()


def test_the_tutorial_works_from_a_bare_debian(containers, directory, mail_keys):
    hosts, network = containers
    reader = Reader(drive="/dev/sdb", encrypts=False, installs=True)
    with mail_provider(network, hosts, mail_keys) as mail:
        follow(reader, hosts, mail, System.boot)
