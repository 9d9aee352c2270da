"""Encrypted drives on real dm-crypt, in a guest that boots with systemd.

Each chapter begins with a boot and ends with a power cut.
"""

import json
import re

import pytest

from e2e import guest_host
from e2e.soak import in_soak

PATTERN = "what-a-VM-has-written"
CONTENT = f"seq -f '{PATTERN} %09.0f' 65536"
"""2 MiB, in which no two blocks are the same."""
A, B, C, D = (f"/dev/drive-{name}" for name in "abcd")
INIT = f"sheepctl cluster init {guest_host.ADDRESS} --drive {A}"

OWN_VOLUME = f"""(umask 077; head -c 64 /dev/urandom >/root/d.key)
cryptsetup luksFormat -q --pbkdf pbkdf2 --pbkdf-force-iterations 1000 {D} /root/d.key
echo "sheep-d UUID=$(cryptsetup luksUUID {D}) /root/d.key luks" >>/etc/crypttab
cryptsetup open --key-file /root/d.key {D} sheep-d
sync
sheepctl drive add /dev/mapper/sheep-d --yes"""
"""The recipe of release 0.5's manual, with a cheaper key derivation."""


@pytest.fixture(scope="module")
def system(tmp_path_factory):
    if reason := guest_host.missing():
        pytest.skip(reason)
    directory = tmp_path_factory.mktemp("system")
    guest_host.build_system(directory)
    return directory


@pytest.fixture
def host(system):
    host = guest_host.GuestHost(system)
    for name in "abcd":
        host.drive(name).unlink()
    host.install()
    yield host
    host.switch_off()


def until(host, command):
    host.type(f"timeout 300 bash -c 'until {command}; do sleep 2; done'")


def write_disk(host, copies):
    host.type(f"sheepctl vdi create vm 2M --copies {copies}")
    write = "-c 'write -s /run/content 0 2M' -c flush"
    host.type(f"{CONTENT} >/run/content; qemu-io -f raw --cache=none {write} /mnt/vdis/vm.raw")


def read_disk(host):
    until(host, "test -e /mnt/vdis/vm.raw")
    host.type(f"{CONTENT} | cmp - /mnt/vdis/vm.raw")


def is_readable(host, name):
    return PATTERN.encode() in host.drive(name).read_bytes()


def findings(host):
    said = host.attempt("sheepctl cluster status")[1]
    codes = r"cluster-key-unsaved|drive-(?:plain|key-unsealed|encryption|stays-locked)"
    return set(re.findall(codes, said))


def save_key(host, name):
    host.type(f"sheepctl cluster key --out /root/{name}; sheepctl cluster key --saved /root/{name}")
    (host.directory / name).write_text(host.type(f"tail -n 1 /root/{name}"))


def key_id(host, name):
    return (host.directory / name).read_text().split("-")[3].lower()


def sealed_by(host, drive):
    header = json.loads(host.type(f"cryptsetup luksDump --dump-json-metadata {drive}"))
    return {json.loads(token["sealed"])["sealed_by"] for token in header["tokens"].values()}


def refused(host, command):
    code, said = host.attempt(command)
    assert code != 0
    return said


def create_encrypted(host):
    host.boot("a")
    host.type(f"{INIT} --encrypt")
    write_disk(host, 1)
    assert findings(host) == {"cluster-key-unsaved"}
    save_key(host, "first.key")
    # The next chapter's boot shows that both are mended.
    host.type("rm -r /etc/sheepfs/drive-keys; sed -i /sheepfs-/d /etc/crypttab")
    refused(host, "systemctl start sheepfs-upkeep")
    assert findings(host) == {"drive-stays-locked"}
    host.type("ls /etc/sheepfs/drive-keys/*.key && sheepctl host upkeep")
    assert findings(host) == set()
    host.switch_off()
    assert not is_readable(host, "a")


def replace_drive(host):
    host.boot("a", "b", "c")
    read_disk(host)
    host.type(f"sheepctl drive replace 1 {B} --yes")
    assert len(host.type("grep -h sheepfs- /etc/crypttab /etc/fstab").splitlines()) == 2
    host.type(f"sheepctl drive add {C}")
    read_disk(host)
    host.switch_off()


def rotate(host):
    """The rotation never reaches drive C, as if its host had died."""
    host.boot("b", "c")
    read_disk(host)
    host.type(f"mv $(realpath {C}) /dev/hidden")
    assert "is not sealed" in host.type("sheepctl identity rotate --begin")
    assert len(sealed_by(host, B)) == 2
    assert findings(host) == {"cluster-key-unsaved", "drive-key-unsealed"}
    save_key(host, "second.key")
    refused(host, "systemctl start sheepfs-upkeep")
    assert sealed_by(host, B) == {key_id(host, "second.key")}
    assert sealed_by(host, "/dev/hidden") == {key_id(host, "first.key")}
    host.type("systemctl start sheepfs-export; ! journalctl | grep SHEEPFS-KEY-")
    host.switch_off()
    assert not any(is_readable(host, name) for name in "abc")


def reinstall(host):
    first, second = ((host.directory / f"{n}.key").read_text().strip() for n in ("first", "second"))
    host.install()
    host.boot("b", "c")
    before = host.drive("b").read_bytes()
    restore = f"sheepctl cluster restore --drive {B} --key - --yes"
    said = refused(host, f"echo {first} | {restore}")
    assert f"needs the cluster key {key_id(host, 'second.key')}" in said
    assert host.drive("b").read_bytes() == before
    host.type(f"echo {second} | {restore}")
    host.type(f"sheepctl drive add {C}")
    assert sealed_by(host, C) == {key_id(host, "second.key")}
    read_disk(host)
    # To `join`, a host without its drive's key and lines looks like a reinstalled one.
    host.type(
        "systemctl stop sheepfs-storaged@disk1; umount --lazy /var/lib/sheepfs/disk1;"
        f' uuid=$(cryptsetup luksUUID {B}); sed -i "/$uuid/d" /etc/fstab /etc/crypttab;'
        " rm /etc/sheepfs/drive-keys/$uuid.key; cryptsetup close --deferred sheepfs-$uuid"
    )
    until(host, f"! lsblk {B} | grep crypt")
    host.type(f"$(sheepctl cluster token) --drive {B}")
    read_disk(host)
    host.switch_off()


def rescue(host):
    host.install()
    host.boot("b", "c")
    key = (host.directory / "second.key").read_text().strip()
    for name, drive in ("b", B), ("c", C):
        opened = json.loads(host.type(f"echo {key} | sheepctl drive open {drive} --key - --json"))
        host.type(f"mkdir /mnt/{name}; mount -o ro {opened['device']} /mnt/{name}")
    export = "--metadata $(ls /mnt/b/metadata/*.json | tail -n 1)"
    host.type(f"sheepctl rescue vm {export} --out /root/vm.raw --data /mnt/b /mnt/c")
    host.type(f"{CONTENT} | cmp - /root/vm.raw")
    host.switch_off()


@in_soak
def test_the_cluster_key_alone_brings_every_byte_back(host):
    for chapter in (create_encrypted, replace_drive, rotate, reinstall, rescue):
        chapter(host)


def wait_for_plan(host, node):
    """Return the plan of a conversion, which is refused until all copies are in sync."""
    until(host, f"sheepctl drive encrypt {node} --dry-run >/run/plan 2>&1")
    return host.type("cat /run/plan")


def begin_conversion(host):
    """Three copies on three drives, so none can be drained. The power fails half way."""
    host.boot("a", "b", "d")
    host.type(INIT)
    host.type(f"sheepctl drive add {B}")
    host.type(OWN_VOLUME)
    write_disk(host, 3)
    host.type("sheepctl cluster security --encrypt")
    save_key(host, "first.key")
    # That command seals the drives of its own host. On other hosts, the upkeep does.
    host.type(f"cryptsetup token remove --token-id 0 {D}; systemctl start sheepfs-upkeep")
    assert sealed_by(host, D) == {key_id(host, "first.key")}
    assert findings(host) == {"drive-plain"}
    assert "ONE COPY FEWER" in wait_for_plan(host, 1)
    assert [is_readable(host, name) for name in "abd"] == [True, True, False]
    said = host.type(
        "sheepctl drive encrypt 1 --yes >/run/said 2>&1 &"
        " until grep -q 'overwrite and encrypt' /run/said || ! kill -0 $!; do sleep 0.2; done;"
        " cat /run/said"
    )
    assert "overwrite and encrypt" in said
    host.switch_off()


def finish_conversion(host):
    host.boot("a", "b", "c", "d")
    read_disk(host)
    said = refused(host, "sheepctl drive encrypt 2 --yes")
    assert "has not finished" in said or "cannot spare node 2" in said
    assert "is now node 4" in host.type("sheepctl drive encrypt 1 --yes")
    host.type(f"sheepctl drive add {C}")
    assert "moves to other drives first" in wait_for_plan(host, B)
    assert "is now node 6" in host.type(f"sheepctl drive encrypt {B} --yes")
    assert findings(host) == set()
    host.type("sheepctl cluster recovery --peer-wait 5s")  # The next boot lacks a node.
    host.switch_off()
    assert not any(is_readable(host, name) for name in "abcd")


def boot_with_a_dead_drive(host):
    host.boot("a", "b", "d")
    # The host has come up while systemd is still looking for the drive.
    host.type(
        "systemctl is-active basic.target; systemctl list-jobs | grep 'uuid.*device.*running'"
    )
    read_disk(host)
    drives = json.loads(host.type("sheepctl drive list --json"))
    assert [each["node"] for each in drives if each["total"] and each["encrypted"]] == [3, 4, 6]
    host.switch_off()


@in_soak
def test_a_conversion_leaves_no_plain_data_and_loses_none(host):
    for chapter in (begin_conversion, finish_conversion, boot_with_a_dead_drive):
        chapter(host)
