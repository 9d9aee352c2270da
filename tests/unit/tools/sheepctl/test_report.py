"""`sheepctl report`: it has what a developer needs, also without a cluster, and no secret."""

import json
import operator
import os
import secrets
import stat
import time
from pathlib import Path
from unittest.mock import AsyncMock

import pytest
import trio
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ec

from e2e.soak import slow
from fakes.memory_etcd import FakeEtcd
from fakes.snapshot_taker import KEYS
from harness.paths import REPOSITORY
from sheepfs import __version__
from sheepfs.admin.backup.targets.sealing import Key
from sheepfs.admin.backup.targets.targets import TargetRecord
from sheepfs.admin.health.alerts.cache import Cached
from sheepfs.admin.health.alerts.receivers import ReceiverRecord
from sheepfs.admin.health.history.history_reader import HistoryReader
from sheepfs.admin.health.report.document import UNSEARCHED, BugReport
from sheepfs.admin.health.report.redaction import redact
from sheepfs.admin.platforms.console_users import UserRecord
from sheepfs.admin.platforms.ebs.records import KeyRecord, RegionRecord
from sheepfs.core.curves import HOUR, CurvePoint
from sheepfs.core.errors import UnreachableError
from sheepfs.core.records import EventRecord
from sheepfs.core.tallies import DISK, DRIVE, Tally
from sheepfs.identity.cluster_key import ClusterKey
from sheepfs.metadata.catalog import Catalog
from sheepfs.metadata.event_log import EventRecords
from sheepfs.runtime import service
from sheephost.system import host_report
from sheephost.system.token import Token

pytestmark = slow

PEM = (
    ec.derive_private_key(7**80, ec.SECP256R1())
    .private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    )
    .decode()
)
GENERATED = (
    ClusterKey.generate().text,
    ClusterKey.generate().text.lower(),
    Key.generate().text,
    Token("test", "https://127.0.0.1:1", {"identity.key": PEM}).encode(),
    "wJalrXUtnFEMI/K7MDENG/bPxRfiCYEXAMPLEKEY",
    "c0ffee12" * 8,
    PEM,
)
"""Secrets with a shape. Those that people choose all have `hush` in them here."""
SLIPS = """\
mailtos://ann:hush@example.com?to=ops@example.com
https://ann:hush/hush@example.com
POST https://example.com/hook/hush failed, and https://example.com?t=hush
slack://hush/hush,hush s3://id:hush@bucket
{"secret_key": "hush \\" hush", "password":"hush"} {'password': 'hush hush'}
name=ann&password=hush X-Amz-Signature=hush AWS_SESSION_TOKEN=hush --password hush
Authorization: Basic hush
__Host-sheepfs-console=hush
sheepfs: warning: /etc/default/sheepfs: 'export PW=hush' is not of the form NAME=VALUE
systemd: Ignoring invalid environment assignment 'export X=hush hush': /etc/default/sheepfs
qemu -object secret,id=s0,data=hush
qemu -object '{"qom-type":"secret","id":"s0","data":"hush"}'
SMTP_PASS=hush ETCDCTL_USER=root:hush
known here: hush-of-aws hush-of-proxy hush-of-etcd hush/cached hush-of-the-shell
"""
SETTINGS = """\
SHEEPFS_ETCD=127.0.0.1:1
MOUNT_OPTIONS=--cache writethrough # root has hush
# hush
AWS_SECRET_ACCESS_KEY=hush-of-aws
https_proxy=http://ann:hush-of-proxy@127.0.0.1:1
OTHER=hush
WEAK_SECRET=password
"""
STORED = {
    KEYS.authority: PEM,
    KEYS.next_authority: PEM,
    KEYS.former_keys: GENERATED[0],
    KEYS.backup_targets: TargetRecord("s3://b/site", GENERATED[2], {"secret_key": 'hush"of-s3'}),
    KEYS.alert_receivers: ReceiverRecord("1", "jsons://a:hush-of-mail@x/hush-of-the-webhook"),
    KEYS.console_users: UserRecord("hush-salt", "hush-hash"),
    KEYS.ebs_keys: KeyRecord("terraform", "hush-of-ebs"),
    KEYS.ebs_regions: RegionRecord("hush-key-id", "hush-of-region"),
}


def program(name, script):
    path = Path("bin", name)
    path.write_text(f"#!/bin/sh\n{script}\n")
    path.chmod(0o755)


@pytest.fixture(autouse=True)
def host(tmp_path, monkeypatch):
    """A host with secrets in its settings and its journal. It has no program but journalctl."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(os, "environ", {"PATH": f"{tmp_path}/bin", "A_TOKEN": "hush-of-the-shell"})
    monkeypatch.setattr(service, "SETTINGS_FILE", str(tmp_path / "sheepfs"))
    monkeypatch.setattr(host_report, "ALERTS_STATE", tmp_path)
    monkeypatch.setattr(host_report, "distributions", list)
    Path("sheepfs").write_text(SETTINGS)
    Path("sheepfs-storaged-disk2").write_text("STORAGED_OPTIONS=--weight 2")
    Path("etcd").write_text("ETCD_NAME=host1\nETCD_INITIAL_CLUSTER_TOKEN=hush-of-etcd")
    receiver = ReceiverRecord("1", "mailtos://ann:hush%2Fcached@example.com")
    Path("test.json").write_bytes(Cached("c", {"mail": receiver}).encode())
    log = SLIPS + "\n".join(GENERATED) + json.dumps(PEM)
    newest_first = "\n".join(f"host1 sheepfs[1]: {line}" for line in log.splitlines()[::-1])
    Path("journal").write_text(f"last\nTraceback\n  line 1\nfirst \x1b[2J\n{newest_first}\n")
    Path("bin").mkdir()
    program("journalctl", "exec /bin/cat journal")


def checked_report(sheepctl, *options):
    done = sheepctl.good("report --json", *options)
    path = Path(done.json["file"])
    text = path.read_text()
    assert stat.S_IMODE(path.stat().st_mode) == 0o600
    planted = ["hush", *(line[-20:] for each in GENERATED for line in each.splitlines())]
    lines = (text + done.out + done.err).splitlines()
    assert not [line for line in lines if any(secret in line for secret in planted)]
    for wanted in (__version__, "=--cache writethrough", "=--weight 2", "ETCD_NAME=host1"):
        assert wanted in text
    assert "first \\x1b[2J\nTraceback\n  line 1\nlast\n" in text
    return text, done.json["missing"]


def test_a_report_has_the_cluster_and_none_of_its_secrets(sheepctl):
    kinds = {key for key in vars(KEYS).values() if str(key).startswith(KEYS.secrets)}
    assert kinds - STORED.keys() == {KEYS.secrets, KEYS.seal, KEYS.key_copies}, "plant a new kind"
    for key, record in STORED.items():
        sheepctl.put(key + "one" * key.endswith("/"), record.encode())
    sheepctl.good("vdi create vm1 1G")
    sheepctl.good("vdi set vm1 luks=hush")
    bare = 'hush"of-s3 hush-of-mail hush-of-the-webhook hush-hash hush-of-ebs hush-of-region'
    event = EventRecord(0, 4e9, "node 1", "node", "warning", f"an event with {bare}")
    trio.run(EventRecords(Catalog(FakeEtcd(sheepctl.server), KEYS).records).add, [event])
    Path("qemu.log").write_text(f"too old\nQEMU says {json.dumps(bare)}\n")
    text, missing = checked_report(sheepctl, "--log=qemu.log", "--lines=1")
    assert missing.keys() == host_report.COMMANDS.keys()
    for wanted in ('"verdict": "down"', "vm1.raw", "s3://b/site", "an event with", "QEMU says"):
        assert wanted in text
    assert UNSEARCHED not in text
    assert "too old" not in text
    assert "Older entries are left out" in text


def test_a_report_has_the_history_since_its_start(sheepctl, monkeypatch):
    now = time.time() // 60 * 60
    for point in CurvePoint(now, writes=71.0), CurvePoint(now - 1800, writes=72.0):
        sheepctl.put(KEYS.curve_point(HOUR.name, HOUR.place(point.at)), point.encode())
    tallies = [Tally(DRIVE, 3), Tally(DISK, 9)._replace(name="slow.raw", waited_us=2_500_000)]
    monkeypatch.setattr(HistoryReader, "tallies", AsyncMock(return_value=tallies))
    text, _ = checked_report(sheepctl, "--since=10m")

    def part(title):
        lines = text.split(f"===== {title} =====\n")[1].split("\n\n")[0].splitlines()
        return list(map(json.loads, lines))

    assert [(one["span"], one["writes"]) for one in part("history of the cluster")] == [
        ("hour", 71)
    ]
    _, drive, disk = part("history of drives and disks")
    assert (drive["kind"], drive["id"]) == ("drive", 3)
    assert (disk["kind"], disk["name"], disk["waited_s"]) == ("disk", "slow.raw", 2.5)


@pytest.mark.parametrize(
    ("setting", "reason"),
    [
        ("", "etcd does not answer"),
        ("export PW=hush", "is not of the form NAME=VALUE"),
        ("SHEEPFS_IDENTITY=/nowhere", "/nowhere"),
    ],
)
def test_a_report_needs_no_cluster(sheepctl, machine, setting, reason):
    def unreachable(*_):
        raise UnreachableError("etcd does not answer")

    machine.open_etcd = unreachable
    Path("sheepfs").write_text(SETTINGS + setting)
    text, missing = checked_report(sheepctl)
    assert UNSEARCHED in text
    assert reason in missing["the cluster"]
    assert f"Missing: the cluster: {missing['the cluster']}" in text


def test_the_log_of_every_service_is_read():
    units = (REPOSITORY / "systemd").glob("*.service")
    asked = {option.rstrip("*") for each in host_report.JOURNALS.values() for option in each}
    assert {f"--unit={unit.stem}" for unit in units} <= asked


def test_bad_input_is_refused_and_replaces_nothing(sheepctl):
    assert "--force" in sheepctl.bad(2, "report sheepfs")
    assert Path("sheepfs").read_text() == SETTINGS
    for options in ("bin", "--since soon", "--lines 0", "--log nothing"):
        sheepctl.bad(2, f"report {options}")
    assert sheepctl("report - --json").code == 2
    assert "name a file elsewhere" in sheepctl("report no/folder").err
    assert sheepctl.good("report -").out.startswith("Report of sheepfs")
    assert not list(Path().glob("sheepfs-report-*"))


def test_a_disk_is_not_taken_for_a_log(sheepctl):
    Path("vm1.raw").write_bytes(bytes(512) + b"hush")
    _, missing = checked_report(sheepctl, "--log=vm1.raw")
    assert missing["the log vm1.raw"] == "it is not a text file"


def test_a_program_that_hangs_is_ended(sheepctl, monkeypatch):
    monkeypatch.setattr(host_report, "PROGRAM_S", 0.01)
    program("df", "exec /bin/sleep 600")
    assert "df did not finish" in sheepctl.good("report --json").json["missing"]["file systems"]


async def test_a_part_that_hangs_or_crashes_costs_no_other(autojump_clock, monkeypatch):
    # The clock would jump while a thread works.
    monkeypatch.setattr(trio.to_thread, "run_sync", AsyncMock(side_effect=operator.call))

    async def crash():
        raise KeyError("password=" + secret)

    async def work():
        return "fine"

    report, secret = BugReport(), secrets.token_hex()
    await report.add("all", {"a": trio.sleep_forever, "b": crash, "c": work})
    for wanted in ("Missing: a: no answer within", "in crash", "KeyError", "== c =====\nfine"):
        assert wanted in report.text()
    assert secret not in report.text()


def test_what_a_developer_needs_stays():
    text = f"""\
        ETCD_INITIAL_CLUSTER=a=https://10.0.0.1:2380,b=https://[fd00::2]:2380
        node 3 at tls://10.0.0.3:7000 refused token=17 of {"ab12" * 8}, "token": 18,
        sheepfs-ebs --tls-key /etc/ssl/private/console.key; run `sheepctl cluster token`
        /dev/disk/by-id/ata-Samsung_SSD_870_EVO_2TB_S6PNNS0T602461X
        kubernetes/pvc-0b9e4f0c-6a3d-4c4e-9d0b-5f1f6a3d4c4e.raw"""
    assert redact(text, ["", "node"]) == text
