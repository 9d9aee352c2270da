"""Which cluster keys open a drive, with real cryptsetup on plain files.

tests/e2e/guests/test_encrypted_drives.py has what needs dm-crypt.
"""

import json
import shutil
import subprocess
from dataclasses import replace
from pathlib import Path
from unittest.mock import Mock

import pytest

from fakes.health_facts import facts
from sheepfs.admin.base.settings import ENCRYPTION
from sheepfs.admin.health import health
from sheepfs.admin.health.checks.encryption import check_encryption
from sheepfs.core.errors import TerminalError, UsageError
from sheepfs.core.records import NodeRecord
from sheepfs.identity.cluster_key import ClusterKey
from sheephost.devices import crypttab, devices, drive_keys, encrypted_drives, luks
from sheephost.devices.drive_keys import Keyring, LockedError
from sheephost.drives import drive_sealing
from sheephost.restore import restore_proof, sealing
from sheephost.system import host_plan
from unit.sheepfs.metadata.secret_site import KEYS, make_site

CLUSTER, UUID = "ab" * 16, "01234567-89ab-cdef-0123-456789abcdef"
DRIVE_KEY = b"the key of one drive"
OLD, NEW = ClusterKey(bytes(range(32))), ClusterKey(bytes(32), 2)
BEFORE = Keyring(CLUSTER, OLD, {OLD.id: OLD}, OLD.id)
ROTATED = Keyring(CLUSTER, NEW, {OLD.id: OLD, NEW.id: NEW}, OLD.id)
SAVED = replace(ROTATED, saved_id=NEW.id)
HEADERS_BYTES = 32 << 10


@pytest.fixture
def drive(tmp_path, monkeypatch):
    monkeypatch.setenv("PATH", "/usr/sbin:/usr/bin:/sbin:/bin")
    if shutil.which("cryptsetup") is None:
        pytest.skip("cryptsetup is not installed")
    monkeypatch.setattr(drive_keys, "KEYS", tmp_path / "keys")
    monkeypatch.setattr(drive_keys, "_offered", {})
    monkeypatch.setattr(crypttab, "CRYPTTAB", tmp_path / "crypttab")
    monkeypatch.setattr(host_plan, "FSTAB", tmp_path / "fstab")
    monkeypatch.setattr(encrypted_drives, "UPKEEP_DROP_IN", tmp_path)
    path = tmp_path / "sdb"
    path.write_bytes(bytes(2 << 20))
    # Unlike `luks.create`, this leaves out 15 MiB of spare key slots, which take long to write.
    line = f"cryptsetup luksFormat -q -d- --uuid={UUID} --offset=2048 --pbkdf=pbkdf2"
    options = "--pbkdf-force-iterations=1000", path
    subprocess.run([*line.split(), *options], input=DRIVE_KEY, check=True, capture_output=True)
    drive_keys.store(UUID, DRIVE_KEY)
    return path


def openers(drive, *keys):
    """Return those of these keys that open a drive on a host that has nothing else."""
    copies = drive_keys.sealed_copies(luks.read_header(drive))
    return [k for k in keys or (OLD, NEW) if DRIVE_KEY in (c.opened({k.id: k}) for c in copies)]


def reinstall(*keys):
    shutil.rmtree(drive_keys.KEYS, ignore_errors=True)
    drive_keys._offered.clear()
    drive_keys.offer(keys)


def key_of(drive):
    return drive_keys.key_of(drive, luks.read_header(drive))


def test_a_token_of_format_1_opens(drive):
    token = json.loads(Path(__file__).with_name("luks_token_format_1.json").read_text())
    luks.add_token(drive, token)
    reinstall(OLD)
    assert key_of(drive) == DRIVE_KEY


def test_a_wrong_cluster_key_names_the_right_one_and_changes_nothing(drive):
    drive_keys.seal(drive, BEFORE)
    before = drive.read_bytes()
    assert DRIVE_KEY not in before
    reinstall(NEW)
    with pytest.raises(LockedError, match=f"needs the cluster key {OLD.id}, not {NEW.id}"):
        encrypted_drives.unlock(drive, luks.read_header(drive))
    assert drive.read_bytes() == before
    assert not drive_keys.KEYS.exists()


def test_a_wrong_key_file_is_not_sealed(drive):
    drive_keys.store(UUID, b"another drive's")
    with pytest.raises(LockedError):
        drive_keys.seal(drive, BEFORE)
    assert not luks.read_header(drive).tokens


def test_the_saved_key_opens_a_drive_until_the_next_one_is_saved(drive):
    drive_keys.seal(drive, ROTATED)
    assert openers(drive) == [OLD, NEW]
    drive_keys.seal(drive, SAVED)
    assert openers(drive) == [NEW]
    drive_keys.seal(drive, BEFORE)  # The metadata is restored from before the rotation.
    assert openers(drive) == [OLD, NEW]


def test_some_key_opens_a_drive_after_each_write_of_a_rotation(drive, monkeypatch):
    drive_keys.seal(drive, BEFORE)
    real, seen = luks._cryptsetup, []

    def watched(*words, **more):
        printed = real(*words, **more)
        assert DRIVE_KEY.decode() not in str(words)
        if words[0] == "token":
            seen.append(openers(drive))
        return printed

    monkeypatch.setattr(luks, "_cryptsetup", watched)
    reinstall()
    drive_keys.seal(drive, SAVED)
    assert seen == [[OLD, NEW], [NEW]]


def test_a_reused_drive_forgets_its_former_cluster_but_keeps_unknown_tokens(drive):
    drive_keys.seal(drive, BEFORE)
    newer = {"type": "sheepfs", "keyslots": [], "format": 2}
    luks.add_token(drive, newer)
    drive_keys.seal(drive, Keyring("cd" * 16, NEW))
    assert openers(drive) == [NEW]
    assert newer in luks.read_header(drive).tokens.values()


@pytest.mark.parametrize(
    ("offsets", "error"),
    [
        ((5000,), ""),
        ((5000, 5000 + HEADERS_BYTES // 2), "LUKS header is damaged"),
        ((HEADERS_BYTES + 5000,), "the right cluster key does not open it"),
    ],
    ids=["one copy", "both copies", "key slot"],
)
def test_reading_a_damaged_header_changes_nothing(drive, offsets, error):
    drive_keys.seal(drive, BEFORE)
    damaged = bytearray(drive.read_bytes())
    for offset in offsets:
        damaged[offset] ^= 1
    drive.write_bytes(damaged)
    if error:
        with pytest.raises((TerminalError, LockedError), match=error):
            key_of(drive)
    else:
        assert key_of(drive) == DRIVE_KEY
    assert drive.read_bytes() == damaged


def test_a_finished_header_is_never_overwritten(drive):
    luks.relabel(drive, encrypted_drives.LABEL, "")
    with pytest.raises(TerminalError, match="encrypted already"):
        encrypted_drives.encrypt(drive, luks.read_header(drive), BEFORE)


def test_an_interrupted_overwrite_is_taken_up_again(drive, monkeypatch):
    def interrupt(*_):
        raise KeyboardInterrupt

    drive.write_bytes(b"plain data" * (2 << 20))
    with monkeypatch.context() as patch:
        patch.setattr(encrypted_drives, "overwrite", interrupt)
        with pytest.raises(KeyboardInterrupt):
            encrypted_drives.encrypt(drive, None, BEFORE)
    with pytest.raises(UsageError, match="unfinished"):
        encrypted_drives.attach(drive)
    monkeypatch.setattr(luks, "open_as", interrupt)
    with pytest.raises(KeyboardInterrupt):
        encrypted_drives.encrypt(drive, luks.read_header(drive), BEFORE)
    assert b"plain data" not in drive.read_bytes()
    assert luks.read_header(drive).subsystem == encrypted_drives.UNFINISHED


def test_data_between_the_samples_is_overwritten_and_blank_space_is_not(drive, monkeypatch):
    monkeypatch.setattr(devices, "SAMPLES", 2)
    monkeypatch.setattr(devices, "EDGE_BYTES", 4096)
    monkeypatch.setattr(encrypted_drives, "_PIECE_BYTES", 1 << 20)
    monkeypatch.setattr(luks, "open_as", Mock(side_effect=KeyboardInterrupt))
    # Across two pieces, on a drive that ends with a short piece of ones.
    blank, last = bytes((17 << 20) - 5), b"\xff" * 4096
    drive.write_bytes((blank + b"plain data").ljust(20 << 20, b"\0") + last)
    assert devices.formatting(drive).is_harmless
    with pytest.raises(KeyboardInterrupt):
        encrypted_drives.encrypt(drive, None, None)
    assert drive.read_bytes()[16 << 20 :] == bytes(4 << 20) + last


def test_crypttab_keeps_the_lines_of_others(drive):
    crypttab.CRYPTTAB.write_text(theirs := "# a comment\n\nroot UUID=1234 none luks\n")
    for _ in range(2):
        crypttab.add("ours", UUID, Path("/key"))
    assert crypttab.line_of(UUID) == ("ours", Path("/key"))
    assert crypttab.CRYPTTAB.read_text().count("nofail") == 1
    crypttab.remove("ours")
    assert crypttab.CRYPTTAB.read_text() == theirs


@pytest.mark.parametrize(("name", "is_own"), [(f"sheepfs-{UUID}", True), ("sheepfs-1", False)])
def test_an_administrators_mapping_is_not_taken_for_ours(drive, monkeypatch, name, is_own):
    closed = []
    monkeypatch.setattr(luks, "close", closed.append)
    monkeypatch.setattr(luks, "mapping_of", lambda _: luks.MAPPER / name)
    crypttab.add(name, UUID, Path("/key"))
    assert bool(encrypted_drives.own_mapping(drive)) is is_own
    encrypted_drives.detach(f"/dev/mapper/{name}")
    assert (bool(closed), crypttab.line_of(UUID) is None) == (is_own, is_own)


@pytest.fixture
async def site(drive, tmp_path, monkeypatch):
    """A cluster whose node 1 is on the drive, which the administrator has encrypted."""

    async def no_nodes(_):
        return set()

    site, uuid = make_site(tmp_path, monkeypatch), UUID.replace("-", "")
    monkeypatch.setattr(drive_sealing, "removed_nodes", no_nodes)
    monkeypatch.setattr(luks, "open_devices", lambda: {uuid: drive})
    place = NodeRecord(1, "", 0, "host1", "/disk1", "/disk1", encryption=uuid)
    site.write({KEYS.place(1): place.encode()})
    key_file = drive_keys.key_file(UUID).rename(tmp_path / "sdb.key")
    crypttab.CRYPTTAB.write_text(f"sheep-sdb UUID={UUID} {key_file} luks\n")
    await site.seal()
    return site


async def test_an_administrators_drive_is_adopted_only_with_the_setting(site, drive):
    session = site.session("host1")
    await drive_sealing.seal_drives(session)
    assert not luks.read_header(drive).tokens
    await drive_sealing.note_key(session, requires=True)
    assert not await drive_sealing.seal_drives(session)
    key = await session.catalog.secrets.key()
    assert openers(drive, key) == [key]
    assert [*(await ENCRYPTION.get(session)).drives.values()] == [key.id]


async def test_the_cluster_opens_a_drive_that_has_missed_two_rotations(site, drive):
    session = site.session("host1")
    first = await session.catalog.secrets.key()
    await drive_sealing.note_key(session, requires=True, saved=first)
    await drive_sealing.seal_drives(session)
    # An older release replaces the key without knowing of drives.
    await session.catalog.secrets.change_key(first, ClusterKey.generate(2))
    await sealing.replace_key(session)
    with pytest.raises(UsageError, match="an earlier one"):
        await drive_sealing.note_key(session, saved=first)
    reinstall()
    crypttab.CRYPTTAB.unlink()
    await drive_sealing.read_encryption(site.session("host2"), None)
    assert key_of(drive) == DRIVE_KEY
    assert not any(b"SHEEPFS-KEY" in kv.value for kv in site.server.keys.values())


async def test_the_earlier_key_opens_a_drive_until_the_new_one_restores_from_it(site, drive):
    session = site.session("host1")
    first = await session.catalog.secrets.key()
    await drive_sealing.note_key(session, requires=True, saved=first)
    await drive_sealing.seal_drives(session)
    await sealing.replace_key(session)
    second = await session.catalog.secrets.key()
    await drive_sealing.note_key(session, saved=second)
    for restores, wanted in (False, [first, second]), (True, [second]):
        await restore_proof.record(session, second, {1: restores})
        await drive_sealing.seal_drives(session)
        assert openers(drive, first, second) == wanted


async def test_health_sees_at_once_that_an_older_release_has_replaced_the_key(site):
    async def findings():
        known = await health._with_encryption(site.session("host2"), facts())
        return {each.code for each in check_encryption(known)} - {"drive-encryption-unknown"}

    session = site.session("host1")
    first = await session.catalog.secrets.key()
    await drive_sealing.note_key(session, requires=True, saved=first)
    await drive_sealing.seal_drives(session)
    assert not await findings()
    await session.catalog.secrets.change_key(first, ClusterKey.generate(2))
    assert await findings() == {"cluster-key-unsaved", "drive-key-unsealed"}


async def test_a_drive_that_cannot_be_sealed_is_reported(site, drive):
    session = site.session("host1")
    await drive_sealing.note_key(session, requires=True)
    drive.with_name("sdb.key").unlink()
    assert "no copy of its key" in (await drive_sealing.seal_drives(session))[1]
    assert [*(await ENCRYPTION.get(session)).drives.values()] == [""]


async def test_the_sandboxed_upkeep_passes_over_a_drive_with_a_passphrase(site, drive):
    session = site.session("host1")
    crypttab.CRYPTTAB.write_text(f"sheep-sdb UUID={UUID} none luks\n")
    await drive_sealing.note_key(session, requires=True)
    assert not await drive_sealing.seal_drives(session)
    drive.unlink()
    assert not await drive_sealing.seal_drives(session)
    assert [*(await ENCRYPTION.get(session)).drives.values()] == ["unmanaged"]


@pytest.mark.parametrize("die", [Path.unlink, lambda path: path.write_bytes(b"")])
async def test_an_unreadable_drive_fails_the_upkeep_only_while_its_node_runs(site, drive, die):
    session = site.session("host1")
    await drive_sealing.note_key(session, requires=True)
    await drive_sealing.seal_drives(session)
    before = await ENCRYPTION.get(session)
    die(drive)
    assert not await drive_sealing.seal_drives(session)
    assert await ENCRYPTION.get(session) == before
    site.write({KEYS.alive_node(1): b"{}"})
    assert [*await drive_sealing.seal_drives(session)] == [1]
