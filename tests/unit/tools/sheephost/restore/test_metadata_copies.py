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
import trio.testing

from e2e.soak import in_soak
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
from sheephost.drives.drive_content import node_on
from sheephost.restore import metadata_copies, restore_source
from sheephost.system import host_plan
from storaged.store import superblock
from unit.sheepfs.admin.repair.test_metadata_backups import cluster

KEY = ClusterKey(bytes(range(32)))
FORMAT_1 = Path(__file__).with_name("metadata_format_1")


def make_drive(path, cluster_id="c" * 32):
    path.mkdir(parents=True)
    (path / superblock.NAME).write_bytes(superblock._encode(superblock.Superblock(cluster_id, "u")))
    return path


@pytest.fixture
def drives(machine, monkeypatch):
    """Two drives whose daemons start at boot."""
    places = [make_drive(machine.first_place.with_name(f"disk{number}")) for number in (1, 2)]
    for place in places:
        machine.write(machine.local_units / f"a.wants/sheepfs-storaged@{place.name}.service")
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


async def back_up(machine, client):
    return (await metadata_copies.back_up_everywhere(machine, client, "https://127.0.0.1:2379"))[1]


async def test_the_cluster_key_alone_opens_each_copy(machine, client, drives, tmp_path):
    assert (await back_up(machine, client)).copies == [*map(str, drives), "target nas"]
    files = filter(Path.is_file, (*tmp_path.rglob("*"), *machine.root.rglob("*")))
    assert not any(b"top secret" in file.read_bytes() for file in files)
    shutil.rmtree(machine.exports_dir)
    export = restore_source.newest_copy(machine, [])
    assert restore_source.with_secrets(machine, export, KEY).secrets["authority"] == b"top secret"
    for wrong in None, ClusterKey.generate():
        with pytest.raises(UsageError, match=f"{KEY.id}.*--without-key"):
            restore_source.with_secrets(machine, export, wrong)
    (tmp_path / "key").write_text(KEY.text)
    paths = {"location": "nas", "directory": "out", "key": "key"}
    unset = dict.fromkeys(("json", "force", "access_key", "endpoint", "region", "ca"), "")
    await metadata_fetch(Namespace(**unset, **{k: str(tmp_path / v) for k, v in paths.items()}))
    assert (tmp_path / "out/metadata.json").read_bytes() == export.encode()
    assert (tmp_path / "out/nas.key").read_text() in (tmp_path / "nas.key").read_text()


@pytest.mark.parametrize("fault", ["full", "unmounted", "link"])
async def test_a_bad_drive_and_a_lost_target_stop_no_other(
    machine, client, drives, tmp_path, monkeypatch, fault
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
    done = await back_up(machine, client)
    assert (done.copies, set(done.failed)) == ([str(drives[1])], {str(bad), "target nas"})
    assert not list(bad.glob("metadata/*.json"))
    assert not (tmp_path / "nas").exists()


async def test_a_directory_without_a_daemon_or_a_node_is_no_drive(machine, client, drives):
    shutil.rmtree(machine.local_units)
    (drives[0] / superblock.NAME).unlink()
    assert await back_up(machine, client) == metadata_copies.Copies(
        [str(drives[1]), "target nas"], {}
    )
    (drives[1] / superblock.NAME).unlink()
    assert await back_up(machine, client) == metadata_copies.Copies(["target nas"], {})


async def test_a_hung_drive_stops_no_other(machine, client, drives, monkeypatch, mock_clock):
    add, ends, other_is_written = metadata_backups.add_generation, threading.Event(), trio.Event()

    def hang_on_the_first(directory, *arguments):
        drive = directory.resolve().parent
        if drive == drives[0]:
            return ends.wait()
        added = add(directory, *arguments)
        if drive == drives[1]:
            trio.from_thread.run_sync(other_is_written.set)
        return added

    async def let_time_pass():
        await other_is_written.wait()
        threads = trio.to_thread.current_default_thread_limiter()
        await trio.testing.wait_all_tasks_blocked()
        while threads.borrowed_tokens > 1:  # The other copy is still being read back.
            await trio.testing.wait_all_tasks_blocked()
        mock_clock.jump(metadata_copies.PATIENCE_S + 1)

    monkeypatch.setattr(metadata_backups, "add_generation", hang_on_the_first)
    await targets.remove(client, "nas")
    async with trio.open_nursery() as nursery:
        nursery.start_soon(let_time_pass)
        done = await back_up(machine, client)
    ends.set()
    assert "no answer" in done.failed[str(drives[0])]
    assert export_directory.last_good(drives[1] / "metadata")


async def test_the_drives_get_a_copy_although_the_system_takes_none(machine, client):
    machine.write(machine.exports_dir)
    with pytest.raises(SheepError, match="cannot export"):
        await back_up(machine, client)
    assert restore_source.newest_copy(machine, [])


async def test_a_restore_takes_the_newest_intact_copy_of_one_cluster(
    machine, client, drives, tmp_path
):
    with pytest.raises(UsageError, match="no copy"):
        restore_source.newest_copy(machine, [])
    await back_up(machine, client)
    await client.catalog.vdis.create("later.raw", 1 << 20, 1)
    await back_up(machine, client)
    shutil.rmtree(machine.exports_dir)
    export_directory.generations(drives[1] / "metadata")[-1].write_text("{")
    assert len(named_maps(restore_source.newest_copy(machine, []))) == 2
    with pytest.raises(UsageError, match="belongs to cluster"):
        restore_source.newest_copy(machine, [make_drive(tmp_path / "foreign", "d" * 32)])


async def test_an_interrupted_restore_without_the_key_keeps_its_new_authority(machine, client):
    await back_up(machine, client)
    first = restore_source.without_secrets(machine, restore_source.newest_copy(machine, []))
    restore_source.note_begun(machine, first)
    assert restore_source.without_secrets(machine, restore_source.unfinished(machine)) == first
    with pytest.raises(UsageError, match="has begun"):
        restore_source.with_secrets(machine, restore_source.unfinished(machine), KEY)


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


async def test_a_replaced_key_opens_the_secrets_of_an_earlier_copy(machine, client):
    await back_up(machine, client)
    await client.catalog.secrets.change_key(KEY, ClusterKey.generate(2))
    await client.catalog.vdis.create("later.raw", 1 << 20, 1)
    await back_up(machine, client)
    source = restore_source.with_secrets(
        machine, restore_source.newest_copy(machine, [], key=KEY), KEY
    )
    assert len(named_maps(source.export)) == 2


@pytest.mark.parametrize("keeps_data", [True, False])
def test_a_host_with_drives_exports_even_without_etcd(machine, keeps_data):
    plan = host_plan.HostPlan("test", [], None, Path("/mnt/vdis"), keeps_data)
    planned = [step.what for step in host_plan.service_steps(machine, plan, None)]
    assert ("hourly metadata exports" in planned) == keeps_data


async def test_a_restore_trusts_no_authority_that_only_etcd_lists(machine, client, tmp_path):
    former = (tmp_path / "identity" / AUTHORITY).read_text()
    current, stranger = Authority.create("test"), Authority.create("test")
    await client.catalog.secrets.install(KEY, {"authority": json.dumps(current.pack()).encode()})
    listed = {"former": former, "stranger": stranger.certificate, current.id: current.certificate}
    await client.session.change_setting("security", SecurityRecord(), authorities=listed)
    source = restore_source.with_secrets(
        machine, await metadata_backups.full_export(client, {}), KEY
    )
    assert source.trusted == former + current.certificate


def test_format_1_opens():
    export = in_targets.newest(DirectoryStore(FORMAT_1), KEY)
    assert [each.name for each in named_maps(export)] == ["vm0.raw"]
    assert metadata_backups.secrets_in(export, KEY) == {"authority": b"top secret"}


def test_init_points_to_the_restore_and_not_to_an_erasure(machine, drives):
    with pytest.raises(UsageError, match="sheepctl cluster restore --drive") as refusal:
        node_on(machine, drives[0], cluster="")
    assert "erase" not in str(refusal.value)


@pytest.mark.parametrize("lost", [["nas"], ["disk1", "disk2"]])
async def test_an_export_stays_overdue_without_a_drive_or_a_target(
    machine, client, drives, tmp_path, lost
):
    await client.session.change_setting(EXPORTS, ExportsRecord(), since=1.0)
    places = {place.name: place for place in (tmp_path / "nas", *drives)}
    for name in lost:
        places[name].rename(tmp_path / f"{name}.away")
    with pytest.raises(SheepError, match="took a copy"):
        await back_up(machine, client)
    assert await metadata_backups.is_overdue(client)
    assert "took a copy" in str((await get_health(client)).reasons)
    (tmp_path / f"{lost[0]}.away").rename(places[lost[0]])
    await back_up(machine, client)
    assert not await metadata_backups.is_overdue(client)


async def test_without_a_key_an_export_counts_although_no_target_gets_it(machine, drives, tmp_path):
    client = Client(await cluster(1), None)
    await targets.add(client, "nas", str(tmp_path / "nas"), str(tmp_path / "nas.key"))
    await client.session.change_setting(EXPORTS, ExportsRecord(), since=1.0)
    assert "no key" in (await back_up(machine, client)).failed["target nas"]
    assert not await metadata_backups.is_overdue(client)


@in_soak
async def test_a_bucket_takes_copies_and_returns_the_newest(
    machine, client, s3_server, tmp_path, monkeypatch
):
    url, access, key_file = s3_server.new_url(), s3_server.admin, tmp_path / "cloud.key"
    await targets.add(client, "cloud", url, str(key_file), access)
    monkeypatch.setattr(in_targets, "RECENT", 1)
    monkeypatch.setattr(in_targets, "DAILY", 1)
    for number in range(2):
        await client.catalog.vdis.create(f"later{number}.raw", 1 << 20, 1)
        assert "target cloud" in (await back_up(machine, client)).copies
    async with targets.opened(client, "cloud") as repository:
        assert len(list(repository.store.list("backups/"))) == 1

    (tmp_path / "key").write_text(KEY.text)
    monkeypatch.setattr("sys.stdin", io.StringIO(access.secret_key))
    paths = {"location": url, "directory": str(tmp_path / "out"), "key": str(tmp_path / "key")}
    await metadata_fetch(Namespace(json=False, force=False, **paths, **asdict(access)))
    assert (tmp_path / "out/metadata.json").read_bytes() == restore_source.newest_copy(
        machine, []
    ).encode()
    assert (tmp_path / "out/cloud.key").read_text() in key_file.read_text()
