"""`sheepctl units` on a host in a directory."""

import re
import sysconfig

import pytest

from sheepctl.__main__ import main
from sheephost.system import host_etcd


@pytest.fixture(autouse=True)
def programs_in_srv(monkeypatch):
    monkeypatch.setattr(sysconfig, "get_path", lambda _: "/srv/venv/bin")


@pytest.mark.parametrize("is_member", [True, False])
def test_only_an_etcd_of_ours_gets_the_drop_in(machine, is_member):
    machine.write(machine.etcd_settings, host_etcd.MARK if is_member else "")
    assert main(["units"], machine) == 0
    assert "=/srv/venv/bin/sheepfs " in (machine.local_units / "sheepfs-mount@.service").read_text()
    assert (machine.local_units / host_etcd.DROP_IN).exists() == is_member
    if is_member:
        assert machine.commands.pop() == "systemctl enable --now sheepfs-export.timer"
    assert machine.commands[-1] == "systemctl daemon-reload"
    assert main(["units"], machine) == 0
    assert machine.commands[-1] == "systemctl daemon-reload", "exports are turned on only once"


def test_the_attempt_after_a_failed_one_still_turns_the_exports_on(machine):
    machine.write(machine.etcd_settings, host_etcd.MARK)
    machine.answers["systemctl daemon-reload"] = 1, "no answer"
    assert main(["units"], machine) == 1
    machine.answers.clear()
    assert main(["units"], machine) == 0
    assert machine.commands[-1] == "systemctl enable --now sheepfs-export.timer"


def test_daemons_mount_and_etcd_get_a_slice_beside_those_of_the_vms(machine):
    machine.write(machine.etcd_settings, host_etcd.MARK)
    assert main(["units"], machine) == 0

    def setting(unit, name):
        (value,) = re.findall(rf"(?m)^{name}=(.*)$", (machine.local_units / unit).read_text())
        return value

    for unit in ("sheepfs-storaged@.service", "sheepfs-mount@.service", host_etcd.DROP_IN):
        parent = setting(unit, "Slice")
        assert "-" not in parent, "a nested slice competes only within its parent"
        assert int(setting(parent, "CPUWeight")) > 100
        assert setting(unit, "MemoryLow")
        assert setting(parent, "MemoryLow")
        assert int(setting(unit, "OOMScoreAdjust")) < 0
    for unit in ("sheepfs-mount@.service", host_etcd.DROP_IN):
        assert int(setting(unit, "CPUWeight")) > 100, "it comes before the nodes"


@pytest.mark.parametrize("programs", ["{root}/root/venv/bin", "/srv/my venv/bin", "/srv/100%/bin"])
def test_programs_that_no_unit_can_run_are_refused(machine, monkeypatch, programs):
    monkeypatch.setattr(sysconfig, "get_path", lambda _: programs.format(root=machine.root))
    assert main(["units"], machine) == 2
    assert not machine.local_units.exists()


def test_the_units_of_the_package_are_not_hidden(machine):
    machine.write(machine.unit_dirs[1] / "sheepfs-upkeep.service", "")
    assert main(["units"], machine) == 2
    assert not machine.local_units.exists()
