"""`sheepctl host add-disk`: which directory and port a disk gets."""

from __future__ import annotations

from pathlib import Path

import pytest

from fakes.machine import FakeMachine
from fakes.sheepctl_bench import Bench
from sheepfs.core.errors import UsageError
from sheephost.drives import host_disks
from sheephost.machine.locks import lock_file, try_to_lock
from sheephost.plan.steps import do_pending


@pytest.fixture
def host(machine: FakeMachine) -> FakeMachine:
    """A host with one disk, where port 7002 is in use. Its daemons are only enabled."""
    machine.install()
    for directory in machine.first_place / "objects", machine.root / "b", machine.root / "c":
        directory.mkdir(parents=True)
    machine.listeners.add((machine.address, 7002))
    machine.answers["systemctl enable"] = lambda line: link(machine, line[-1]).touch()
    machine.answers["systemctl is-active"] = lambda line: (
        "" if link(machine, line[-1]).exists() else (3, "")
    )
    (machine.local_units / "multi-user.target.wants").mkdir()
    return machine


def link(host: FakeMachine, unit: str) -> Path:
    return host.local_units / f"multi-user.target.wants/{unit}.service"


def add(host: FakeMachine, name: str) -> None:
    do_pending(host_disks.disk_steps(host, host.root / name))


def options(host: FakeMachine) -> dict[str, str]:
    files = host_disks.settings_files(host)
    return {f.name.rpartition("-")[2]: f.read_text().strip().partition("=")[2] for f in files}


def test_each_disk_gets_one_directory_and_one_free_port(host: FakeMachine) -> None:
    for name in "bcb":
        add(host, name)
    assert options(host) == {"disk2": "--listen 0.0.0.0:7001", "disk3": "--listen 0.0.0.0:7003"}
    assert host.first_place.with_name("disk3").resolve() == host.root / "c"


def test_a_disk_is_in_the_zone_and_network_of_the_others(host: FakeMachine) -> None:
    first = 'STORAGED_OPTIONS="--metrics 127.0.0.1:7001 --listen [fd00::1]:7000 --zone rack2"\n'
    (host.settings_dir / "sheepfs-storaged-disk1").write_text(first)
    add(host, "b")
    assert options(host)["disk2"] == "--listen [fd00::1]:7003 --zone rack2"


def test_the_place_of_a_disk_that_is_away_is_not_taken(host: FakeMachine) -> None:
    host.first_place.with_name("disk2").mkdir()
    link(host, "sheepfs-storaged@disk2").touch()
    add(host, "b")
    assert list(options(host)) == ["disk3"]


def test_a_place_in_fstab_is_for_the_disk_that_is_listed_there(host: FakeMachine) -> None:
    """As after a command that ended before it had mounted its disk."""
    host.first_place.with_name("disk2").mkdir()
    places = host.first_place.parent
    host.write(host.fstab, f"UUID=sdc {places}/disk2 ext4\n#UUID=old {places}/disk3\n")
    host.answers |= {"wipefs": "ext4 sheepfs", "blkid": lambda line: Path(line[-1]).name}
    assert host_disks.place_for(host, host.add_device("sdc")).name == "disk2"
    assert host_disks.place_for(host, host.add_device("sdd")).name == "disk3"


def test_a_quoted_zone_of_a_disk_counts_before_that_of_the_host(host: FakeMachine) -> None:
    host.settings_file.write_text("STORAGED_OPTIONS=--zone=other\n")
    (host.settings_dir / "sheepfs-storaged-disk1").write_text("STORAGED_OPTIONS=--zone 'rack 2'\n")
    add(host, "b")
    assert options(host)["disk2"] == "--listen 0.0.0.0:7001 --zone 'rack 2'"


def test_settings_that_were_prepared_get_a_port_too(host: FakeMachine) -> None:
    (host.settings_dir / "sheepfs-storaged-disk2").write_text(
        'STORAGED_OPTIONS="--metrics :9701"\n'
    )
    for _ in range(2):
        add(host, "b")
    assert options(host)["disk2"] == "--listen 0.0.0.0:7001 --metrics :9701"


def test_the_default_port_stays_with_a_first_daemon_of_another_name(host: FakeMachine) -> None:
    host.first_place.rename(host.first_place.with_name("ssd"))
    link(host, "sheepfs-storaged@ssd").touch()
    add(host, "b")
    assert options(host) == {"disk1": "--listen 0.0.0.0:7001"}


@pytest.mark.parametrize("flag", ["--dry-run", ""])
@pytest.mark.parametrize(
    ("name", "reason"),
    [("missing", "there is no"), ("etc", "neither an empty"), ("home/d", "systemd hides")],
)
def test_what_cannot_be_used_is_refused_before_any_step(
    host: FakeMachine, sheepctl: Bench, name: str, reason: str, flag: str
) -> None:
    (host.root / "home/d").mkdir(parents=True)
    host.settings_file.write_text("SHEEPFS_CLUSTER=test\n")
    assert reason in sheepctl.bad(2, f"host add-disk {host.root / name} {flag}")
    assert [place.name for place in host.first_place.parent.iterdir()] == ["disk1"]


def test_no_other_command_chooses_a_place_meanwhile(host: FakeMachine, sheepctl: Bench) -> None:
    def note_lock() -> list[object]:
        with lock_file(host.setup_lock) as other:
            was_free.append(try_to_lock(other))
        return []

    host.settings_file.write_text("SHEEPFS_CLUSTER=test\n")
    host.mounts, was_free = note_lock, []  # A place is free only if nothing is mounted there.
    assert "does not use it yet" in sheepctl(f"host add-disk {host.root / 'b'}").err
    assert was_free
    assert not any(was_free)
    assert list(options(host)) == ["disk2"]


def test_a_cluster_that_the_daemon_would_not_join_is_refused(host: FakeMachine) -> None:
    with pytest.raises(UsageError, match="sheepctl join"):
        host_disks.refuse_other_cluster(host, "10.0.0.1:2379", "default")
    host.settings_file.write_text('SHEEPFS_ETCD="10.0.0.1:2379"\n')
    host_disks.refuse_other_cluster(host, "10.0.0.1:2379", "default")
    with pytest.raises(UsageError, match="not prod at"):
        host_disks.refuse_other_cluster(host, "10.0.0.1:2379", "prod")
