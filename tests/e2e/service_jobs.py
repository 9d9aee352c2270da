"""For each service of the packages, a job that shows on a booted host that it works."""

from __future__ import annotations

import json
import platform

from e2e.debian_hosts import System
from e2e.power_cycles import Writer
from sheepctl.quickstart.processes import wait_for
from sheepfs import kernels
from sheepfs.identity.authority import Authority
from sheepfs.identity.credentials import describe
from sheepfs.identity.files import CERTIFICATE
from sheepfs.kernels import block_reads
from sheephost.system.enrollment import read_key

WAIT_S = 240.0
READ_LOCALLY = """
disk=/mnt/vdis/imported.raw
exec 3<>$disk
dd if=/dev/urandom bs=1M seek=2 count=1 conv=notrunc,fsync status=none >&3
dd if=$disk of=/dev/null bs=4k skip=512 count=256 iflag=direct status=none
cat /proc/$(systemctl show --property=MainPID --value sheepfs-mount@mnt-vdis)/maps
"""

CREATE_VOLUME = """
import botocore.session
ec2 = botocore.session.Session().create_client("ec2", endpoint_url="http://127.0.0.1:8773")
zone = ec2.describe_availability_zones()["AvailabilityZones"][0]["ZoneName"]
print(ec2.create_volume(AvailabilityZone=zone, Size=1)["VolumeId"])
"""
LIST_DISKS = """
import urllib.parse, urllib.request
browser = urllib.request.build_opener(urllib.request.HTTPCookieProcessor)
home = "http://127.0.0.1:8780"
browser.addheaders.append(("Origin", home))
form = {"name": "alice", "password": "a long password"}
browser.open(f"{home}/login", urllib.parse.urlencode(form).encode())
print(browser.open(f"{home}/disks").read().decode())
"""
CLAIM_VOLUME = """
import grpc
from sheepfs_csi.messages import classes_of
block = {"block": {}, "access_mode": {"mode": 1}}
request = classes_of("CreateVolume")[0](name="pvc-1", volume_capabilities=[block])
driver = grpc.insecure_channel("unix:/var/lib/kubelet/plugins/csi.sheepfs/csi.sock")
driver.unary_unary("/csi.v1.Controller/CreateVolume")(request.SerializeToString())
"""


def assert_kernels_are_compiled(host: System, unit: str) -> None:
    wait_for(lambda: "kernels: " in host.journal(unit), WAIT_S, f"{unit} to name its kernels")
    for name in kernels.names():
        assert f"{name} compiled" in host.journal(unit)


def store_an_image(host: System) -> None:
    assert_kernels_are_compiled(host, "sheepfs-storaged@*")
    host.type("qemu-img create -f qcow2 /root/image.qcow2 4M")
    host.type("qemu-io -c 'write -P 120 0 1M' /root/image.qcow2")
    host.type("sheepctl vdi import /root/image.qcow2 imported")
    pack_it(host)


def pack_it(host: System) -> None:
    """The coder and the compressor must load within the unit's restrictions."""
    host.type("sed -i 's/--listen/--zone other --listen/' /etc/default/sheepfs-storaged-disk2")
    host.type("systemctl restart sheepfs-storaged@disk2")
    wait_for(lambda: "other" in host.type("sheepctl node list"), WAIT_S, "the second zone")
    host.type("sheepctl cold create archive --code 1+1 --yes")
    host.type("sheepctl vdi cold imported archive --now")
    space = json.loads(host.type("sheepctl vdi info imported --json"))["cold"]["space"]
    assert space["cold"] == 1 << 20 > space["stored"]
    assert "libisal" not in host.journal("sheepfs-storaged@*")


def has_io_uring() -> bool:
    try:
        kernels.pick(block_reads.Ring)()
    except OSError:
        return False
    return True


def read_it(host: System) -> None:
    assert_kernels_are_compiled(host, "sheepfs-mount@*")
    assert host.type("head -c 4 /mnt/vdis/imported.raw") == "xxxx"
    # A unit that forbids a fast path would only be slower.
    assert "instead of" not in host.journal("sheepfs-storaged@*") or not has_io_uring()
    if platform.machine() == "x86_64":
        wait_for(lambda: "/segments/0" in host.type(READ_LOCALLY), WAIT_S, "local reads")


def create_a_volume(host: System) -> None:
    (host.root / "root/client.py").write_text(CREATE_VOLUME)
    before = len(json.loads(host.type("sheepctl vdi list --json")))
    volume = host.type(
        "systemctl start sheepfs-ebs;"
        ' eval "$(sheepctl ebs key create test --env 2>/dev/null)";'
        " AWS_EC2_METADATA_DISABLED=true /usr/lib/sheepfs/bin/python /root/client.py"
    )
    assert volume.startswith("vol-")
    assert len(json.loads(host.type("sheepctl vdi list --json"))) == before + 1


def show_the_disks(host: System) -> None:
    (host.root / "root/browser.py").write_text(LIST_DISKS)
    host.type("echo a long password | sheepctl console user create alice --password")
    host.type("systemctl start sheepfs-console")
    wait_for(lambda: "imported" in host.type("python3 /root/browser.py"), WAIT_S, "the disks")


def serve_a_claim(host: System) -> None:
    (host.root / "root/provisioner.py").write_text(CLAIM_VOLUME)
    host.type("grep -q csi.sheepfs /usr/share/sheepfs/kubernetes.yaml")
    host.type("systemctl start sheepfs-csi && /usr/lib/sheepfs/bin/python /root/provisioner.py")
    host.type("systemctl stop sheepfs-csi && sheepctl vdi info kubernetes/pvc-1")


def run_a_schedule(host: System) -> None:
    host.type("sheepctl backup target add local /srv/backups --key-file /root/backup.key")
    host.type("sheepctl schedule add often imported --every 1m --keep-last 1 --backup local")
    host.type("systemctl start sheepfs-scheduler")

    def last_run() -> dict | None:
        return json.loads(host.type("sheepctl schedule list --json"))[0]["last_run"]

    wait_for(last_run, WAIT_S, "a run")
    assert last_run()["outcome"] == "ok", last_run()
    host.type("systemctl stop sheepfs-scheduler && sheepctl schedule remove often")
    assert "imported" in host.type("sheepctl backup list local")


def watch_the_cluster(host: System) -> None:
    host.type("sheepctl alert add json://127.0.0.1:8799 && systemctl start sheepfs-alerts")
    listing = "sheepctl alert list --json 2>/dev/null"
    wait_for(lambda: json.loads(host.type(listing))["services"], WAIT_S, "a sender of alerts")
    assert host.type("systemctl is-active sheepfs-alerts") == "active\n"
    assert host.type("systemctl show --property=NRestarts --value sheepfs-alerts") == "0\n"
    host.type("systemctl stop sheepfs-alerts")


def renew_a_certificate_that_has_expired(host: System) -> None:
    """`identity renew` makes one that the service renews at once."""
    host.type("sheepctl identity save /root/authority")
    identity = host.root / "etc/sheepfs/identity"
    me, key = describe(identity), read_key(identity).public_key()
    ended = Authority.load(host.root / "root/authority").certify(
        me.id, me.name, key, 0, me.addresses
    )
    host.type("systemctl stop sheepfs-ebs sheepfs-console")
    (identity / CERTIFICATE).write_bytes(ended)
    wait_for(lambda: describe(identity).is_over, WAIT_S, "the certificate to expire")
    host.type("systemctl restart --no-block etcd")
    assert "sheepctl identity renew" in host.type("! sheepctl host upkeep 2>&1")
    host.type("sheepctl identity renew")
    stopgap = describe(identity).until
    upkeep = "systemctl reset-failed; systemctl start sheepfs-upkeep || true"
    wait_for(lambda: (host.type(upkeep), describe(identity).until > stopgap)[1], WAIT_S, "upkeep")


def wait_at_shutdown(host: System) -> None:
    """No unit orders this guest against the storage daemons."""
    writer = Writer(host, "some-guest")
    writer.wait_commits()
    writer.hold()
    host.shut_down()
    wait_for(lambda: "waiting for" in host.journal("sheepfs-linger"), WAIT_S, "the host to wait")
    writer.wait_commits()
    writer.release()
    wait_for(host.has_ended, WAIT_S, "the host to power off")
    assert writer.has_ended()


def export_the_metadata(host: System) -> None:
    host.type("systemctl is-active sheepfs-export.timer && systemctl start sheepfs-export")
    assert ".json" in host.type("ls /var/lib/sheepfs-metadata/*")


def copy_a_new_name(host: System) -> None:
    host.type("sheepctl vdi create followed 1M --copies 1")
    search = "grep -rl followed.raw /var/lib/sheepfs/disk1/metadata || true"
    wait_for(lambda: host.type(search), WAIT_S, "the name to reach the drive")


def save_smart_reports(host: System) -> None:
    """The host has no real drive, so this shows only that the unit runs in its sandbox."""
    host.type("systemctl is-active sheepfs-smart.timer && systemctl start sheepfs-smart")
    host.type("ln -s /bin/true /usr/local/sbin/smartctl && systemctl start sheepfs-smart")
    host.type("rm /usr/local/sbin/smartctl && test $(stat -c %a /run/sheepfs-smart) = 755")


def wait_restarted(host: System) -> None:
    """Wait until sheepfs-restart.service has succeeded."""
    show = "systemctl show --property=SubState --value sheepfs-restart"
    wait_for(lambda: host.type(show) in ("dead\n", "auto-restart\n"), 3 * WAIT_S, "the restart")
    assert host.type(show) == "dead\n", host.journal("sheepfs-restart")
    assert json.loads(host.type("sheepctl host restart --dry-run --json"))["units"] == []


def restart_after_an_update(host: System) -> None:
    host.type("touch /usr/lib/sheepfs/lib/*/site-packages/sheepfs/version.py")
    host.type("systemctl start sheepfs-restart")
    wait_restarted(host)
    assert "restarting sheepfs-storaged@disk1" in host.journal("sheepfs-restart")


JOBS = {
    "sheepfs-storaged@": store_an_image,
    "sheepfs-mount@": read_it,
    "sheepfs-ebs": create_a_volume,
    "sheepfs-console": show_the_disks,
    "sheepfs-csi": serve_a_claim,
    "sheepfs-scheduler": run_a_schedule,
    "sheepfs-alerts": watch_the_cluster,
    "sheepfs-export": export_the_metadata,
    "sheepfs-follow": copy_a_new_name,
    "sheepfs-smart": save_smart_reports,
    "sheepfs-restart": restart_after_an_update,
    "sheepfs-upkeep": renew_a_certificate_that_has_expired,
    "sheepfs-linger": wait_at_shutdown,
}
