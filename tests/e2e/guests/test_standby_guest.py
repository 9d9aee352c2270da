"""A committing guest is backed up by a schedule, and its site is lost: its databases survive."""

from __future__ import annotations

import pytest

from e2e.committing import Machine
from e2e.guest import build_guest, missing_for_guest
from e2e.soak import only_at_full_length, slow
from e2e.test_schedules import WAIT_S, ask, not_soon
from sheepctl.quickstart.processes import wait_for

pytestmark = [slow, only_at_full_length]

COMMITS = 3


def back_up_while_it_commits(site, machine: Machine) -> dict[str, int]:
    """Return the commits that the last backup must have."""
    for _ in range(2):
        assert not machine.wait_commits(COMMITS)
        before = machine.commits()
        ask(site, "schedule run out")
    return before


def boot_at(site, machine: Machine, committed: dict[str, int]) -> None:
    """The guest checks its file system and its databases."""
    machine.acknowledged.update(committed)
    machine.disk = site.path / "vm1.raw"
    wait_for(machine.disk.exists, WAIT_S, "the disk")
    machine.boot()


def test_a_guest_comes_back_on_a_standby_at_home_and_on_a_new_cluster(new_cluster, tmp_path):
    if reason := missing_for_guest():
        pytest.skip(reason)
    add_target = ("backup target add offsite", tmp_path / "target", "--key-file", tmp_path / "key")
    home, away = new_cluster(), new_cluster()
    for site in (home, away):
        ask(site, *add_target)
    machine = Machine(build_guest(tmp_path / "guest"), home.create("vm1", "256M"), tmp_path)
    try:
        machine.boot()
        for source, standby in ((home, away), (away, home)):
            ask(source, f"schedule add out * {not_soon()} --backup offsite --keep-last 1")
            ask(standby, f"schedule add dr * {not_soon()} --standby offsite")
            committed = back_up_while_it_commits(source, machine)
            machine.kill()
            wait_for(lambda: not source.holder("vm1"), WAIT_S, "the release")  # noqa: B023
            tag = ask(source, "schedule pause out")["tag"]
            ask(source, f"vdi rollback vm1 {tag}")
            ask(standby, "schedule promote dr")
            boot_at(standby, machine, committed)
        committed = back_up_while_it_commits(home, machine)
        machine.kill()
        for site in (home, away):
            site.cluster.destroy()
        new = new_cluster()
        ask(new, *add_target)
        ask(new, "backup restore offsite --all")
        boot_at(new, machine, committed)
        assert not machine.wait_commits(COMMITS)
    finally:
        machine.kill()
