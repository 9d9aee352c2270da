"""`sheepctl host add-disk`: which directory and port a disk gets."""

from __future__ import annotations

import fcntl
from pathlib import Path

import pytest

from sheepfs.core.errors import UsageError
from sheephost.drives import host_disks
from sheephost.plan import steps
from sheephost.system import host_plan


@pytest.fixture
def host(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A host with one disk, where port 7002 is in use. Its daemons are only enabled."""
    for name in ("lib/disk1/objects", "default", "units/multi-user.target.wants", "b", "c"):
        (tmp_path / name).mkdir(parents=True)
    wants = tmp_path / "units/multi-user.target.wants"
    monkeypatch.setattr(host_plan, "DISK", tmp_path / "lib/disk1")
    monkeypatch.setattr(host_plan, "_start_daemon", lambda _, u: (wants / f"{u}.service").touch())
    monkeypatch.setattr(host_plan, "_is_active", lambda u: (wants / f"{u}.service").exists())
    monkeypatch.setattr(host_plan, "FSTAB", tmp_path / "fstab")
    monkeypatch.setattr(host_plan, "HIDDEN", (tmp_path / "home",))
    monkeypatch.setattr(steps, "LOCK", tmp_path / "lock")
    monkeypatch.setattr(host_disks, "SETTINGS", tmp_path / "default")
    monkeypatch.setattr(host_disks, "ENABLED", tmp_path / "units")
    monkeypatch.setattr(host_disks, "_is_unused", lambda port: port != 7002)
    return tmp_path


def add(disk: Path) -> None:
    host_disks.add_disk(disk, dry_run=False)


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


def test_a_place_in_fstab_is_for_the_disk_that_is_listed_there(
    host: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """As after a command that ended before it had mounted its disk."""
    (host / "lib/disk2").mkdir()
    (host / "fstab").write_text(f"UUID=sdc {host}/lib/disk2 ext4\n#UUID=old {host}/lib/disk3\n")
    monkeypatch.setattr(host_plan, "_is_device", lambda _: True)
    monkeypatch.setattr(host_plan, "_signatures", lambda _: ["ext4 sheepfs"])
    monkeypatch.setattr(host_plan, "_uuid", lambda disk: disk.name)
    assert host_disks.place_for(host / "sdc").name == "disk2"
    assert host_disks.place_for(host / "sdd").name == "disk3"


def test_a_quoted_zone_of_a_disk_counts_before_that_of_the_host(host: Path) -> None:
    (host / "default/sheepfs").write_text("STORAGED_OPTIONS=--zone=other\n")
    (host / "default/sheepfs-storaged-disk1").write_text("STORAGED_OPTIONS=--zone 'rack 2'\n")
    add(host / "b")
    assert options(host)["disk2"] == "--listen 0.0.0.0:7001 --zone 'rack 2'"


def test_settings_that_were_prepared_get_a_port_too(host: Path) -> None:
    (host / "default/sheepfs-storaged-disk2").write_text('STORAGED_OPTIONS="--metrics :9701"\n')
    for _ in range(2):
        add(host / "b")
    assert options(host)["disk2"] == "--listen 0.0.0.0:7001 --metrics :9701"


def test_the_default_port_stays_with_a_first_daemon_of_another_name(host: Path) -> None:
    (host / "lib/disk1").rename(host / "lib/ssd")
    (host / "units/multi-user.target.wants/sheepfs-storaged@ssd.service").touch()
    add(host / "b")
    assert options(host) == {"disk1": "--listen 0.0.0.0:7001"}


@pytest.mark.parametrize("dry_run", [True, False])
@pytest.mark.parametrize(
    ("name", "reason"),
    [("missing", "there is no"), ("default", "neither an empty"), ("home/d", "systemd hides")],
)
def test_what_cannot_be_used_is_refused_before_any_step(
    host: Path, name: str, reason: str, dry_run: bool
) -> None:
    (host / "home/d").mkdir(parents=True)
    (host / "default/sheepfs").touch()
    with pytest.raises(UsageError, match=reason):
        host_disks.add_disk(host / name, dry_run=dry_run)
    assert [place.name for place in (host / "lib").iterdir()] == ["disk1"]


def test_no_other_command_chooses_a_place_meanwhile(
    host: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def choose(*_: Path | None) -> Path:
        with steps.LOCK.open() as other, pytest.raises(BlockingIOError):
            fcntl.flock(other, fcntl.LOCK_EX | fcntl.LOCK_NB)
        return host / "lib/disk2"

    monkeypatch.setattr(host_disks, "place_for", choose)
    add(host / "b")
    assert list(options(host)) == ["disk2"]


def test_a_cluster_that_the_daemon_would_not_join_is_refused(host: Path) -> None:
    with pytest.raises(UsageError, match="sheepctl join"):
        host_disks.refuse_other_cluster("10.0.0.1:2379", "default")
    (host / "default/sheepfs").write_text('SHEEPFS_ETCD="10.0.0.1:2379"\n')
    host_disks.refuse_other_cluster("10.0.0.1:2379", "default")
    with pytest.raises(UsageError, match="not prod at"):
        host_disks.refuse_other_cluster("10.0.0.1:2379", "prod")
