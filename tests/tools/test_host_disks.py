"""`sheepctl host add-disk`: which directory and port a disk gets."""

from __future__ import annotations

from pathlib import Path

import pytest

from sheepctl.setup import host_disks, host_plan
from sheepctl.setup.steps import carry_out


@pytest.fixture
def host(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A host with one disk, where port 7002 is in use. Its daemons are only enabled."""
    for name in ("lib/disk1/objects", "default", "units/multi-user.target.wants", "b", "c"):
        (tmp_path / name).mkdir(parents=True)
    wants = tmp_path / "units/multi-user.target.wants"
    monkeypatch.setattr(host_plan, "DISK", tmp_path / "lib/disk1")
    monkeypatch.setattr(host_plan, "_start_daemon", lambda _, u: (wants / f"{u}.service").touch())
    monkeypatch.setattr(host_plan, "_is_active", lambda u: (wants / f"{u}.service").exists())
    monkeypatch.setattr(host_disks, "SETTINGS", tmp_path / "default")
    monkeypatch.setattr(host_disks, "ENABLED", tmp_path / "units")
    monkeypatch.setattr(host_disks, "_is_unused", lambda port: port != 7002)
    return tmp_path


def add(disk: Path) -> None:
    carry_out(list(host_disks.disk_steps(disk)), dry_run=False)


def options(host: Path) -> dict[str, str]:
    files = (host / "default").glob("sheepfs-storaged-*")
    return {f.name.rpartition("-")[2]: f.read_text().strip().partition("=")[2] for f in files}


def test_each_disk_gets_one_directory_and_one_free_port(host: Path) -> None:
    for name in "bcb":
        add(host / name)
    assert options(host) == {"disk2": "--listen 0.0.0.0:7001", "disk3": "--listen 0.0.0.0:7003"}
    assert (host / "lib/disk3").resolve() == host / "c"


def test_a_disk_is_in_the_zone_and_network_of_the_others(host: Path) -> None:
    first = 'STORAGED_OPTIONS="--metrics 127.0.0.1:7001 --listen [fd00::1]:7000 --zone rack2"\n'
    (host / "default/sheepfs-storaged-disk1").write_text(first)
    add(host / "b")
    assert options(host)["disk2"] == "--listen [fd00::1]:7003 --zone rack2"


def test_the_place_of_a_disk_that_is_away_is_not_taken(host: Path) -> None:
    (host / "lib/disk2").mkdir()
    (host / "units/multi-user.target.wants/sheepfs-storaged@disk2.service").touch()
    add(host / "b")
    assert list(options(host)) == ["disk3"]
