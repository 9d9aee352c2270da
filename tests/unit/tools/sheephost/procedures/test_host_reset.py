"""`sheepctl host reset` spares what may still be in use."""

import fcntl

import pytest

from fakes.machine import FakeOperator
from sheepfs.core.errors import TerminalError
from sheephost.drives.drive_content import erase
from sheephost.procedures.host_reset import host_reset
from storaged.store import superblock


def test_the_directory_of_a_running_daemon_is_not_erased(machine, tmp_path):
    (tmp_path / superblock.NAME).touch()
    (tmp_path / "segments").mkdir()
    with (tmp_path / superblock.LOCK).open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        with pytest.raises(TerminalError, match="storage daemon"):
            erase(machine, tmp_path)
    assert (tmp_path / "segments").exists()
    erase(machine, tmp_path)
    assert not any(tmp_path.iterdir())


@pytest.mark.parametrize("settings", [b"", b"\xff"])
async def test_a_reset_does_not_take_missing_settings_for_no_cluster(machine, settings):
    def refuse(_):
        raise TerminalError("no answer")

    machine.install().settings_file.write_bytes(settings)
    machine.write(machine.local_units / "multi-user.target.wants/sheepfs-storaged@disk1.service")
    machine.open_session = refuse
    plan = await host_reset(machine, FakeOperator(is_dry_run=True))
    assert "only copy" in plan.warnings[1]
