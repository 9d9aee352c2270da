"""`sheepctl schedule` on a cluster without nodes."""

from contextlib import nullcontext

import pytest

from fakes.memory_etcd import FakeEtcd, FakeServer
from sheepfs.admin.base import session
from sheepfs.admin.base.client import Client


def test_a_schedule_is_added_changed_paused_and_removed(sheepctl):
    assert "no schedules" in sheepctl.good("schedule list").out
    line = "schedule add nightly images/* vm1 --at 2:00 --on mon-wed --time-zone Europe/Berlin"
    added = sheepctl.good(f"{line} --keep-daily 7")
    assert "runs mon,tue,wed at 02:00 Europe/Berlin" in added.out
    assert "systemctl enable --now sheepfs-scheduler" in added.err
    assert "no disk matches 'vm1'" in added.err
    assert "--replace" in sheepctl.bad(1, line)
    listed = sheepctl.good("schedule list")
    assert "7 daily" in listed.out
    assert "no host runs the schedules" in listed.err
    (problem,) = sheepctl.good("schedule list --json").json[0]["problems"]
    assert problem["key"] == "schedules:no-service"
    assert sheepctl("cluster status --json").json["backups"]["problems"] == [problem]
    assert "no host runs the schedules [no-scheduler]" in sheepctl("cluster status").out
    assert "no matching disk" in sheepctl.bad(2, "schedule release vm1")
    assert sheepctl.good("schedule pause nightly --json").json["state"] == "paused"
    sheepctl.good("schedule add nightly * --every 15m --replace")
    (facts,) = sheepctl.good("schedule list --json").json
    assert (facts["every_s"], facts["state"], facts["next_run"]) == (900, "paused", None)
    assert sheepctl.good("schedule resume nightly --json").json["next_run"] % 900 == 0
    assert sheepctl.good("schedule list --names").out == "nightly\n"
    assert "no standby" in sheepctl.bad(2, "schedule promote nightly")
    sheepctl.good("schedule remove nightly")
    assert sheepctl.good("schedule list --json").json == []


@pytest.mark.parametrize(
    ("line", "said"),
    [
        ("s *", "either --at"),
        ("s * --at 02:00 --every 1h", "either --at"),
        ("s * --at 24:00", "00:00 to 23:59"),
        ("s * --every 5s", "1m to 366d"),
        ("s * --every 1h --on sun", "add --at"),
        ("s * --at 02:00 --on someday", "mon-fri"),
        ("s * --at 02:00 --time-zone Europe", "no time zone"),
        ("s * --at 02:00 --time-zone ../passwd", "no time zone"),
        ("s * --every 1h --keep-last -1", "negative"),
        ("s * --every 1h --standby a --backup b", "only applies"),
        ("s * --every 1h --max-lag 1h", "needs --standby"),
        ("s vm1@daily --every 1h", "disk names"),
        ("a/b * --every 1h", "schedule name"),
    ],
)
def test_a_wrong_schedule_is_refused(sheepctl, line, said):
    assert said in sheepctl.bad(2, f"schedule add {line}")


def test_a_target_must_exist(sheepctl):
    assert "offsite" in sheepctl.bad(1, "schedule add s * --every 1h --backup offsite")


@pytest.mark.parametrize("verb", ["pause", "resume", "remove", "run", "promote"])
def test_a_missing_schedule_is_named(sheepctl, verb):
    assert "no schedule 'none'" in sheepctl.bad(1, f"schedule {verb} none")


def test_schedules_survive_an_export_and_import(sheepctl, tmp_path, monkeypatch):
    sheepctl.good("schedule add s * --at 02:00 --keep-last 3")
    sheepctl.good("schedule pause s")
    before = sheepctl.good("schedule list --json").json
    sheepctl.good("metadata export", str(tmp_path / "export"))
    other = FakeServer()
    monkeypatch.setattr(session, "Etcd", lambda _endpoint: FakeEtcd(other))
    sheepctl.good("metadata import", str(tmp_path / "export"))
    assert sheepctl.good("schedule list --json").json == before


def test_a_manual_backup_whose_target_is_away_is_reported(sheepctl, tmp_path, monkeypatch):
    monkeypatch.setattr(Client, "connected", lambda self: nullcontext(self))
    sheepctl.good("vdi create vm1 1M")
    sheepctl.good(f"backup target add nas {tmp_path}/nas --key-file {tmp_path}/key")
    (tmp_path / "nas").rename(tmp_path / "unmounted")
    for target in "nas", "mistyped":
        assert target in sheepctl(f"backup run {target} vm1").err
    (problem,) = sheepctl("cluster status --json").json["backups"]["problems"]
    assert problem["text"].startswith("the last backup to nas failed: vm1.raw")
