"""What `sheepctl join` refuses. Whole hosts join in tests/e2e/test_three_hosts.py."""

from pathlib import Path

import pytest

from sheepfs.core.errors import UsageError
from sheepfs.identity.roles import Role
from sheephost.procedures import join
from sheephost.system import host_etcd


@pytest.mark.parametrize(
    ("role", "address", "witness", "disk_given", "advice"),
    [
        (Role.MOUNT, "10.0.0.3", False, None, "--witness"),
        (Role.MOUNT, None, True, None, "sheepctl cluster token"),
        (Role.NODE, None, True, None, "--replaces"),
        (Role.NODE, "10.0.0.3", True, Path("/dev/sdb"), "leave --drive out"),
    ],
)
def test_a_witness_that_would_get_no_etcd_is_refused(
    role: Role, address: str | None, witness: bool, disk_given: Path | None, advice: str
) -> None:
    options = join.Options(Path("/mnt/vdis"), disk_given, is_witness=witness)
    with pytest.raises(UsageError, match=advice):
        join._check_part(options, ["10.0.0.3"], address, role)


def test_a_host_that_lost_the_address_of_its_etcd_is_told_how_to_move_it(machine):
    machine.write(
        machine.etcd_settings, f"{host_etcd.MARK}ETCD_ADVERTISE_CLIENT_URLS=https://10.0.0.1:1"
    )
    with pytest.raises(UsageError, match=r"add --replaces 10\.0\.0\.1"):
        join._check_move(machine, ["10.0.0.1", "10.0.0.2"], None)
    join._check_move(machine, ["10.0.0.1", "10.0.0.2"], "10.0.0.1")
    join._check_move(machine, ["10.0.0.11", "10.0.0.2"], "10.0.0.11")
    with pytest.raises(UsageError, match="alone keeps metadata"):
        join._replaced(machine, ["10.0.0.1"], "10.0.0.1")
