"""`sheepctl settings` lists every setting of the cluster, and the command that changes it."""

import re
from dataclasses import fields, replace
from itertools import product

import pytest

from fakes.memory_etcd import FakeEtcd
from fakes.snapshot_taker import KEYS
from harness.paths import REPOSITORY
from sheepctl.commandline.parser import build_parser, parse
from sheepctl.commands.settings import EBS, ENTRIES
from sheepfs.admin.base import settings
from sheepfs.admin.base.session import Session
from sheepfs.core.cold_records import ColdPoolRecord
from sheepfs.core.records import Record

NO_SETTINGS = {"racks", "mutes", "export-failures"}
"""Keys under `settings/` that concern single nodes, findings or hosts."""
BOOKKEEPING = {
    "security": {"revoked", "authorities", "rotation", "endorsement"},
    "encryption": {
        "key",
        "saved_key",
        "drives",
        "drive_copies",
        "target_copies",
        "locked",
        "remedies",
    },
    "exports": {"made", "host"},
}
"""Fields that programs keep up to date, and that nobody chooses."""


def listed(sheepctl):
    return {each["name"]: each for each in sheepctl.good("settings --json").json}


def changed(sheepctl):
    found = listed(sheepctl).items()
    return {name: each["value"] for name, each in found if each["value"] != each["default"]}


def cells(sheepctl, meaning):
    (line,) = (line for line in sheepctl.good("settings").out.splitlines() if meaning in line)
    return re.split(r"  +", line.strip())[1:]


def store(sheepctl, setting, **changes):
    sheepctl.put(KEYS.setting(setting.name), replace(setting.default, **changes).encode())


def test_every_record_of_settings_is_listed():
    names = {each.name for each in vars(settings).values() if isinstance(each, settings.Setting)}
    for path in (REPOSITORY / "sheepfs").rglob("*.py"):
        names.update(re.findall(r'(?:`settings/|\.setting\(")([\w-]+)', path.read_text()))
    table = (REPOSITORY / "docs/internals/etcd.md").read_text().partition("| `settings/…` |")[2]
    names.update(re.findall(r"^\| `([\w-]+)", table.partition("\n\n")[0], re.MULTILINE))
    assert names - NO_SETTINGS == {entry.setting.name for entry in ENTRIES}


def test_every_field_of_those_records_is_listed_once():
    records = {entry.setting.name: entry.setting.default for entry in ENTRIES}
    wanted = [
        f"{name}.{field.name}"
        for name, record in records.items()
        for field in fields(record)[len(fields(Record)) :]
        if field.name not in BOOKKEEPING.get(name, ())
    ]
    assert sorted(entry.name for entry in ENTRIES) == sorted(wanted)


def test_sheepctl_accepts_each_command_that_is_named():
    parser = build_parser()
    for entry in ENTRIES:
        line = re.sub(r"\b[A-Z]+\b", "1", entry.command.replace("CLASS", "ssd"))
        choices = [word.strip("[]").split("|") for word in line.split()]
        for words in product(*choices) if choices else ():
            assert parse(parser, words).function.startswith(words[0])


def test_a_new_cluster_has_the_defaults(sheepctl):
    assert changed(sheepctl) == {}
    assert listed(sheepctl)["disks.copies"] == {
        "name": "disks.copies",
        "meaning": "copies of new disks",
        "value": 3,
        "default": 3,
        "command": "sheepctl cluster copies N",
    }


@pytest.mark.parametrize(
    ("name", "typed", "value", "shown"),
    [
        ("disks.copies", "2", 2, "2"),
        ("recovery.parallel", "8", 8, "8"),
        ("recovery.bandwidth", "100M", 100 << 20, "100 MiB/s"),
        ("recovery.out_after_s", "630s", 630, "630 s"),
        ("recovery.peer_wait_s", "90m", 5400, "1 h 30 min"),
        ("patience.returns", "5", 5, "5"),
        ("patience.longest_s", "0", 0, "0 s"),
        ("patience.slow_s", "500", 0.5, "500 ms"),
        ("disk-patience.limit_s", "1.5", 1.5, "1.5 s"),
        ("scrub.rate", "20M", 20 << 20, "20 MiB/s"),
        ("scrub.deep_days", "7", 7, "7 d"),
        ("scrub.light_days", "0.5", 0.5, "0.5 d"),
    ],
)
def test_the_named_command_changes_that_setting_alone(sheepctl, name, typed, value, shown):
    (entry,) = (entry for entry in ENTRIES if entry.name == name)
    sheepctl.good(entry.command.rpartition(" ")[0], typed)
    assert changed(sheepctl) == {name: value}
    assert cells(sheepctl, entry.meaning) == [shown, entry.show(entry.default), entry.command]


def test_a_cold_pool_goes_by_its_name(sheepctl):
    sheepctl.put(KEYS.cold_pool(129), ColdPoolRecord(129, "1+2", name="archive").encode())
    sheepctl.good("cold default archive --after 7d")
    assert changed(sheepctl) == {
        "packing.default_pool": "archive",
        "packing.default_after_s": 7 * 86400,
    }
    assert cells(sheepctl, "default cold pool")[:2] == ["archive", "none"]


def test_long_values_are_whole_within_100_columns(sheepctl):
    store(sheepctl, settings.GROUPS, at_least={"3": "1024", "13": "256"})
    store(sheepctl, EBS, zones="Z" * 64)
    text = sheepctl.good("settings").out
    assert max(map(len, text.splitlines())) <= 100
    assert text.count("Z") == 64 + "".join(entry.command for entry in ENTRIES).count("Z")
    assert changed(sheepctl)["groups.at_least"] == {"3 copies": 1024, "3 copies on ssd": 256}


def test_it_needs_no_more_rights_than_a_monitor_has(sheepctl, monkeypatch):
    """A monitor may read the keys below the cluster's root, which has no secrets."""
    read = []

    def recording(method):
        async def record(etcd, key):
            read.append(key)
            return await method(etcd, key)

        return record

    store(sheepctl, settings.PACKING, default_pool=129)
    for name in ("get", "list"):
        monkeypatch.setattr(FakeEtcd, name, recording(getattr(FakeEtcd, name)))
    monkeypatch.delattr(FakeEtcd, "commit")
    monkeypatch.delattr(FakeEtcd, "read")
    monkeypatch.delattr(Session, "ask")
    sheepctl.good("settings")
    assert KEYS.setting("security") in read
    assert [key for key in read if not key.startswith(KEYS.root)] == []


def test_the_manual_shows_what_it_prints(sheepctl):
    sheepctl.good("cluster copies 2")
    sheepctl.good("cluster recovery --bandwidth 100M")
    printed = "".join(f"{line.rstrip()}\n" for line in sheepctl.good("settings").out.splitlines())
    manual = (REPOSITORY / "docs/reference/settings.md").read_text()
    assert f"$ sheepctl settings\n{printed}```" in manual
