"""What a daemon finds out about its drive's wear and pauses, and about the room below etcd."""

import json
import os
import re
import subprocess
from types import SimpleNamespace

import pytest
import trio

from harness.paths import REPOSITORY
from storaged.monitoring.drive_pauses import DrivePauses
from storaged.monitoring.hardware import ETCD_DATA, Hardware, etcd_directory, room_below
from storaged.monitoring.smart import READ_EVERY_S, Smart, SmartReports, parse
from storaged.replica.diskwork import DiskWork
from storaged.store.disk import Activity

FAILING = {"serial_number": "S1", "smart_status": {"passed": False}}


def nvme(**log):
    passed = not log.get("critical_warning")
    return {"smart_status": {"passed": passed}, "nvme_smart_health_information_log": log}


def attribute(number, name, value=100, raw=0, when_failed="", prefailure=False):
    row = {"id": number, "name": name, "value": value, "when_failed": when_failed}
    row |= {"flags": {"prefailure": prefailure}, "raw": {"value": raw}}
    return {"smart_status": {"passed": True}, "ata_smart_attributes": {"table": [row]}}


@pytest.mark.parametrize(
    ("report", "wear", "problem"),
    [
        ({}, None, ""),
        ({"endurance_used": {"current_percent": 0}}, 0, ""),
        ({"scsi_percentage_used_endurance_indicator": 7}, 7, ""),
        (
            {
                "ata_device_statistics": {
                    "pages": [{"number": 7, "table": [{"offset": 8, "value": 9}]}]
                }
            },
            9,
            "",
        ),
        (nvme(percentage_used=104, critical_warning=4), 104, "its reliability is degraded"),
        (nvme(percentage_used=3, critical_warning=2, media_errors=1), 3, ""),
        (nvme(media_errors=40), None, "it has had 40 media errors"),
        (attribute(177, "Wear_Leveling_Count", 6), 94, ""),
        (attribute(202, "Percent_Lifetime_Remain", 60), 40, ""),
        (attribute(197, "Current_Pending_Sector", raw=24), None, "it cannot read 24 sectors"),
        (attribute(190, "Airflow_Temperature_Cel", when_failed="now"), None, ""),
        (
            attribute(5, "Spare", when_failed="now", prefailure=True),
            None,
            "Spare has reached its limit",
        ),
        (FAILING, None, "it predicts its own failure"),
    ],
)
def test_reports_of_each_kind_of_drive_are_understood(report, wear, problem):
    assert parse(report)[:2] == (wear, (problem,) if problem else ())


def remapped(sectors):
    return attribute(5, "Reallocated_Sector_Ct", raw=sectors)


def scsi_errors(**counts):
    log = {kind: {"total_uncorrected_errors": count} for kind, count in counts.items()}
    return {"scsi_error_counter_log": log}


@pytest.mark.parametrize(
    ("report", "earlier", "amounts"),
    [
        (remapped(60), {}, {}),
        (remapped(60), remapped(52), {}),
        (remapped(60), remapped(8), {"remapped": 60}),
        (remapped(8000), remapped("odd"), {"remapped": 8000}),
        (remapped(8000) | {"ata_smart_self_test_log": 5}, {}, {"remapped": 8000}),
        (attribute(187, "Reported_Uncorrect", raw=600), {}, {"errors": 600}),
        (attribute(198, "Offline_Uncorrectable", raw=600), {}, {"unreadable": 600}),
        (attribute(198, "Offline_Uncorrectable", raw=1 << 40), {}, {}),
        (attribute(187, "Uncorrectable_Error_Cnt", raw=150_000_000), {}, {}),
        (attribute(198, "Host_Reads_GiB", raw=600), {}, {}),
        ({"scsi_grown_defect_list": 40}, {}, {}),
        ({"scsi_grown_defect_list": 40}, {"scsi_grown_defect_list": 2}, {"remapped": 40}),
        ({"scsi_pending_defects": {"count": 30}}, {}, {"unreadable": 30}),
        (scsi_errors(read=2), scsi_errors(read=0), {}),
        (scsi_errors(read=8, write=8, verify=8), {}, {"errors": 24}),
        (nvme(media_errors=12), nvme(media_errors=0), {"errors": 12}),
        (nvme(available_spare=70), nvme(available_spare=72), {}),
        (nvme(available_spare=70), nvme(available_spare=99), {"spare_used": 30}),
    ],
)
def test_damage_counts_if_it_is_large_or_grows(report, earlier, amounts):
    assert dict(parse(report, earlier).amounts) == amounts


@pytest.mark.parametrize("shown", ["8 (0 21)", "8/1376264"])
def test_other_figures_in_a_raw_value_are_no_sectors(shown):
    report = remapped(21 << 16 | 8)
    report["ata_smart_attributes"]["table"][0]["raw"]["string"] = shown
    assert not parse(report).problems


SHORT, LONG = 1, 2
PASSED, ABORTED, FAILED = 0, 1, 7


@pytest.mark.parametrize(
    ("newest_first", "warns"),
    [
        ([(LONG, ABORTED)], False),
        ([(SHORT, FAILED), (LONG, PASSED)], True),
        ([(SHORT, PASSED), (LONG, ABORTED), (LONG, FAILED)], True),
        ([(LONG, PASSED), (LONG, FAILED)], False),
    ],
)
def test_a_failed_self_test_counts_until_a_long_one_passes(newest_first, warns):
    def rows(kind_key, result_key, shift=0):
        return [
            {kind_key: {"value": kind}, result_key: {"value": result << shift}}
            for kind, result in newest_first
        ]

    for report in (
        {"ata_smart_self_test_log": {"standard": {"table": rows("type", "status", 4)}}},
        {"ata_smart_self_test_log": {"extended": {"table": rows("type", "status", 4)}}},
        {f"scsi_self_test_{n}": row for n, row in enumerate(rows("code", "result"))},
        {"nvme_self_test_log": {"table": [None, *rows("self_test_code", "self_test_result")]}},
    ):
        assert parse(report).problems == ("it has failed a self-test",) * warns


@pytest.fixture
def drive(tmp_path):
    (found := tmp_path / "sys/block/sdb").mkdir(parents=True)
    (found / "serial").write_text("S1\n")
    return found


@pytest.mark.parametrize(
    "text",
    [
        "",
        "[]",
        '{"serial_number": "S1", "endurance_used": 5}',
        json.dumps(FAILING | {"serial_number": "OLD"}),
    ],
)
def test_a_malformed_report_or_that_of_a_former_drive_is_ignored(text, drive, tmp_path):
    reports = SmartReports([drive], tmp_path)
    (tmp_path / "sdb.json").write_text(text)
    os.utime(tmp_path / "sdb.json", (0, 0))
    assert reports.current(0) == Smart()
    (tmp_path / "sdb.json").write_text(json.dumps(FAILING))
    assert reports.current(READ_EVERY_S).problems


def unit_scripts():
    unit = (REPOSITORY / "systemd/sheepfs-smart.service").read_text()
    return re.findall(r"ExecStart=/bin/sh -c '(.*?)'", unit.replace("$$", "$"), re.DOTALL)


def test_growth_is_remembered_across_boots_for_one_to_two_months(drive, tmp_path_factory):
    def warns(sectors, after_days=0, serial="S1"):
        reports = tmp_path_factory.mktemp("run")  # Empty, as after a boot.
        (drive / "serial").write_text(serial)
        (reports / "sdb.json").write_text(json.dumps(remapped(sectors) | {"serial_number": serial}))
        for file in state.iterdir():
            os.utime(file, (0, file.stat().st_mtime - after_days * 86400))
        env = os.environ | {"STATE_DIRECTORY": str(state)}
        subprocess.run(["sh", "-c", unit_scripts()[1]], cwd=reports, env=env, check=True)
        return bool(SmartReports([drive], reports).current(0).problems)

    state = tmp_path_factory.mktemp("state")
    assert not warns(30)
    assert not warns(45, after_days=10)
    assert warns(60, after_days=10)
    assert not warns(60, serial="another drive")
    assert warns(60, after_days=11)
    assert warns(60, after_days=-1000)
    assert not warns(60, after_days=31)


def test_the_unit_saves_a_failing_drives_report_and_keeps_it_while_the_drive_sleeps(
    drive, tmp_path
):
    script = unit_scripts()[0].replace("/sys/block/", "sys/block/").replace("/dev/", "sys/block/")
    for output in (FAILING, {"smartctl": {"exit_status": 2}}):
        (tmp_path / "smartctl").write_text(f"#!/bin/sh\necho '{json.dumps(output)}'; exit 8")
        (tmp_path / "smartctl").chmod(0o755)
        path = f"{tmp_path}:{os.environ['PATH']}"
        subprocess.run(["sh", "-c", script], cwd=tmp_path, env={"PATH": path}, check=True)
        assert SmartReports([drive], tmp_path).current(0).problems


def test_a_smartctl_that_ignores_signals_holds_up_no_other_drive(drive, tmp_path):
    script = unit_scripts()[0].replace("/sys/block/", "sys/block/").replace("/dev/", "sys/block/")
    (tmp_path / "sys/block/sda").mkdir()
    hang = "case $* in *sda) trap '' TERM; exec sleep 600;; esac"
    (tmp_path / "smartctl").write_text(f"#!/bin/sh\n{hang}\necho '{json.dumps(FAILING)}'")
    (tmp_path / "smartctl").chmod(0o755)
    env = {"PATH": f"{tmp_path}:{os.environ['PATH']}"}
    line = ["sh", "-c", script.replace(" 30 smartctl", " 2 smartctl")]
    subprocess.run(line, cwd=tmp_path, env=env, check=True, timeout=60)
    assert SmartReports([drive], tmp_path).current(0).problems


def test_a_new_report_counts_whatever_its_serial_number(drive, tmp_path):
    (tmp_path / "sdb.json").write_text(json.dumps(FAILING | {"serial_number": "behind a bridge"}))
    os.utime(tmp_path / "sdb.json", (1 << 32, 1 << 32))
    assert SmartReports([drive], tmp_path).current(0).problems


def test_the_room_is_measured_where_etcd_has_its_data(tmp_path):
    settings = tmp_path / "etcd"
    assert etcd_directory(settings) == ETCD_DATA
    settings.write_text(f'# ETCD_DATA_DIR=/srv\nETCD_DATA_DIR="{tmp_path}/closed/data"\n')
    assert etcd_directory(settings) == tmp_path / "closed/data"
    assert room_below(etcd_directory(settings)).total == room_below(tmp_path).total > 0


@pytest.mark.parametrize(("inodes", "free"), [(9, 0), (0, 50)])
async def test_a_file_system_that_has_used_its_inodes_has_no_room(
    inodes, free, monkeypatch, tmp_path
):
    found = SimpleNamespace(f_frsize=1, f_blocks=100, f_bavail=50, f_files=inodes, f_favail=0)
    with monkeypatch.context() as patch:  # The harness calls it too, before fixtures end.
        patch.setattr(os, "statvfs", lambda path: found)
        assert Hardware(str(tmp_path)).status()["system_free"] == free


@pytest.mark.parametrize(
    ("sync_s", "requests_per_s", "kind", "is_pause"),
    [
        (0.7, 0, "ssd", True),
        (0.7, 4, "ssd", True),
        (9.0, 60, "ssd", False),
        (0.7, 0, "hdd", False),
        (2.0, 0, "hdd", True),
        (0.7, None, "ssd", False),
        (9.0, 0, "not waited for", False),
    ],
)
async def test_a_long_sync_is_a_pause_only_without_progress(
    sync_s, requests_per_s, kind, is_pause, autojump_clock
):
    def activity():
        if requests_per_s is None:
            return None
        return Activity(0, int(trio.current_time() * requests_per_s))

    disk, work = SimpleNamespace(activity=activity), DiskWork(pytest.fail)
    pauses = DrivePauses(
        disk, work, lambda: kind != "not waited for", int, is_hard_disk=kind == "hdd"
    )
    async with trio.open_nursery() as nursery:
        work.begin_write()
        nursery.start_soon(pauses.run)
        await trio.sleep(sync_s)
        work.end_write()
        await trio.sleep(1)
        nursery.cancel_scope.cancel()
    assert pauses.status()["drive_pauses"].times == is_pause
