"""Which cluster keys open a drive, with real cryptsetup on plain files.

tests/e2e/guests/test_encrypted_drives.py has what needs dm-crypt.
"""

import json
import os
import shutil
import subprocess
from dataclasses import replace
from pathlib import Path
from unittest.mock import Mock

import pytest

from fakes.health_facts import facts
from fakes.machine import FakeMachine
from sheepfs.admin.base.settings import ENCRYPTION
from sheepfs.admin.health import health
from sheepfs.admin.health.checks.encryption import check_encryption
from sheepfs.core.errors import TerminalError, UsageError
from sheepfs.core.records import NodeRecord
from sheepfs.identity.cluster_key import ClusterKey
from sheephost.devices import crypttab, devices, drive_keys, encrypted_drives, luks
from sheephost.devices.drive_keys import Keyring, LockedError
from sheephost.drives import drive_sealing
from sheephost.machine.machine import Machine
from sheephost.restore import restore_proof, sealing
from unit.sheepfs.metadata.secret_site import KEYS, make_site

pytestmark = pytest.mark.slow
CLUSTER, UUID = "ab" * 16, "01234567-89ab-cdef-0123-456789abcdef"
DRIVE_KEY = b"the key of one drive"
OLD, NEW = ClusterKey(bytes(range(32))), ClusterKey(bytes(32), 2)
BEFORE = Keyring(CLUSTER, OLD, {OLD.id: OLD}, OLD.id)
ROTATED = Keyring(CLUSTER, NEW, {OLD.id: OLD, NEW.id: NEW}, OLD.id)
SAVED = replace(ROTATED, saved_id=NEW.id)
HEADERS_BYTES = 32 << 10


class CryptsetupMachine(FakeMachine):
    """Runs the real cryptsetup on headers. Where that would make a mapping, Ctrl-C comes first."""

    def after_call(self, line):
        """Replace it to see each real call."""

    def execute_apart(self, line, given, patience_s):
        assert line[0] == "cryptsetup"
        if line[1] == "close":
            return self.execute(line)
        if line[1] == "open" and "--test-passphrase" not in line:
            raise KeyboardInterrupt
        done = Machine.execute_apart(self, line, given, patience_s)
        self.after_call(line)
        return done

    def show_mapping(self, drive, name):
        """Make /dev and /sys say that a drive is unlocked under a name."""
        number, blocks = self.device_number(drive), self.sysfs / "dev/block"
        holder = blocks / f"{os.major(number)}:{os.minor(number)}/holders/dm-0"
        self.write(holder / "dm/uuid", f"CRYPT-LUKS2-{UUID.replace('-', '')}-{name}")
        self.write(holder / "dm/name", name)
        self.write(holder / "slaves" / drive.name)
        self.write(self.mapper / name)
        if not (blocks / "dm-0").exists():
            (blocks / "dm-0").symlink_to(holder)


@pytest.fixture
def machine(tmp_path):
    return CryptsetupMachine(tmp_path / "host")


@pytest.fixture
def drive(machine, monkeypatch):
    monkeypatch.setenv("PATH", "/usr/sbin:/usr/bin:/sbin:/bin")
    if shutil.which("cryptsetup") is None:
        pytest.skip("cryptsetup is not installed")
    path = machine.write(machine.dev / "sdb")
    path.write_bytes(bytes(2 << 20))
    # Unlike `luks.create`, this leaves out 15 MiB of spare key slots, which take long to write.
    line = f"cryptsetup luksFormat -q -d- --uuid={UUID} --offset=2048 --pbkdf=pbkdf2"
    options = "--pbkdf-force-iterations=1000", path
    subprocess.run([*line.split(), *options], input=DRIVE_KEY, check=True, capture_output=True)
    drive_keys.store(machine, UUID, DRIVE_KEY)
    return path


def openers(machine, drive, *keys):
    """Return those of these keys that open a drive on a host that has nothing else."""
    copies = drive_keys.sealed_copies(luks.read_header(machine, drive))
    return [k for k in keys or (OLD, NEW) if DRIVE_KEY in (c.opened({k.id: k}) for c in copies)]


def reinstall(machine, *keys):
    shutil.rmtree(machine.drive_keys, ignore_errors=True)
    machine.cluster_keys.clear()
    drive_keys.offer(machine, keys)


def key_of(machine, drive):
    return drive_keys.key_of(machine, drive, luks.read_header(machine, drive))


def test_a_token_of_format_1_opens(machine, drive):
    token = json.loads(Path(__file__).with_name("luks_token_format_1.json").read_text())
    luks.add_token(machine, drive, token)
    reinstall(machine, OLD)
    assert key_of(machine, drive) == DRIVE_KEY


def test_a_wrong_cluster_key_names_the_right_one_and_changes_nothing(machine, drive):
    drive_keys.seal(machine, drive, BEFORE)
    before = drive.read_bytes()
    assert DRIVE_KEY not in before
    reinstall(machine, NEW)
    with pytest.raises(LockedError, match=f"needs the cluster key {OLD.id}, not {NEW.id}"):
        encrypted_drives.unlock(machine, drive, luks.read_header(machine, drive))
    assert drive.read_bytes() == before
    assert not machine.drive_keys.exists()


def test_drive_open_stores_the_key_that_the_saved_cluster_key_opens(machine, drive, sheepctl):
    drive_keys.seal(machine, drive, BEFORE)
    reinstall(machine)
    machine.devices.append(drive)
    machine.answers["wipefs"] = "crypto_LUKS"
    machine.show_mapping(drive, "open")
    key_file, line = drive_keys.key_file(machine, UUID), f"drive open {drive} --json --key"
    done = sheepctl(line, str(machine.write("saved.key", OLD.text)))
    assert done.json == {"device": str(machine.mapper / "open"), "key_file": str(key_file)}
    assert (done.err, key_file.read_bytes()) == ("", DRIVE_KEY)
    machine.has_root = False
    assert "run it as root" in sheepctl(line, str(machine.root / "unreadable.key")).err


def test_a_wrong_key_file_is_not_sealed(machine, drive):
    drive_keys.store(machine, UUID, b"another drive's")
    with pytest.raises(LockedError):
        drive_keys.seal(machine, drive, BEFORE)
    assert not luks.read_header(machine, drive).tokens


def test_the_saved_key_opens_a_drive_until_the_next_one_is_saved(machine, drive):
    drive_keys.seal(machine, drive, ROTATED)
    assert openers(machine, drive) == [OLD, NEW]
    drive_keys.seal(machine, drive, SAVED)
    assert openers(machine, drive) == [NEW]
    drive_keys.seal(machine, drive, BEFORE)  # The metadata is restored from before the rotation.
    assert openers(machine, drive) == [OLD, NEW]


def test_some_key_opens_a_drive_after_each_write_of_a_rotation(machine, drive):
    def watch(line):
        assert DRIVE_KEY.decode() not in str(line)
        if line[1] == "token":
            seen.append(openers(machine, drive))

    drive_keys.seal(machine, drive, BEFORE)
    machine.after_call, seen = watch, []
    reinstall(machine)
    drive_keys.seal(machine, drive, SAVED)
    assert seen == [[OLD, NEW], [NEW]]


def test_a_reused_drive_forgets_its_former_cluster_but_keeps_unknown_tokens(machine, drive):
    drive_keys.seal(machine, drive, BEFORE)
    newer = {"type": "sheepfs", "keyslots": [], "format": 2}
    luks.add_token(machine, drive, newer)
    drive_keys.seal(machine, drive, Keyring("cd" * 16, NEW))
    assert openers(machine, drive) == [NEW]
    assert newer in luks.read_header(machine, drive).tokens.values()


@pytest.mark.parametrize(
    ("offsets", "error"),
    [
        ((5000,), ""),
        ((5000, 5000 + HEADERS_BYTES // 2), "LUKS header is damaged"),
        ((HEADERS_BYTES + 5000,), "the right cluster key does not open it"),
    ],
    ids=["one copy", "both copies", "key slot"],
)
def test_reading_a_damaged_header_changes_nothing(machine, drive, offsets, error):
    drive_keys.seal(machine, drive, BEFORE)
    damaged = bytearray(drive.read_bytes())
    for offset in offsets:
        damaged[offset] ^= 1
    drive.write_bytes(damaged)
    if error:
        with pytest.raises((TerminalError, LockedError), match=error):
            key_of(machine, drive)
    else:
        assert key_of(machine, drive) == DRIVE_KEY
    assert drive.read_bytes() == damaged


def test_a_finished_header_is_never_overwritten(machine, drive):
    luks.relabel(machine, drive, encrypted_drives.LABEL, "")
    with pytest.raises(TerminalError, match="encrypted already"):
        encrypted_drives.encrypt(machine, drive, luks.read_header(machine, drive), BEFORE)


def test_an_interrupted_overwrite_is_taken_up_again(machine, drive):
    drive.write_bytes(b"plain data" * (2 << 20))
    interrupt = Mock(side_effect=KeyboardInterrupt)
    with pytest.raises(KeyboardInterrupt):
        encrypted_drives.encrypt(machine, drive, None, BEFORE, check_cancelled=interrupt)
    with pytest.raises(UsageError, match="unfinished"):
        encrypted_drives.attach(machine, drive)
    with pytest.raises(KeyboardInterrupt):
        encrypted_drives.encrypt(machine, drive, luks.read_header(machine, drive), BEFORE)
    assert b"plain data" not in drive.read_bytes()
    assert luks.read_header(machine, drive).subsystem == encrypted_drives.UNFINISHED


def test_data_between_the_samples_is_overwritten_and_blank_space_is_not(machine, drive):
    # Across two pieces, on a drive that ends with a short piece of ones.
    last = b"\xff" * devices.EDGE_BYTES
    with drive.open("wb") as file:
        for offset, content in ((24 << 20) - 5, b"plain data"), (64 << 20, last):
            file.seek(offset)
            file.write(content)
    assert devices.formatting(machine, drive).is_harmless
    assert devices.looks_blank(drive, 16 << 20)
    with pytest.raises(KeyboardInterrupt):
        encrypted_drives.encrypt(machine, drive, None, None)
    assert drive.read_bytes()[16 << 20 :] == bytes(48 << 20) + last


def test_crypttab_keeps_the_lines_of_others(machine, drive):
    machine.write(machine.crypttab, theirs := "# a comment\n\nroot UUID=1234 none luks\n")
    for _ in range(2):
        crypttab.add(machine, "ours", UUID, Path("/key"))
    assert crypttab.line_of(machine, UUID) == ("ours", Path("/key"))
    assert machine.crypttab.read_text().count("nofail") == 1
    crypttab.remove(machine, "ours")
    assert machine.crypttab.read_text() == theirs


@pytest.mark.parametrize(("name", "is_own"), [(f"sheepfs-{UUID}", True), ("sheepfs-1", False)])
def test_an_administrators_mapping_is_not_taken_for_ours(machine, drive, name, is_own):
    machine.show_mapping(drive, name)
    crypttab.add(machine, name, UUID, Path("/key"))
    assert bool(encrypted_drives.own_mapping(machine, drive)) is is_own
    encrypted_drives.detach(machine, str(machine.mapper / name))
    is_closed = f"cryptsetup close {name}" in machine.commands
    assert (is_closed, crypttab.line_of(machine, UUID) is None) == (is_own, is_own)


@pytest.fixture
async def site(machine, drive, tmp_path, monkeypatch):
    """A cluster whose node 1 is on the drive, which the administrator has encrypted."""
    site, uuid = make_site(tmp_path, monkeypatch), UUID.replace("-", "")
    machine.show_mapping(drive, "sheep-sdb")
    place = NodeRecord(1, "", 0, "host1", "/disk1", "/disk1", encryption=uuid)
    site.write({KEYS.place(1): place.encode()})
    key_file = drive_keys.key_file(machine, UUID).rename(drive.with_name("sdb.key"))
    machine.crypttab.write_text(f"sheep-sdb UUID={UUID} {key_file} luks\n")
    await site.seal()
    return site


async def test_an_administrators_drive_is_adopted_only_with_the_setting(machine, site, drive):
    session = site.session("host1")
    await drive_sealing.seal_drives(machine, session)
    assert not luks.read_header(machine, drive).tokens
    await drive_sealing.note_key(session, requires=True)
    assert not await drive_sealing.seal_drives(machine, session)
    key = await session.catalog.secrets.key()
    assert openers(machine, drive, key) == [key]
    assert [*(await ENCRYPTION.get(session)).drives.values()] == [key.id]


async def test_the_cluster_opens_a_drive_that_has_missed_two_rotations(machine, site, drive):
    session = site.session("host1")
    first = await session.catalog.secrets.key()
    await drive_sealing.note_key(session, requires=True, saved=first)
    await drive_sealing.seal_drives(machine, session)
    # An older release replaces the key without knowing of drives.
    await session.catalog.secrets.change_key(first, ClusterKey.generate(2))
    await sealing.replace_key(session)
    with pytest.raises(UsageError, match="an earlier one"):
        await drive_sealing.note_key(session, saved=first)
    reinstall(machine)
    machine.crypttab.unlink()
    await drive_sealing.read_encryption(machine, site.session("host2"), None)
    assert key_of(machine, drive) == DRIVE_KEY
    assert not any(b"SHEEPFS-KEY" in kv.value for kv in site.server.keys.values())


async def test_the_earlier_key_opens_a_drive_until_the_new_one_restores_from_it(
    machine, site, drive
):
    session = site.session("host1")
    first = await session.catalog.secrets.key()
    await drive_sealing.note_key(session, requires=True, saved=first)
    await drive_sealing.seal_drives(machine, session)
    await sealing.replace_key(session)
    second = await session.catalog.secrets.key()
    await drive_sealing.note_key(session, saved=second)
    for restores, wanted in (False, [first, second]), (True, [second]):
        await restore_proof.record(session, second, {1: restores})
        await drive_sealing.seal_drives(machine, session)
        assert openers(machine, drive, first, second) == wanted


async def test_health_sees_at_once_that_an_older_release_has_replaced_the_key(machine, site):
    async def findings():
        known = await health._with_encryption(site.session("host2"), facts())
        return {each.code for each in check_encryption(known)} - {"drive-encryption-unknown"}

    session = site.session("host1")
    first = await session.catalog.secrets.key()
    await drive_sealing.note_key(session, requires=True, saved=first)
    await drive_sealing.seal_drives(machine, session)
    assert not await findings()
    await session.catalog.secrets.change_key(first, ClusterKey.generate(2))
    assert await findings() == {"cluster-key-unsaved", "drive-key-unsealed"}


async def test_a_drive_that_cannot_be_sealed_is_reported(machine, site, drive):
    session = site.session("host1")
    await drive_sealing.note_key(session, requires=True)
    drive.with_name("sdb.key").unlink()
    assert "no copy of its key" in (await drive_sealing.seal_drives(machine, session))[1]
    assert [*(await ENCRYPTION.get(session)).drives.values()] == [""]


async def test_the_sandboxed_upkeep_passes_over_a_drive_with_a_passphrase(machine, site, drive):
    session = site.session("host1")
    machine.crypttab.write_text(f"sheep-sdb UUID={UUID} none luks\n")
    await drive_sealing.note_key(session, requires=True)
    assert not await drive_sealing.seal_drives(machine, session)
    drive.unlink()
    assert not await drive_sealing.seal_drives(machine, session)
    assert [*(await ENCRYPTION.get(session)).drives.values()] == ["unmanaged"]


@pytest.mark.parametrize("die", [Path.unlink, lambda path: path.write_bytes(b"")])
async def test_an_unreadable_drive_fails_the_upkeep_only_while_its_node_runs(
    machine, site, drive, die
):
    session = site.session("host1")
    await drive_sealing.note_key(session, requires=True)
    await drive_sealing.seal_drives(machine, session)
    before = await ENCRYPTION.get(session)
    die(drive)
    assert not await drive_sealing.seal_drives(machine, session)
    assert await ENCRYPTION.get(session) == before
    site.write({KEYS.alive_node(1): b"{}"})
    assert [*await drive_sealing.seal_drives(machine, session)] == [1]
