"""Sealed secrets: who gets the cluster key, and what changes in etcd cannot bring about."""

from dataclasses import replace

import pytest

from fakes.memory_etcd import FakeServer
from sheepfs.admin.health.alerts.status import ServiceRecord, service_key
from sheepfs.core.errors import TerminalError, UsageError
from sheepfs.core.records import SecurityRecord
from sheepfs.identity.authority import Authority, new_id
from sheepfs.identity.cluster_key import ClusterKey
from sheepfs.identity.credentials import TOKEN, describe
from sheepfs.identity.files import AUTHORITY
from sheepfs.identity.key_holder import KeyHolder, Wrapping
from sheepfs.identity.roles import Role
from sheepfs.identity.succession import checked_authorities
from sheepfs.identity.verification import CertificateError
from sheepfs.metadata.authority_rotation import AuthorityRotation
from sheepfs.metadata.etcd_errors import DeniedError
from sheepfs.metadata.identities import Identities
from sheepfs.metadata.secret_records import NoKeyError, SealRecord
from sheepfs.metadata.transactions import Draft
from sheephost.restore import sealing
from sheephost.restore.stored_authority import DATABASE, stored_authority
from sheephost.system import enrollment
from unit.sheepfs.metadata.secret_site import HOSTS, KEYS, PATH, SECRET, make_site

SECURITY = KEYS.setting("security")
KEY_TEXT = (
    "SHEEPFS-KEY-1-724D32521212653A-000102030405060708090A0B0C0D0E0F10111213141516171"
    "8191A1B1C1D1E1F"
)
SEALED = (
    b'{"format": 3, "sealed_by": "724d32521212653a", "data": "xlaYTyan3fV4NT/BKd+j3Gnd'
    b'+dXLkqhD+IRqa+vqf7zQeMso4yq6yIJ3pwc+KHENcCY="}'
)
WRAPPED = (
    b'{"format": 3, "sealed_by": "e784bfaab70904bf", "data": "t1TAbbFPPwwQWH4cIMQFUoab'
    b"wHhP8wgBY04C8wnzz96RT3fl2Z3np82WDoXTHnc67Zivlko+XXCOkS4FNQU2tzKGfy7UhIGxO6buHu8c"
    b'za7z+v4Yii0Pww3pS5izPwTMuiTKdYZg0viHWjHq7BU2tuOuq3J/pHNVK/md"}'
)


@pytest.fixture
async def site(tmp_path, monkeypatch):
    return make_site(tmp_path, monkeypatch)


def test_stored_formats_still_open():
    key = ClusterKey.parse(f"# a comment\r\n{KEY_TEXT[:50]}\n  {KEY_TEXT[50:].lower()}\n")
    assert key.text == KEY_TEXT
    assert key.open("backup-targets/offsite", SEALED) == SECRET
    assert Wrapping(b"1234", b"sheepfs own copy").unwrap(WRAPPED) == key


@pytest.mark.parametrize(
    "text", [KEY_TEXT[:-1], KEY_TEXT[:-1] + "0", KEY_TEXT.replace("-1-", "-2-")]
)
def test_a_mistyped_key_is_refused(text):
    with pytest.raises(UsageError):
        ClusterKey.parse(text)


async def test_every_host_has_the_key_as_soon_as_the_secrets_are_sealed(site):
    assert "sealed now" in await site.seal()
    stored = b"".join(site.stored().values())
    assert not any(plain in stored for plain in (SECRET, b"PRIVATE KEY", b"SHEEPFS-KEY"))
    site.down.update(HOSTS)
    for name in HOSTS:
        assert await site.secrets(name).read(PATH) == SECRET
    assert await site.seal() == ""


async def test_sealing_waits_for_absent_nodes_and_older_services(site):
    site.down.add("host3")
    assert "node 3" in await site.seal()
    site.down.clear()
    site.write({service_key(KEYS, "x"): ServiceRecord("host2").encode()})
    assert "the alert service on host2" in await site.seal()
    assert await site.seal(None) == ""
    assert await site.secrets(None).read(PATH) == SECRET


async def test_an_interrupted_sealing_drops_the_history_later(site):
    site.write({SECURITY: SecurityRecord(etcd_users=True).encode()})
    await sealing.seal(site.session("host1"))
    session, calls = site.session("host2"), []

    async def make_room():
        calls.append(1)

    session.store.make_room = make_room
    site.server.members.append(site.server.members[0]._replace(answers=False))
    assert "is down" in (await sealing.keep_sealed(session))[0]
    site.server.members.pop()
    for _ in range(2):
        await sealing.keep_sealed(session)
    assert calls == [1]


async def test_an_earlier_admin_gets_the_key_from_any_daemon(site):
    site.issue(Role.ADMIN, "laptop")
    await site.seal()
    site.down.update(HOSTS)
    with pytest.raises(NoKeyError, match="--install"):
        await site.secrets("laptop").read(PATH)
    site.down.remove("host3")
    assert await site.secrets("laptop").read(PATH) == SECRET


async def test_other_certificates_get_no_key(site, tmp_path):
    await site.seal()
    site.issue(Role.MOUNT, "mount")
    site.issue(Role.MONITOR, "monitor")
    site.issue(Role.NODE, "expired", days=0)
    Authority.create("test").issue(new_id(Role.NODE), "foreign", tmp_path / "foreign")
    for name in ("mount", "monitor", "expired", "foreign"):
        asked = {"cluster_key": "get", "certificate": KeyHolder(tmp_path / name).certificate}
        with pytest.raises(CertificateError):
            await site.secrets("host1").answer_transfer(asked)
    for name in ("mount", "monitor", None):
        with pytest.raises(DeniedError):
            await site.secrets(name).read(PATH)


async def test_only_lasting_nodes_and_admins_are_issued_with_the_key(site, tmp_path):
    await site.seal()
    identities = Identities(site.session("host1").store, KEYS)
    for role, name in (*((role, role.value) for role in Role), (Role.NODE, TOKEN)):
        await identities.issue(tmp_path / name, new_id(role), name)
    pins = {pin.parent.name for pin in tmp_path.glob("*/*.cluster-key")}
    assert pins == {"host1", "node", "admin"}
    before = site.stored()
    assert await site.secrets(TOKEN).key()
    assert site.stored() == before


async def test_a_key_is_not_trusted_because_etcd_has_it(site, tmp_path):
    await site.seal()
    site.issue(Role.MONITOR, "monitor")
    other = ClusterKey.generate(9)
    copy = KeyHolder(tmp_path / "monitor").own.wrap(other)
    site.write({path: copy for path in site.stored() if path.startswith(KEYS.key_copies)})
    site.write({KEYS.seal: SealRecord(other.id).encode()})
    for name in HOSTS:
        with pytest.raises(NoKeyError):
            await site.secrets(name).key()


async def test_plain_and_moved_values_are_ignored_even_by_a_new_key(site):
    await site.seal()
    site.write({PATH + "-plain": b"x", PATH + "-moved": site.stored()[PATH], KEYS.seal: None})
    for _ in range(2):
        found = await site.secrets("host1").read_all(KEYS.backup_targets, bytes)
        assert found == {"offsite": SECRET}
        await sealing.replace_key(site.session("host1"))
    assert "ignored: backup-targets/offsite-plain" in await site.seal()


async def test_secrets_that_are_plain_again_are_sealed_only_on_request(site):
    plain = site.stored()
    await site.seal()
    site.write(dict.fromkeys(site.stored()) | plain)
    with pytest.raises(NoKeyError, match="no longer sealed"):
        await site.seal("host2")
    await sealing.install_key(site.session("host1"), site.secrets("host1").pinned)
    assert await site.secrets("host2").read(PATH) == SECRET


async def test_the_saved_key_mends_a_damaged_record(site):
    await site.seal()
    site.write({KEYS.seal: b"?"})
    await sealing.install_key(site.session("host1"), site.secrets("host1").pinned)
    assert await site.secrets("host2").read(PATH) == SECRET


async def test_a_host_that_has_missed_a_rotation_brings_no_old_key_to_a_new_etcd(site):
    await site.seal()
    await sealing.replace_key(site.session("host2"))
    site.server = FakeServer()
    await sealing.seal(site.session("host1"))
    assert (await site.secrets("host1").key()).generation == 2


async def test_a_new_key_needs_two_hosts_and_reaches_no_revoked_one(site, tmp_path):
    await site.seal()
    before = site.stored()
    assert await site.secrets("host3").key()
    revoked = {describe(tmp_path / "host3").id: "9e9"}
    site.write({SECURITY: SecurityRecord(revoked=revoked).encode()})
    site.down.add("host2")
    with pytest.raises(TerminalError, match="too few"):
        await sealing.replace_key(site.session("host1"))
    assert await site.secrets("host1").key() == site.secrets("host3").pinned
    site.down.clear()
    assert await sealing.replace_key(site.session("host1"))
    assert await site.secrets("host2").read(PATH) == SECRET
    with pytest.raises(NoKeyError, match="revoked"):
        await site.secrets("host3").read(PATH)
    site.write(before)
    with pytest.raises(NoKeyError, match="was replaced"):
        await site.secrets("host2").read(PATH)


async def test_a_write_that_the_sealing_overtakes_is_not_stored_plain(site):
    store = site.server.client()
    draft = Draft(store)
    await site.secrets("host2").put(draft, PATH + "2", SECRET)
    await site.seal()
    assert await store.commit(draft.transaction) is None


async def test_a_saved_key_and_an_export_fill_a_new_etcd(site):
    await site.seal()
    key, exported = await site.secrets("host1").key(), await site.secrets("host1").export()
    site.server = FakeServer()
    for _ in range(2):
        await site.secrets("host2").install(key, exported)
    assert await site.secrets("host3").export() == exported
    with pytest.raises(UsageError, match="the cluster's key is"):
        await site.secrets("host2").install(ClusterKey.generate())


async def test_the_sealed_authority_is_found_in_the_file_of_etcd(site, tmp_path):
    await site.seal()
    database = tmp_path / DATABASE
    database.parent.mkdir(parents=True)
    database.write_bytes(b"\0".join(site.stored().values()))
    assert stored_authority(tmp_path, tmp_path / "host2").id == site.authority.id
    database.write_bytes(site.stored()[KEYS.authority])
    assert stored_authority(tmp_path, tmp_path / "host2") is None
    assert stored_authority(tmp_path, tmp_path / "host1").id == site.authority.id


async def test_only_an_endorsed_authority_is_trusted(machine, site, tmp_path):
    session, host = site.session("host1"), tmp_path / "host1"
    rotation = AuthorityRotation(session.store, KEYS, None)
    await rotation.begin("test")
    begun = await session.setting("security", SecurityRecord())
    both = checked_authorities(begun, host)
    added = begun.authorities | {"other": Authority.create("test").certificate}
    for security in (replace(begun, authorities=added), replace(begun, endorsement="")):
        site.write({SECURITY: security.encode()})
        with pytest.raises(TerminalError, match="endorsed"):
            await enrollment.renew(machine, session, host)
        assert (host / AUTHORITY).read_text() == site.authority.certificate
    await rotation.endorse()  # As for a rotation that an earlier release has begun.
    assert checked_authorities(await session.setting("security", SecurityRecord()), host) == both
