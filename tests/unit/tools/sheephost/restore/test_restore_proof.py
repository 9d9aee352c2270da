"""After a rotation, health warns until the new key alone restores from each drive and target."""

import json
import shutil

import pytest

from fakes.health_facts import facts
from sheepfs.admin.backup.targets import targets
from sheepfs.admin.health import health
from sheepfs.admin.health.checks.encryption import check_restoring_keys
from sheepfs.admin.repair import export_directory
from sheepfs.core.kv import Put
from sheepfs.core.records import NodeRecord, Rotation, SecurityRecord
from sheepfs.identity.authority import Authority, new_id
from sheepfs.identity.cluster_key import ClusterKey
from sheepfs.identity.roles import Role
from sheepfs.metadata.authority_rotation import AuthorityRotation
from sheephost.restore import metadata_copies, restore_proof, restore_source
from storaged.store import superblock
from unit.sheepfs.admin.repair.test_metadata_backups import KEYS
from unit.tools.sheephost.restore.test_metadata_copies import KEY, drives  # noqa: F401
from unit.tools.sheephost.restore.test_metadata_follower import CONFIG, Host

NEW = ClusterKey(bytes(32), 2)


class SealedHost(Host):
    """Its drives have the nodes 1 and 2."""

    def __init__(self, machine, places, identity):
        super().__init__(machine, places)
        self.identity = identity

    def client(self):
        client = super().client()
        client.session.store.identity = self.identity
        return client

    async def rotate(self):
        session = self.client().session
        await restore_proof.expect_proofs(session)
        await session.catalog.secrets.change_key(KEY, NEW)
        await AuthorityRotation(session.store, KEYS, None).begin("test")

    async def warnings(self):
        known = await health._with_encryption(self.client().session, facts())
        return {each.subject: each.text for each in check_restoring_keys(known)}

    def restored(self, drive, key):
        shutil.rmtree(self.machine.exports_dir, ignore_errors=True)
        found = restore_source.HostSources(self.machine, CONFIG.cluster, [drive])
        return restore_source.with_secrets(
            self.machine, restore_source.choose(found, None, key), key
        )


@pytest.fixture
async def host(machine, drives, tmp_path):  # noqa: F811
    for node, drive in enumerate(drives, 1):
        block = superblock.Superblock(CONFIG.cluster, "u", node=node)
        (drive / superblock.NAME).write_bytes(superblock._encode(block))
    host, authority = SealedHost(machine, drives, tmp_path / "identity"), Authority.create("test")
    authority.issue(new_id(Role.NODE), "host1", host.identity)
    await host.change(Put(KEYS.config, CONFIG.encode()))
    secrets = {"authority": json.dumps(authority.pack()).encode()}
    await host.client().catalog.secrets.install(KEY, secrets)
    await host.restart()
    return host


async def test_the_follower_lets_the_new_key_restore_at_each_step(host):
    await host.rotate()
    assert "node 1, node 2" in (await host.warnings())["drives"]
    await host.copy()
    assert not await host.warnings()
    session, exports = host.client().session, export_directory.generations(host.copies)
    rotation = AuthorityRotation(session.store, KEYS, None)
    for step in [*Rotation, ""]:
        await host.copy()
        security = await session.setting("security", SecurityRecord())
        source = host.restored(host.drives[1], NEW)
        assert (source.security.rotation, source.authority.id) == (step, security.signs)
        assert source.trusted == "".join(security.authorities.values())
        await rotation.go_on()
    assert export_directory.generations(host.copies) == exports
    (pinned,) = host.copies.glob("*.pinned.*")
    assert restore_source.with_secrets(host.machine, export_directory.read(pinned), KEY)


async def test_a_drive_without_room_for_an_export_is_named_and_gets_increments(host, monkeypatch):
    def check_room(directory, size_bytes):
        if directory.resolve() == host.copies and size_bytes == export.stat().st_size:
            raise OSError("its drive is nearly full")

    (export,) = export_directory.generations(host.copies)
    monkeypatch.setattr(export_directory, "check_room", check_room)
    await host.rotate()
    await host.copy()
    assert "of node 1 yet" in (await host.warnings())["drives"]
    assert export_directory.last_good(host.copies)[1].keys["settings/security"]


async def test_health_waits_for_an_older_host_and_for_each_target(host, tmp_path):
    async def back_up():
        await metadata_copies.back_up_everywhere(host.machine, host.client(), "")

    await targets.add(host.client(), "nas", str(tmp_path / "nas"), str(tmp_path / "nas.key"))
    await back_up()
    place = NodeRecord(3, "", host="older", unit="sheepfs-storaged@disk1.service")
    await host.change(Put(KEYS.place(3), place.encode()))
    await host.rotate()
    (tmp_path / "nas").rename(tmp_path / "away")
    await back_up()
    warnings = await host.warnings()
    assert "of node 3 on older yet" in warnings["drives"]
    assert "target nas" in warnings["targets"]
    (tmp_path / "away").rename(tmp_path / "nas")
    await back_up()
    assert [*await host.warnings()] == ["drives"]


async def test_health_waits_for_a_target_that_never_had_a_proof(host, tmp_path):
    await targets.add(host.client(), "nas", str(tmp_path / "nas"), str(tmp_path / "nas.key"))
    (tmp_path / "nas").rename(tmp_path / "away")
    await metadata_copies.back_up_everywhere(host.machine, host.client(), "", to_targets=False)
    await host.rotate()
    assert "target nas" in (await host.warnings())["targets"]
    (tmp_path / "away").rename(tmp_path / "nas")
    await metadata_copies.back_up_everywhere(host.machine, host.client(), "")
    assert not await host.warnings()


async def test_a_surprise_on_one_drive_stops_no_other(host, monkeypatch):
    def read(disk, read=superblock.read):
        found = read(disk)
        assert found.node != 1, "a surprise"
        return found

    monkeypatch.setattr(superblock, "read", read)
    await host.rotate()
    assert await host.copy()
    assert host.restored(host.drives[1], NEW)
    _, copied = await metadata_copies.back_up_everywhere(host.machine, host.client(), "")
    assert (copied.copies, [*copied.failed]) == ([str(host.drives[1])], [str(host.drives[0])])
