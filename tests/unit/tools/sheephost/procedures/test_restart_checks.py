"""What `sheepctl host restart` restarts, and what holds it up. tests/sim tests its turns."""

import os
import shutil
import subprocess
import time
import traceback
from argparse import Namespace
from contextlib import nullcontext
from functools import partial
from itertools import count

import pytest
import trio

from sheepctl.commands import host_restart
from sheepfs.admin.base.codes import CODES
from sheepfs.admin.base.finding import finding
from sheepfs.core.errors import TerminalError
from sheepfs.identity.roles import Role
from sheepfs.mount import keeper, mountpoint
from sheephost.plan.steps import exclusively
from sheephost.system import running_programs, trial_start
from sheephost.system.restart_check import BLOCKING, blocking
from sheephost.system.running_programs import ETCD, Program, is_outdated

MOUNT = Program(r"sheepfs-mount@mnt-my\x2dvdis.service", 20)
WORKER = "/mnt/my-vdis.sheepfs-workers/1"


def test_a_program_is_outdated_once_its_file_is_replaced(tmp_path):
    path = shutil.copy("/bin/cat", tmp_path)
    with subprocess.Popen([path], stdin=subprocess.PIPE) as process:
        program = Program(ETCD, process.pid)
        assert not is_outdated(program)
        os.replace(shutil.copy(path, tmp_path / "new"), path)
        assert is_outdated(program)
    assert not is_outdated(program)


@pytest.mark.parametrize(("name", "counts"), [("libssl.so.3", True), ("segment", False)])
def test_a_deleted_library_counts_and_deleted_data_does_not(tmp_path, name, counts):
    (tmp_path / "exe").symlink_to("/bin/cat")
    (tmp_path / "maps").write_text(f"7f00-7f10 r-xp 00000000 fe:00 12  /a.so/{name} (deleted)\n")
    assert running_programs._uses_deleted_code(tmp_path) == counts


def test_newer_python_files_count_unless_their_date_is_in_the_future(tmp_path, monkeypatch):
    monkeypatch.setattr(running_programs, "_INSTALLATION", tmp_path)
    monkeypatch.setattr(running_programs, "_uses_deleted_code", lambda _: False)
    (tmp_path / "version.py").touch()
    program = Program("sheepfs-alerts.service", os.getpid())
    assert is_outdated(program)
    assert not is_outdated(program._replace(unit=ETCD))
    monkeypatch.setattr(time, "time", lambda: 0)
    assert not is_outdated(program)


def test_only_findings_that_make_a_restart_risky_hold_it_up():
    def held_up_by(*codes):
        return [each.code for each in blocking([finding(code, "", "") for code in codes])]

    assert CODES.keys() >= BLOCKING
    assert not held_up_by("drive-worn", "scrub-late", "backup-failed", "etcd-one-member")
    assert held_up_by("disk-stalled", "groups-degraded") == ["disk-stalled", "groups-degraded"]
    assert held_up_by("too-few-nodes", "groups-degraded", "node-down") == ["node-down"]


@pytest.fixture
def command(tmp_path, monkeypatch):
    """`host restart --timeout 30` on a host that takes no turns."""
    monkeypatch.setattr(os, "geteuid", lambda: 0)
    monkeypatch.setattr(host_restart, "LOCK", tmp_path / "lock")
    monkeypatch.setattr(host_restart, "fatal_mistakes", list)
    monkeypatch.setattr(host_restart, "_role", lambda: Role.MONITOR)
    monkeypatch.setattr(running_programs, "UNITS", [tmp_path])
    arguments = Namespace(dry_run=False, all=False, timeout=30, json=False)
    return partial(host_restart.host_restart, arguments)


async def test_the_timeout_limits_the_wait_for_another_restart_on_this_host(
    command, monkeypatch, autojump_clock
):
    monkeypatch.setattr(running_programs, "is_installing", lambda: False)
    monkeypatch.setattr(running_programs, "programs", lambda _: [])
    with exclusively(host_restart.LOCK), pytest.raises(TerminalError, match="another restart"):
        await command()
    assert trio.current_time() == 30
    assert await command() == 0


async def test_an_enabled_service_that_does_not_run_is_a_failure_unless_it_is_masked(
    command, monkeypatch, tmp_path, autojump_clock
):
    monkeypatch.setattr(running_programs, "is_installing", lambda: False)
    monkeypatch.setattr(running_programs, "programs", lambda _: [])
    (wants := tmp_path / "multi-user.target.wants").mkdir()
    (wants / MOUNT.unit).symlink_to("/lib/systemd/system/sheepfs-mount@.service")
    with pytest.raises(TerminalError, match="is enabled, but does not run"):
        await command()
    (tmp_path / MOUNT.unit).symlink_to("/dev/null")
    assert await command() == 0


def test_a_trial_has_the_service_of_the_unit_and_its_drop_ins_but_no_dependencies():
    unit = "[Unit]\nBefore=x\n[Service]\nExecStart=a\n[Install]\nWantedBy=y\n"
    drop_in = "# /etc/own.conf\n[Unit]\nOnFailure=z\n[Service]\nExecStart=\nExecStart=b\n"
    trial = trial_start.trial_unit(MOUNT.unit, unit + drop_in)
    assert "[Service]\nExecStart=a\nExecStart=\nExecStart=b\n" in trial
    assert not [word for word in ("Before", "WantedBy", "OnFailure") if word in trial]


def test_the_cause_of_a_failed_trial_is_found_in_a_group_of_exceptions(tmp_path, monkeypatch):
    monkeypatch.setattr(trial_start, "OUTPUT", tmp_path / "output")
    group = ExceptionGroup("tasks", [ExceptionGroup("inner", [KeyError("x")])])
    trial_start.OUTPUT.write_text("".join(traceback.format_exception(group)))
    assert trial_start._last_output() == "KeyError: 'x'"


async def test_a_monitor_waits_for_apt_and_checks_that_its_services_stay_up(
    command, monkeypatch, autojump_clock
):
    unit, pids, restarts = "sheepfs-console.service", count(1), []

    async def restart(units):
        restarts.append(trio.current_time())

    monkeypatch.setattr(running_programs, "is_installing", lambda: trio.current_time() < 20)
    monkeypatch.setattr(running_programs, "programs", lambda _: [Program(unit, next(pids))])
    monkeypatch.setattr(running_programs, "is_outdated", lambda _: not restarts)
    monkeypatch.setattr(running_programs, "restart", restart)
    with pytest.raises(TerminalError, match=f"{unit} does not stay up"):
        await command()
    assert restarts == [20]


@pytest.fixture
def servers(tmp_path, monkeypatch):
    """The process of each mount, by path. A pid is also its time of start, and 10 is outdated."""
    servers = {"/mnt/my-vdis": MOUNT.pid, WORKER: 10, "/mnt/other.sheepfs-workers/1": 10}
    for pid in (10, 15, 20, 30):
        (tmp_path / str(pid)).mkdir()
        (tmp_path / f"{pid}/stat").write_text(f"{pid} (sheepfs) {'0 ' * 19}{pid}")
    monkeypatch.setattr(running_programs, "_process", lambda pid: tmp_path / str(pid))
    monkeypatch.setattr(running_programs, "_uses_deleted_code", lambda path: path.name == "10")
    monkeypatch.setattr(running_programs, "_predates_source", lambda _: False)
    monkeypatch.setattr(running_programs, "programs", lambda _: [MOUNT])
    monkeypatch.setattr(mountpoint, "connections", lambda: {path: path for path in servers})
    monkeypatch.setattr(keeper, "journal_of", lambda path: nullcontext(servers[path]))
    monkeypatch.setattr(keeper, "server", lambda journal: journal)
    return servers


def test_a_mount_is_outdated_while_one_of_its_own_workers_is(servers):
    assert is_outdated(MOUNT)
    servers[WORKER] = 30
    assert not is_outdated(MOUNT)


@pytest.mark.parametrize(
    "pid", [10, 15, 0, None, 99], ids=["outdated", "older", "unserved", "no keeper", "ended"]
)
async def test_a_restart_is_done_only_when_the_workers_are_new(servers, autojump_clock, pid):
    servers[WORKER] = pid
    assert f"{WORKER} is not replaced" in await host_restart._look_twice([MOUNT.unit])
    servers[WORKER] = 30
    assert not await host_restart._look_twice([MOUNT.unit])
