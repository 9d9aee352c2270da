"""What `sheepctl host restart` restarts, and what holds it up. tests/sim tests its turns."""

import os
import shutil
import subprocess
import time
import traceback
from functools import partial
from itertools import count
from types import SimpleNamespace

import pytest
import trio

from fakes.machine import FakeOperator
from sheepfs.admin.base.codes import CODES
from sheepfs.admin.base.finding import finding
from sheepfs.admin.base.session import Address
from sheepfs.core.errors import TerminalError
from sheepfs.identity.roles import Role
from sheephost.machine.locks import exclusively
from sheephost.machine.machine import Machine
from sheephost.procedures import restart
from sheephost.system import running_programs, trial_start
from sheephost.system.restart_check import BLOCKING, blocking
from sheephost.system.running_programs import ETCD, Program, is_outdated

MOUNT = Program(r"sheepfs-mount@mnt-my\x2dvdis.service", 20)
WORKER = "/mnt/my-vdis.sheepfs-workers/1"
AGES = 1 << 40
"""In ticks. A process that started so long after the boot is newer than any file."""


def test_a_program_is_outdated_once_its_file_is_replaced(tmp_path):
    path = shutil.copy("/bin/cat", tmp_path)
    with subprocess.Popen([path], stdin=subprocess.PIPE) as process:
        program = Program(ETCD, process.pid)
        assert not is_outdated(Machine(), program)
        os.replace(shutil.copy(path, tmp_path / "new"), path)
        assert is_outdated(Machine(), program)
    assert not is_outdated(Machine(), program)


@pytest.mark.parametrize(("name", "counts"), [("libssl.so.3", True), ("segment", False)])
def test_a_deleted_library_counts_and_deleted_data_does_not(tmp_path, name, counts):
    (tmp_path / "exe").symlink_to("/bin/cat")
    (tmp_path / "maps").write_text(f"7f00-7f10 r-xp 00000000 fe:00 12  /a.so/{name} (deleted)\n")
    assert running_programs._uses_deleted_code(tmp_path) == counts


def add_process(machine, pid, start_ticks, *, is_deleted=False):
    machine.write(f"proc/{pid}/stat", f"{pid} (sheepfs) {'0 ' * 19}{start_ticks}")
    machine.write(f"proc/{pid}/maps", "")
    (machine.proc / f"{pid}/exe").symlink_to(
        "/bin/python (deleted)" if is_deleted else "/bin/python"
    )


def shown(*programs):
    """Return what `systemctl show` prints of running services."""
    return "".join(f"Id={unit}\nActiveState=active\nMainPID={pid}\n\n" for unit, pid in programs)


def test_newer_python_files_count_unless_their_date_is_in_the_future(machine, monkeypatch):
    add_process(machine, 7, start_ticks=-AGES)
    program = Program("sheepfs-alerts.service", 7)
    assert is_outdated(machine, program)
    assert not is_outdated(machine, program._replace(unit=ETCD))
    monkeypatch.setattr(time, "time", lambda: 0)
    assert not is_outdated(machine, program)


def test_only_findings_that_make_a_restart_risky_hold_it_up():
    def held_up_by(*codes):
        return [each.code for each in blocking([finding(code, "", "") for code in codes])]

    assert CODES.keys() >= BLOCKING
    assert not held_up_by("drive-worn", "scrub-late", "backup-failed", "etcd-one-member")
    assert held_up_by("disk-stalled", "groups-degraded") == ["disk-stalled", "groups-degraded"]
    assert held_up_by("too-few-nodes", "groups-degraded", "node-down") == ["node-down"]


@pytest.fixture
def command(machine):
    """`host restart --timeout 30` on a host that takes no turns."""
    machine.install().identity = SimpleNamespace(me=SimpleNamespace(role=Role.MONITOR))
    return partial(restart.restart_host, machine, FakeOperator(), Address("", ""), timeout_s=30)


async def test_the_timeout_limits_the_wait_for_another_restart_on_this_host(
    command, machine, autojump_clock
):
    with exclusively(machine.restart_lock), pytest.raises(TerminalError, match="another restart"):
        await command()
    assert trio.current_time() == 30
    assert not (await command()).units


async def test_an_enabled_service_that_does_not_run_is_a_failure_unless_it_is_masked(
    command, machine, autojump_clock
):
    (wants := machine.local_units / "multi-user.target.wants").mkdir()
    (wants / MOUNT.unit).symlink_to("/lib/systemd/system/sheepfs-mount@.service")
    with pytest.raises(TerminalError, match="is enabled, but does not run"):
        await command()
    (machine.local_units / MOUNT.unit).symlink_to("/dev/null")
    assert not (await command()).units


def test_a_trial_has_the_service_of_the_unit_and_its_drop_ins_but_no_dependencies(machine):
    unit = "[Unit]\nBefore=x\n[Service]\nExecStart=a\n[Install]\nWantedBy=y\n"
    drop_in = "# /etc/own.conf\n[Unit]\nOnFailure=z\n[Service]\nExecStart=\nExecStart=b\n"
    trial = trial_start.trial_unit(machine, MOUNT.unit, unit + drop_in)
    assert "[Service]\nExecStart=a\nExecStart=\nExecStart=b\n" in trial
    assert not [word for word in ("Before", "WantedBy", "OnFailure") if word in trial]


def test_the_cause_of_a_failed_trial_is_found_in_a_group_of_exceptions(machine):
    group = ExceptionGroup("tasks", [ExceptionGroup("inner", [KeyError("x")])])
    machine.write(machine.trial_log, "".join(traceback.format_exception(group)))
    assert trial_start._last_output(machine) == "KeyError: 'x'"


async def test_a_monitor_waits_for_apt_and_checks_that_its_services_stay_up(
    command, machine, autojump_clock
):
    unit, pids, restarts = "sheepfs-console.service", count(1), []
    add_process(machine, 1, 0, is_deleted=True)
    machine.answers["systemctl show"] = lambda _: shown((unit, next(pids)))
    machine.answers["systemctl restart"] = lambda _: restarts.append(trio.current_time())
    machine.is_installing = lambda: trio.current_time() < 20
    with pytest.raises(TerminalError, match=f"{unit} does not stay up"):
        await command()
    assert restarts == [20]


@pytest.fixture
def servers(machine):
    """The process of each mount, by path. Later pids have started later, and 10 is outdated."""
    servers = {"/mnt/my-vdis": MOUNT.pid, WORKER: 10, "/mnt/other.sheepfs-workers/1": 10}
    for pid in (10, 15, 20, 30):
        add_process(machine, pid, AGES + pid, is_deleted=pid == 10)
    machine.answers["systemctl show"] = shown(MOUNT)
    machine.disk_mounts = lambda: {path: path for path in servers}
    machine.server_of = servers.get
    return servers


def test_a_mount_is_outdated_while_one_of_its_own_workers_is(machine, servers):
    assert is_outdated(machine, MOUNT)
    servers[WORKER] = 30
    assert not is_outdated(machine, MOUNT)


@pytest.mark.parametrize("pid", [10, 15, 0, 99], ids=["outdated", "older", "unserved", "ended"])
async def test_a_restart_is_done_only_when_the_workers_are_new(
    machine, servers, autojump_clock, pid
):
    servers[WORKER] = pid
    assert f"{WORKER} is not replaced" in await restart._look_twice(machine, [MOUNT.unit])
    servers[WORKER] = 30
    assert not await restart._look_twice(machine, [MOUNT.unit])


def test_a_mount_without_a_keeper_has_no_known_server():
    assert Machine().server_of("no such connection") == 0
