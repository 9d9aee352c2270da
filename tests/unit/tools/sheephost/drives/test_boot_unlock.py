"""A drive that the next boot would leave locked is mended or named, with real cryptsetup."""

# ruff: noqa: F811

import shutil
import subprocess
import threading
from dataclasses import replace

import pytest
import trio

from e2e.soak import gate_cases, slow
from fakes.health_facts import facts
from sheepfs.admin.health import health
from sheepfs.admin.health.checks.encryption import check_boot
from sheepfs.core.records import NodeRecord
from sheephost.devices import crypttab, drive_keys, encrypted_drives, luks
from sheephost.drives import drive_sealing
from unit.sheepfs.metadata.secret_site import KEYS
from unit.tools.sheephost.devices.test_drive_keys import DRIVE_KEY, UUID, drive, machine, site  # noqa: F401

pytestmark = slow

NAME = f"sheepfs-{UUID}"
THEIRS = "# a comment\nroot UUID=1234 none luks\n"
GENERATOR = "usr/lib/systemd/system-generators/systemd-cryptsetup-generator"


@pytest.fixture
async def session(machine, site, drive):
    """Of the host of a running node, whose drive is set up as sheepctl does it."""
    machine.write(GENERATOR)
    machine.show_mapping(drive, NAME)
    machine.write(machine.fstab, f"{machine.mapper / NAME} /disk1 ext4 nofail\n")
    luks.relabel(machine, drive, encrypted_drives.LABEL, "")
    drive_keys.store(machine, UUID, DRIVE_KEY)
    machine.crypttab.write_text(THEIRS)
    crypttab.add(machine, NAME, UUID, drive_keys.key_file(machine, UUID))
    site.write({KEYS.alive_node(1): b"{}"})
    session = site.session("host1")
    await drive_sealing.note_key(session, requires=True)
    assert not await drive_sealing.seal_drives(machine, session)
    machine.cluster_keys.clear()
    return session


async def findings(session):
    return [each.line for each in check_boot(await health._with_encryption(session, facts()))]


def edit(machine, old, new):
    machine.crypttab.write_text(machine.crypttab.read_text().replace(old, new))


def dangle(_, file):
    file.unlink()
    file.symlink_to("nowhere")


MENDED = {
    "no file": lambda _, file: file.unlink(),
    "no directory": lambda _, file: shutil.rmtree(file.parent),
    "empty file": lambda _, file: file.write_bytes(b""),
    "wrong file": lambda _, file: file.write_bytes(DRIVE_KEY + b"\n"),
    "unreadable file": dangle,
    "no line": lambda host, _: host.crypttab.write_text(THEIRS),
    "wrong name": lambda host, _: edit(host, f"{NAME} ", "sheepfs "),
    "wrong UUID": lambda host, _: edit(host, f"UUID={UUID}", f"UUID={UUID}0"),
    "wrong path": lambda host, _: edit(host, ".key ", ".kye "),
    "passphrase": lambda host, file: edit(host, str(file), "none"),
    "wrong slot": lambda host, _: edit(host, "nofail", "nofail,key-slot=3"),
    "wrong offset": lambda host, _: edit(host, "nofail", "nofail,keyfile-offset=1"),
    "read-only": lambda host, _: edit(host, "nofail", "nofail,read-only"),
}


@gate_cases("no directory", "wrong UUID")
@pytest.mark.parametrize("fault", MENDED)
async def test_a_key_file_and_a_line_are_mended(machine, session, fault):
    file, before = drive_keys.key_file(machine, UUID), machine.crypttab.read_text()
    MENDED[fault](machine, file)
    check = await drive_sealing.check_boot(machine, session)
    assert not check.problems
    assert "is mended" in check.notes[0]
    assert (file.read_bytes(), machine.crypttab.read_text()) == (DRIVE_KEY, before)


async def test_a_line_that_the_sandbox_cannot_write_is_named_until_root_mends_it(machine, session):
    machine.crypttab.unlink()
    # Unlike a lack of permission, a directory in the place of the new copy stops root too.
    (obstacle := machine.crypttab.with_name(".crypttab.new")).mkdir()
    assert [*(await drive_sealing.check_boot(machine, session)).locked] == [1]
    obstacle.rmdir()
    (said,) = await findings(session)
    assert all(part in said for part in ("node 1 on host1", "has no line", "host upkeep` as root"))
    await drive_sealing.check_boot(machine, session)
    assert not await findings(session)
    assert await drive_sealing.check_boot(machine, session) == drive_sealing.BootCheck()


@gate_cases("slot")
@pytest.mark.parametrize("lost", ["slot", "key", "header", "generator"])
async def test_what_cannot_be_mended_is_named(machine, session, drive, lost):
    if lost == "slot":
        subprocess.run(["cryptsetup", "erase", "-q", drive], check=True)
    elif lost == "key":
        luks.remove_token(machine, drive, 0)
        drive_keys.key_file(machine, UUID).unlink()
    elif lost == "header":
        drive.write_bytes(bytes(2 << 20))
    else:
        (machine.root / GENERATOR).unlink()
    assert (await drive_sealing.check_boot(machine, session)).problems
    (said,) = await findings(session)
    assert ("install systemd-cryptsetup" if lost == "generator" else "drive replace 1") in said


@gate_cases("/lost luks-False")
@pytest.mark.parametrize(("rest", "unlocks"), [("/lost luks", False), ("none luks", True)])
async def test_an_administrators_line_is_never_changed(machine, session, drive, rest, unlocks):
    machine.show_mapping(drive, "theirs")
    machine.crypttab.write_text(line := f"theirs UUID={UUID} {rest}\n")
    await drive_sealing.check_boot(machine, session)
    assert bool(await findings(session)) is not unlocks
    assert machine.crypttab.read_text() == line


@gate_cases("pulled stick", "implied")
@pytest.mark.parametrize("source", ["pulled stick", "implied", "implied and gone"])
async def test_a_key_that_was_moved_away_is_not_written_back(machine, session, tmp_path, source):
    file = drive_keys.key_file(machine, UUID)
    edit(machine, str(file), str(tmp_path / "stick/key") if source == "pulled stick" else "none")
    before = machine.crypttab.read_text()
    file.unlink()
    if source == "implied":
        machine.write(machine.boot_key_dirs[1] / f"{NAME}.key").write_bytes(DRIVE_KEY)
    await drive_sealing.check_boot(machine, session)
    assert bool(await findings(session)) == (source != "implied")
    assert (file.exists(), machine.crypttab.read_text()) == (False, before)


async def test_a_drive_that_hangs_or_surprises_stops_no_other(machine, mock_clock, session, site):
    def hang(_):
        machine.after_call = surprise
        token.run_sync_soon(mock_clock.jump, drive_sealing.DRIVE_PATIENCE_S)
        ends.wait()
        raise TimeoutError

    def surprise(_):
        del machine.after_call
        raise RuntimeError

    place, ends = NodeRecord.decode(site.server.keys[KEYS.place(1)].value), threading.Event()
    site.write({KEYS.place(node): replace(place, id=node).encode() for node in (2, 3)})
    machine.after_call, token = hang, trio.lowlevel.current_trio_token()
    failures = await drive_sealing.seal_drives(machine, session)
    ends.set()
    assert failures.keys() == {1, 2}
    assert "has not ended" in failures[1]
    assert "RuntimeError" in failures[2]
