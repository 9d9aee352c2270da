"""A drive that the next boot would leave locked is mended or named, with real cryptsetup."""

import shutil
import subprocess
import threading
from dataclasses import replace

import pytest

from e2e.soak import gate_cases, slow
from fakes.health_facts import facts
from sheepfs.admin.health import health
from sheepfs.admin.health.checks.encryption import check_boot
from sheepfs.core.errors import TerminalError
from sheepfs.core.records import NodeRecord
from sheephost.devices import crypttab, drive_keys, encrypted_drives, luks
from sheephost.drives import drive_sealing
from sheephost.machine import config_files
from unit.sheepfs.metadata.secret_site import KEYS
from unit.tools.sheephost.devices.test_drive_keys import DRIVE_KEY, UUID, drive, site  # noqa: F401

pytestmark = slow

NAME = f"sheepfs-{UUID}"
THEIRS = "# a comment\nroot UUID=1234 none luks\n"
REAL_CHECK = encrypted_drives.check_host


@pytest.fixture
async def session(site, drive, monkeypatch):  # noqa: F811
    """Of the host of a running node, whose drive is set up as sheepctl does it."""
    monkeypatch.setattr(encrypted_drives, "check_host", lambda: None)
    monkeypatch.setattr(luks, "mapping_of", lambda _: luks.MAPPER / NAME)
    drive.with_name("fstab").write_text(f"/dev/mapper/{NAME} /disk1 ext4 nofail\n")
    luks.relabel(drive, encrypted_drives.LABEL, "")
    drive_keys.store(UUID, DRIVE_KEY)
    crypttab.CRYPTTAB.write_text(THEIRS)
    crypttab.add(NAME, UUID, drive_keys.key_file(UUID))
    site.write({KEYS.alive_node(1): b"{}"})
    session = site.session("host1")
    await drive_sealing.note_key(session, requires=True)
    assert not await drive_sealing.seal_drives(session)
    drive_keys._offered.clear()
    return session


async def findings(session):
    return [each.line for each in check_boot(await health._with_encryption(session, facts()))]


def edit(old, new):
    return lambda _: crypttab.CRYPTTAB.write_text(crypttab.CRYPTTAB.read_text().replace(old, new))


def dangle(file):
    file.unlink()
    file.symlink_to("nowhere")


MENDED = {
    "no file": lambda file: file.unlink(),
    "no directory": lambda file: shutil.rmtree(file.parent),
    "empty file": lambda file: file.write_bytes(b""),
    "wrong file": lambda file: file.write_bytes(DRIVE_KEY + b"\n"),
    "unreadable file": dangle,
    "no line": lambda _: crypttab.CRYPTTAB.write_text(THEIRS),
    "wrong name": edit(f"{NAME} ", "sheepfs "),
    "wrong UUID": edit(f"UUID={UUID}", f"UUID={UUID}0"),
    "wrong path": edit(".key ", ".kye "),
    "passphrase": lambda file: edit(str(file), "none")(file),
    "wrong slot": edit("nofail", "nofail,key-slot=3"),
    "wrong offset": edit("nofail", "nofail,keyfile-offset=1"),
    "read-only": edit("nofail", "nofail,read-only"),
}


@gate_cases("no directory", "wrong UUID")
@pytest.mark.parametrize("fault", MENDED)
async def test_a_key_file_and_a_line_are_mended(session, fault):
    file, before = drive_keys.key_file(UUID), crypttab.CRYPTTAB.read_text()
    MENDED[fault](file)
    check = await drive_sealing.check_boot(session)
    assert not check.problems
    assert "is mended" in check.notes[0]
    assert (file.read_bytes(), crypttab.CRYPTTAB.read_text()) == (DRIVE_KEY, before)


async def test_a_line_that_the_sandbox_cannot_write_is_named_until_root_mends_it(
    session, monkeypatch
):
    def refuse(path, _):
        raise TerminalError(f"cannot write {path}: Read-only file system")

    crypttab.CRYPTTAB.unlink()
    with monkeypatch.context() as patch:
        patch.setattr(config_files, "save", refuse)
        assert [*(await drive_sealing.check_boot(session)).locked] == [1]
    (said,) = await findings(session)
    assert all(part in said for part in ("node 1 on host1", "has no line", "host upkeep` as root"))
    await drive_sealing.check_boot(session)
    assert not await findings(session)
    assert await drive_sealing.check_boot(session) == drive_sealing.BootCheck()


@gate_cases("slot")
@pytest.mark.parametrize("lost", ["slot", "key", "header", "generator"])
async def test_what_cannot_be_mended_is_named(session, drive, monkeypatch, lost):  # noqa: F811
    if lost == "slot":
        subprocess.run(["cryptsetup", "erase", "-q", drive], check=True)
    elif lost == "key":
        luks.remove_token(drive, 0)
        drive_keys.key_file(UUID).unlink()
    elif lost == "header":
        drive.write_bytes(bytes(2 << 20))
    else:
        monkeypatch.setattr(encrypted_drives, "check_host", REAL_CHECK)
        monkeypatch.setattr(encrypted_drives, "UNITS", ())
    assert (await drive_sealing.check_boot(session)).problems
    (said,) = await findings(session)
    assert ("install systemd-cryptsetup" if lost == "generator" else "drive replace 1") in said


@gate_cases("/lost luks-False")
@pytest.mark.parametrize(("rest", "unlocks"), [("/lost luks", False), ("none luks", True)])
async def test_an_administrators_line_is_never_changed(session, monkeypatch, rest, unlocks):
    monkeypatch.setattr(luks, "mapping_of", lambda _: luks.MAPPER / "theirs")
    crypttab.CRYPTTAB.write_text(line := f"theirs UUID={UUID} {rest}\n")
    await drive_sealing.check_boot(session)
    assert bool(await findings(session)) is not unlocks
    assert crypttab.CRYPTTAB.read_text() == line


@gate_cases("pulled stick", "implied")
@pytest.mark.parametrize("source", ["pulled stick", "implied", "implied and gone"])
async def test_a_key_that_was_moved_away_is_not_written_back(
    session, tmp_path, monkeypatch, source
):
    monkeypatch.setattr(crypttab, "KEY_DIRECTORIES", (tmp_path / "etc-keys", tmp_path))
    file = drive_keys.key_file(UUID)
    edit(str(file), str(tmp_path / "stick/key") if source == "pulled stick" else "none")(file)
    before = crypttab.CRYPTTAB.read_text()
    file.unlink()
    if source == "implied":
        (tmp_path / f"{NAME}.key").write_bytes(DRIVE_KEY)
    await drive_sealing.check_boot(session)
    assert bool(await findings(session)) == (source != "implied")
    assert (file.exists(), crypttab.CRYPTTAB.read_text()) == (False, before)


async def test_a_drive_that_hangs_or_surprises_stops_no_other(session, site, monkeypatch):  # noqa: F811
    def misbehave(device, place, *_):
        if place.id == 1:
            ends.wait()
        return {3: "done"}[place.id]

    place, ends = NodeRecord.decode(site.server.keys[KEYS.place(1)].value), threading.Event()
    site.write({KEYS.place(node): replace(place, id=node).encode() for node in (2, 3)})
    monkeypatch.setattr(drive_sealing, "DRIVE_PATIENCE_S", 0.5)
    monkeypatch.setattr(drive_sealing, "_seal", misbehave)
    failures = await drive_sealing.seal_drives(session)
    ends.set()
    assert failures.keys() == {1, 2}
    assert "has not ended" in failures[1]
    assert "KeyError" in failures[2]
