"""`sheepctl units` on a host whose directories and systemctl are stand-ins."""

import re
import sysconfig

import pytest

from sheepctl.__main__ import main
from sheephost.plan import steps
from sheephost.system import host_etcd


@pytest.fixture
def host(tmp_path, monkeypatch):
    calls = []
    for module in (steps, host_etcd):
        monkeypatch.setattr(module, "UNITS", (tmp_path / "etc", tmp_path / "lib"))
        monkeypatch.setattr(module, "run", lambda *line: calls.append(line))
    monkeypatch.setattr(host_etcd, "SETTINGS", tmp_path / "etcd")
    monkeypatch.setattr(sysconfig, "get_path", lambda _: "/srv/venv/bin")
    return calls


@pytest.mark.parametrize("is_member", [True, False])
def test_only_an_etcd_of_ours_gets_the_drop_in(host, tmp_path, is_member):
    (tmp_path / "etcd").write_text(host_etcd.MARK if is_member else "")
    assert main(["units"]) == 0
    assert "=/srv/venv/bin/sheepfs " in (tmp_path / "etc/sheepfs-mount@.service").read_text()
    assert (tmp_path / "etc" / host_etcd.DROP_IN).exists() == is_member
    if is_member:
        assert host.pop() == ("systemctl", "enable", "--now", "sheepfs-export.timer")
    assert host[-1] == ("systemctl", "daemon-reload")
    assert main(["units"]) == 0
    assert host[-1] == ("systemctl", "daemon-reload"), "exports are turned on only once"


def test_daemons_mount_and_etcd_get_a_slice_beside_those_of_the_vms(host, tmp_path):
    (tmp_path / "etcd").write_text(host_etcd.MARK)
    assert main(["units"]) == 0

    def setting(unit, name):
        (value,) = re.findall(rf"(?m)^{name}=(.*)$", (tmp_path / "etc" / unit).read_text())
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


@pytest.mark.parametrize("programs", ["/root/venv/bin", "/srv/my venv/bin", "/srv/100%/bin"])
def test_programs_that_no_unit_can_run_are_refused(host, tmp_path, monkeypatch, programs):
    monkeypatch.setattr(sysconfig, "get_path", lambda _: programs)
    assert main(["units"]) == 2
    assert not (tmp_path / "etc").exists()


def test_the_units_of_the_package_are_not_hidden(host, tmp_path):
    steps.write(tmp_path / "lib/sheepfs-upkeep.service", "")
    assert main(["units"]) == 2
    assert not (tmp_path / "etc").exists()
