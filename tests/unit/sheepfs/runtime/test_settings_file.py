"""Settings files as people save them, read by sheepctl and by the services."""

import io
import os
import re
import sys
from pathlib import Path

import pytest

from harness.paths import REPOSITORY
from sheepctl.__main__ import main
from sheepctl.output import read_secret
from sheepfs.runtime import service
from sheepfs.runtime.host_settings import SETTINGS, read_file
from sheephost.machine.config_files import without_settings

VALID = """\
\ufeffSHEEPFS_ETCD=127.0.0.1:1   # Anna's etcd
SHEEPFS_CLUSTER="prod" # quoted
SHEEPFS_IDENTITY=/etc
SHEEPFS_RACK=rack2
SHEEPFS_NETWORK=10.1.0.0/24
SHEEPFS_PREALLOCATE_MIB=64
SHEEPFS_INDEX_CACHE_MIB=1024
SHEEPFS_KERNELS=0
STORAGED_OPTIONS=--zone 'room #2'
MOUNT_OPTIONS="-o subtype=sheepfs"
LINGER_OPTIONS=--for 10m
ALERTS_OPTIONS=--delay 2m
SCHEDULER_OPTIONS=--metrics 127.0.0.1:9820
CONSOLE_OPTIONS=--listen 127.0.0.1:8780
EBS_OPTIONS=--listen 127.0.0.1:8773
EBS_MOUNT=/srv/vdis
CSI_OPTIONS=--folder k8s
CSI_MOUNT=/srv/vdis
TZ=UTC
"""


@pytest.fixture
def file(tmp_path, monkeypatch):
    monkeypatch.setattr(os, "environ", {})
    monkeypatch.setattr(service, "SETTINGS_FILE", str(tmp_path / "sheepfs"))
    monkeypatch.setattr(sys, "argv", ["sheepctl"])
    return tmp_path / "sheepfs"


def start(unit, argv, **variables):
    """Return the arguments that a service ends up with, given those that systemd passes."""
    os.environ.update(variables, SHEEPFS_UNIT=f"sheepfs-{unit}.service")
    sys.argv[:] = [f"/usr/bin/{argv[0]}", *argv[1:]]
    service.apply_host_settings()
    return sys.argv[1:]


def test_the_manual_and_the_units_agree_with_the_table():
    manual = (REPOSITORY / "docs/reference/settings.md").read_text()
    rows = re.findall(r"^\| `(\w+)` \| (.*) \|$", manual, re.MULTILINE)
    assert rows == [(name, setting.meaning) for name, setting in SETTINGS.items()]
    units = [path.read_text() for path in REPOSITORY.glob("systemd/*.service")]
    assert all("\nEnvironment=SHEEPFS_UNIT=%n\n" in unit for unit in units)
    used = set(re.findall(r"\$\{?([A-Z_]+)", "".join(units)))
    used.remove("STATE_DIRECTORY")  # systemd sets it.
    assert used == {name for name, setting in SETTINGS.items() if setting.command}


def test_every_setting_is_accepted(file):
    file.write_text(VALID, newline="\r\n")
    assert read_file(file).values.keys() > SETTINGS.keys()
    assert service.find_cluster(None, None) == ("127.0.0.1:1", "prod")
    assert main(["host", "check-settings"]) == 0
    assert "SHEEPFS_ETCD" not in without_settings(VALID, ["SHEEPFS_ETCD"])


@pytest.mark.parametrize(
    ("line", "problem"),
    [
        ("MOUNT_OPTION=-v", "Did you mean MOUNT_OPTIONS?"),
        ("MOUNT_OPTIONS=-o cache=none", "MOUNT_OPTIONS: cache= takes"),
        ("MOUNT_OPTIONS=allow_other", "allow_other is not an option"),
        ("STORAGED_OPTIONS=--wieght 3", "unrecognized arguments: --wieght"),
        ("STORAGED_OPTIONS=--help", "would exit at once"),
        ("SHEEPFS_PREALLOCATE_MIB=1G", "at least 64"),
    ],
)
def test_the_check_names_a_mistake(file, capsys, line, problem):
    Path(f"{file}-storaged-disk2" if "STORAGED" in line else file).write_text(line)
    assert main(["host", "check-settings"]) == 1
    assert problem in capsys.readouterr().out


def test_an_unknown_setting_draws_a_warning_and_stops_nothing(file, capsys):
    file.write_text("SHEEPFS_COLOUR=1\nmount_options=-v\nTZ=UTC\n")
    service.apply_host_settings()
    assert capsys.readouterr().err.count("sheepctl: warning: ") == 2
    assert service.find_cluster(None, None)[1] == "default"


@pytest.mark.parametrize(
    ("saved", "given", "words"),
    [
        ("-o ro  # it's new", "-o ro  # it's new", ["-o", "ro", "#", "its new"]),
        ('"-o ro" # new', "-o ro# new", ["-o", "ro#", "new"]),
    ],
)
def test_a_service_drops_the_comments_that_systemd_passes_on(file, saved, given, words):
    file.write_text(f"MOUNT_OPTIONS={saved}\nSHEEPFS_RACK=a # left\n")
    found = start("mount@m", ["sheepfs", "/m", *words], MOUNT_OPTIONS=given)
    assert (found, os.environ["SHEEPFS_RACK"]) == (["/m", "-o", "ro"], "a")


@pytest.mark.parametrize("saved", ["-o\xa0ro", "\xa0-o ro", "-o ro\u202f", "-o ro\xa0#\xa0new"])
def test_a_service_takes_a_no_break_space_for_a_space(file, saved):
    file.write_text(f"MOUNT_OPTIONS={saved}\nSHEEPFS_RACK=a\xa0\n")
    argv = ["sheepfs", "/m", *saved.split(" ")]
    found = start("mount@m", argv, MOUNT_OPTIONS=saved, SHEEPFS_RACK="a\xa0")
    assert (found, os.environ["SHEEPFS_RACK"]) == (["/m", "-o", "ro"], "a")


def test_a_service_gets_the_line_that_a_byte_order_mark_hides_from_systemd(file):
    file.write_text("\ufeffEBS_MOUNT=/srv\nSTORAGED_OPTIONS=-v\n")
    Path(f"{file}-storaged-disk2").write_text("\ufeffSTORAGED_OPTIONS=--zone 'a #1'\n")
    argv = ["sheepfs-storaged", "/d", "-v"]
    assert start("storaged@disk1", argv, STORAGED_OPTIONS="-v") == ["/d", "-v"]
    assert start("storaged@disk2", argv, STORAGED_OPTIONS="-v") == ["/d", "--zone", "a #1"]
    assert start("ebs", ["sheepfs-ebs", "/mnt"], EBS_MOUNT="/mnt") == ["/srv"]
    assert start("csi", ["sheepfs-csi", "/mnt"], EBS_MOUNT="/mnt") == ["/mnt"]


def test_the_own_file_of_a_mount_is_used_watched_and_checked(file, capsys):
    file.write_text("MOUNT_OPTIONS=--metrics :9800  # Prometheus\n")
    own = Path(f"{file}-mount-m")
    own.write_text("MOUNT_OPTIONS=-v\n")
    assert start("mount@m", ["sheepfs", "/m", "-v"], MOUNT_OPTIONS="-v") == ["/m", "-v"]
    has_changed = service.watch_settings("MOUNT_OPTIONS")
    assert not has_changed()
    own.write_text("MOUNT_OPTIONS=--metircs\n")
    assert has_changed()
    assert main(["host", "check-settings"]) == 1
    assert f"{own}: MOUNT_OPTIONS" in capsys.readouterr().out


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_a_secret_is_read_as_an_editor_has_saved_it(monkeypatch, encoding):
    saved = io.BytesIO("süß # 1\r\n".encode(encoding))
    monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(saved, "utf-8"))
    assert read_secret("") == "süß # 1"
