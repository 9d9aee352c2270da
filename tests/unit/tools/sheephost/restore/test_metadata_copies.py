"""Copies of the metadata reach the drives and the targets, and a restore finds the newest."""

import io
import json
import shutil
import threading
from argparse import Namespace
from dataclasses import asdict, replace
from pathlib import Path

import pytest
import trio

from e2e.soak import in_soak
from sheepctl.commands import cluster_restore
from sheepctl.commands.metadata_restore import metadata_fetch
from sheepfs.admin.backup.targets import metadata_copies as in_targets
from sheepfs.admin.backup.targets import pruning, targets
from sheepfs.admin.backup.targets.directory import DirectoryStore
from sheepfs.admin.backup.targets.retention import Keep
from sheepfs.admin.backup.targets.store import DeniedError
from sheepfs.admin.base.client import Client
from sheepfs.admin.health.health import get_health
from sheepfs.admin.repair import export_directory, metadata_backups
from sheepfs.core.errors import SheepError, UsageError
from sheepfs.core.export_record import EXPORTS, ExportsRecord
from sheepfs.core.metadata_export import named_maps
from sheepfs.core.records import SecurityRecord
from sheepfs.identity.authority import Authority, new_id
from sheepfs.identity.cluster_key import ClusterKey
from sheepfs.identity.files import AUTHORITY
from sheepfs.identity.roles import Role
from sheepfs.runtime import durable
from sheephost.drives import host_disks
from sheephost.drives.drive_content import node_on
from sheephost.restore import metadata_copies, restore_source
from sheephost.system import host_plan
from storaged.store import superblock
from unit.sheepfs.admin.repair.test_metadata_backups import cluster

KEY = ClusterKey(bytes(range(32)))
FORMAT_1 = Path(__file__).with_name("metadata_format_1")


def make_drive(path, cluster_id="c" * 32):
    path.mkdir()
    (path / superblock.NAME).write_bytes(superblock._encode(superblock.Superblock(cluster_id, "u")))
    return path


@pytest.fixture
def drives(tmp_path, monkeypatch):
    places = [make_drive(tmp_path / f"disk{number}") for number in (1, 2)]
    monkeypatch.setattr(host_disks, "all_places", lambda: places)
    monkeypatch.setattr(host_disks, "is_enabled", lambda place: True)
    monkeypatch.setattr(host_plan, "IDENTITY", tmp_path / "new-identity")
    monkeypatch.setattr(metadata_backups, "DIRECTORY", tmp_path / "system")
    monkeypatch.setattr(export_directory, "RESERVE_BYTES", 1 << 20)
    monkeypatch.setattr(durable, "sync", lambda path: None)
    return places


@pytest.fixture
async def client(tmp_path, drives):
    session = await cluster(1)
    session.store.identity = tmp_path / "identity"
    Authority.create("test").issue(new_id(Role.NODE), "host1", session.store.identity)
    await session.catalog.secrets.install(KEY, {"authority": b"top secret"})
    client = Client(session, None)
    await targets.add(client, "nas", str(tmp_path / "nas"), str(tmp_path / "nas.key"))
    return client


async def back_up(client):
    return (await metadata_copies.back_up_everywhere(client, "https://127.0.0.1:2379"))[1]


async def test_the_cluster_key_alone_opens_each_copy(client, drives, tmp_path):
    assert (await back_up(client)).copies == [*map(str, drives), "target nas"]
    assert not any(b"top secret" in file.read_bytes() for file in tmp_path.glob("*/*/*"))
    shutil.rmtree(tmp_path / "system")
    export = restore_source.newest_copy([])
    assert restore_source.with_secrets(export, KEY).secrets["authority"] == b"top secret"
    for wrong in None, ClusterKey.generate():
        with pytest.raises(UsageError, match=f"{KEY.id}.*--without-key"):
            restore_source.with_secrets(export, wrong)
    (tmp_path / "key").write_text(KEY.text)
    paths = {"location": "nas", "directory": "out", "key": "key"}
    unset = dict.fromkeys(("json", "force", "access_key", "endpoint", "region", "ca"), "")
    await metadata_fetch(Namespace(**unset, **{k: str(tmp_path / v) for k, v in paths.items()}))
    assert (tmp_path / "out/metadata.json").read_bytes() == export.encode()
    assert (tmp_path / "out/nas.key").read_text() in (tmp_path / "nas.key").read_text()


@pytest.mark.parametrize("fault", ["full", "unmounted", "link"])
async def test_a_bad_drive_and_a_lost_target_stop_no_other(
    client, drives, tmp_path, monkeypatch, fault
):
    bad, usage = drives[0], shutil.disk_usage(tmp_path)
    shutil.rmtree(tmp_path / "nas")
    if fault == "full":
        full = {bad / "metadata": usage._replace(free=0)}
        monkeypatch.setattr(shutil, "disk_usage", lambda path: full.get(path.resolve(), usage))
    elif fault == "unmounted":
        (bad / superblock.NAME).unlink()
    else:
        (bad / "metadata").symlink_to(tmp_path / "identity")
    done = await back_up(client)
    assert (done.copies, set(done.failed)) == ([str(drives[1])], {str(bad), "target nas"})
    assert not list(bad.glob("metadata/*.json"))
    assert not (tmp_path / "nas").exists()


async def test_a_directory_without_a_daemon_or_a_node_is_no_drive(client, drives, monkeypatch):
    monkeypatch.setattr(host_disks, "is_enabled", lambda place: False)
    (drives[0] / superblock.NAME).unlink()
    assert await back_up(client) == metadata_copies.Copies([str(drives[1]), "target nas"], {})
    (drives[1] / superblock.NAME).unlink()
    assert await back_up(client) == metadata_copies.Copies(["target nas"], {})


async def test_a_hung_drive_stops_no_other(client, drives, monkeypatch, mock_clock):
    write, ends, other_is_done = metadata_copies._write_to_drive, threading.Event(), trio.Event()

    def hang_on_the_first(place, *arguments):
        if place == drives[0]:
            ends.wait()
        else:
            write(place, *arguments)

    async def to_drive(*arguments, to_drive=metadata_copies._to_drive):
        await to_drive(*arguments)
        other_is_done.set()

    async def let_time_pass():
        await other_is_done.wait()
        mock_clock.jump(metadata_copies.PATIENCE_S + 1)

    monkeypatch.setattr(metadata_copies, "_write_to_drive", hang_on_the_first)
    monkeypatch.setattr(metadata_copies, "_to_drive", to_drive)
    await targets.remove(client, "nas")
    async with trio.open_nursery() as nursery:
        nursery.start_soon(let_time_pass)
        done = await back_up(client)
    ends.set()
    assert "no answer" in done.failed[str(drives[0])]
    assert export_directory.last_good(drives[1] / "metadata")


async def test_the_drives_get_a_copy_although_the_system_takes_none(client, tmp_path):
    (tmp_path / "system").touch()
    with pytest.raises(SheepError, match="cannot export"):
        await back_up(client)
    assert restore_source.newest_copy([])


async def test_a_restore_takes_the_newest_intact_copy_of_one_cluster(client, drives, tmp_path):
    with pytest.raises(UsageError, match="no copy"):
        restore_source.newest_copy([])
    await back_up(client)
    await client.catalog.vdis.create("later.raw", 1 << 20, 1)
    await back_up(client)
    shutil.rmtree(tmp_path / "system")
    export_directory.generations(drives[1] / "metadata")[-1].write_text("{")
    assert len(named_maps(restore_source.newest_copy([]))) == 2
    with pytest.raises(UsageError, match="belongs to cluster"):
        restore_source.newest_copy([make_drive(tmp_path / "foreign", "d" * 32)])


async def test_an_interrupted_restore_without_the_key_keeps_its_new_authority(client):
    await back_up(client)
    first = restore_source.without_secrets(restore_source.newest_copy([]))
    restore_source.note_begun(first)
    assert restore_source.without_secrets(restore_source.unfinished()) == first
    with pytest.raises(UsageError, match="has begun"):
        restore_source.with_secrets(restore_source.unfinished(), KEY)


@pytest.mark.parametrize("may_delete", [True, False])
async def test_a_target_keeps_few_copies_and_the_last_of_a_former_key(client, tmp_path, may_delete):
    def deny(names):
        raise DeniedError("denied")

    export, store = await metadata_backups.full_export(client, {}), DirectoryStore(tmp_path / "nas")
    store.delete = store.delete if may_delete else deny
    new = ClusterKey.generate()
    for day in range(12):
        copy = replace(export, revision=day, created=day * 86400.0)
        in_targets.add(store, copy, KEY if day < 2 else new)
    if not may_delete:
        async with targets.opened(client, "nas") as repository:
            await pruning.prune(repository, Keep())
    names = [each.name for each in store.list("backups/")]
    assert len(names) == export_directory.DAILY + 1
    store.put(names[-1], b"damaged")
    assert [in_targets.newest(store, key).revision for key in (KEY, new)] == [1, 10]


async def test_a_replaced_key_opens_the_secrets_of_an_earlier_copy(client):
    await back_up(client)
    await client.catalog.secrets.change_key(KEY, ClusterKey.generate(2))
    await client.catalog.vdis.create("later.raw", 1 << 20, 1)
    await back_up(client)
    source = restore_source.with_secrets(restore_source.newest_copy([], key=KEY), KEY)
    assert len(named_maps(source.export)) == 2


@pytest.mark.parametrize("keeps_data", [True, False])
def test_a_host_with_drives_exports_even_without_etcd(monkeypatch, keeps_data):
    monkeypatch.setattr(host_plan, "run", lambda *_: "unit")
    plan = host_plan.HostPlan("test", [], None, Path("/mnt/vdis"), keeps_data)
    planned = [step.what for step in host_plan.service_steps(plan, None)]
    assert ("hourly metadata exports" in planned) == keeps_data


async def test_a_restore_trusts_no_authority_that_only_etcd_lists(client, tmp_path):
    former = (tmp_path / "identity" / AUTHORITY).read_text()
    current, stranger = Authority.create("test"), Authority.create("test")
    await client.catalog.secrets.install(KEY, {"authority": json.dumps(current.pack()).encode()})
    listed = {"former": former, "stranger": stranger.certificate, current.id: current.certificate}
    await client.session.change_setting("security", SecurityRecord(), authorities=listed)
    source = restore_source.with_secrets(await metadata_backups.full_export(client, {}), KEY)
    assert source.trusted == former + current.certificate


def test_format_1_opens():
    export = in_targets.newest(DirectoryStore(FORMAT_1), KEY)
    assert [each.name for each in named_maps(export)] == ["vm0.raw"]
    assert metadata_backups.secrets_in(export, KEY) == {"authority": b"top secret"}


def test_init_points_to_the_restore_and_not_to_an_erasure(drives):
    with pytest.raises(UsageError, match="sheepctl cluster restore --drive") as refusal:
        node_on(drives[0], cluster="")
    assert "erase" not in str(refusal.value)


@pytest.mark.parametrize("lost", [["nas"], ["disk1", "disk2"]])
async def test_an_export_stays_overdue_without_a_drive_or_a_target(client, tmp_path, lost):
    await client.session.change_setting(EXPORTS, ExportsRecord(), since=1.0)
    for name in lost:
        (tmp_path / name).rename(tmp_path / f"{name}.away")
    with pytest.raises(SheepError, match="took a copy"):
        await back_up(client)
    assert await metadata_backups.is_overdue(client)
    assert "took a copy" in str((await get_health(client)).reasons)
    (tmp_path / f"{lost[0]}.away").rename(tmp_path / lost[0])
    await back_up(client)
    assert not await metadata_backups.is_overdue(client)


async def test_without_a_key_an_export_counts_although_no_target_gets_it(drives, tmp_path):
    client = Client(await cluster(1), None)
    await targets.add(client, "nas", str(tmp_path / "nas"), str(tmp_path / "nas.key"))
    await client.session.change_setting(EXPORTS, ExportsRecord(), since=1.0)
    assert "no key" in (await back_up(client)).failed["target nas"]
    assert not await metadata_backups.is_overdue(client)


@pytest.mark.parametrize(
    ("named", "listener", "is_refused"),
    [("old1", "old2", True), ("new1 new2", "new2", True), ("new1 new2", "old2", False)],
)
async def test_only_a_listener_at_an_abandoned_address_may_be_a_stranger(
    monkeypatch, named, listener, is_refused
):
    async def is_open(address):
        return address[0] == listener

    monkeypatch.setattr(cluster_restore, "_is_open", is_open)
    monkeypatch.setattr(host_plan, "own_address", lambda _: None)
    export = Namespace(site={"etcd": "https://old1:2379,https://old2:2379"}, epoch=lambda: 0)
    setup = host_plan.HostPlan("test", named.split(), None, Path("/mnt/vdis"), False)
    plan = await cluster_restore._other_hosts(export, setup)
    assert bool(plan.refusals) == is_refused
    assert listener in (plan.refusals or plan.warnings)[0]


@in_soak
async def test_a_bucket_takes_copies_and_returns_the_newest(
    client, s3_server, tmp_path, monkeypatch
):
    url, access, key_file = s3_server.new_url(), s3_server.admin, tmp_path / "cloud.key"
    await targets.add(client, "cloud", url, str(key_file), access)
    monkeypatch.setattr(in_targets, "RECENT", 1)
    monkeypatch.setattr(in_targets, "DAILY", 1)
    for number in range(2):
        await client.catalog.vdis.create(f"later{number}.raw", 1 << 20, 1)
        assert "target cloud" in (await back_up(client)).copies
    async with targets.opened(client, "cloud") as repository:
        assert len(list(repository.store.list("backups/"))) == 1

    (tmp_path / "key").write_text(KEY.text)
    monkeypatch.setattr("sys.stdin", io.StringIO(access.secret_key))
    paths = {"location": url, "directory": str(tmp_path / "out"), "key": str(tmp_path / "key")}
    await metadata_fetch(Namespace(json=False, force=False, **paths, **asdict(access)))
    assert (tmp_path / "out/metadata.json").read_bytes() == restore_source.newest_copy([]).encode()
    assert (tmp_path / "out/cloud.key").read_text() in key_file.read_text()
