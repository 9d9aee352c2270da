"""Regular exports keep a bounded number of generations, and never lose the last good one."""

import errno
import shutil
import socket
import time
from pathlib import Path

import pytest
import trio

from fakes.memory_etcd import FakeServer
from sheepfs.admin.base.session import Session
from sheepfs.admin.health.health import get_health
from sheepfs.admin.repair import export_directory
from sheepfs.admin.repair.export_directory import generations
from sheepfs.admin.repair.metadata_backups import back_up
from sheepfs.api.analysis.exports import export_reasons
from sheepfs.core.errors import SheepError
from sheepfs.core.export_record import EXPORTS, ExportsRecord
from sheepfs.core.keys import Keys
from sheepfs.core.kv import Delete, Put, Transaction
from sheepfs.core.metadata_export import Export, named_maps
from sheepfs.core.records import ClusterConfig
from sheepfs.metadata.catalog import Catalog
from sheepfs.recovery.procedure import accept, propose_acceptance
from sheepfs.runtime import durable

KEYS = Keys("test")
HOUR = 3600


@pytest.fixture(autouse=True)
def _quickly(monkeypatch):
    monkeypatch.setattr(durable, "sync", lambda path: None)
    monkeypatch.setattr(export_directory, "RESERVE_BYTES", 1 << 20)
    monkeypatch.setattr(export_directory, "RUNS_A_DAY", 3)


async def cluster(disks, uuid="c" * 32):
    store, config = FakeServer().client(), ClusterConfig(uuid, 8, 0.0)
    await store.commit(Transaction([], [Put(KEYS.config, config.encode())]))
    session = Session(store, KEYS, Catalog(store, KEYS), config)
    for number in range(disks):
        await session.catalog.vdis.create(f"vm{number}.raw", 1 << 20, 1)
    return session


def disks_in(directory):
    paths = sorted(directory.glob("*/*.json"))
    return [len(named_maps(Export.decode(path.read_bytes()))) for path in paths]


async def test_generations_are_bounded_and_other_files_stay(tmp_path):
    session = await cluster(1)
    directory = Path((await back_up(session, tmp_path)).file).parent
    (directory / "1-mine.json").touch()
    async with trio.open_nursery() as nursery:
        for _ in range(2):
            nursery.start_soon(back_up, session, tmp_path)
    for _ in range(27):
        await back_up(session, tmp_path)
    kept = [int(path.name[:6]) for path in generations(directory)]
    assert kept == [10, 13, 16, 19, 22, *range(25, 31)]
    assert (directory / "1-mine.json").exists()


@pytest.mark.parametrize("loss", ["new cluster", "emptied", "accepted", "unnoticed"])
async def test_the_last_export_before_a_loss_stays(tmp_path, loss):
    session = await cluster(2)
    await back_up(session, tmp_path)
    if loss == "new cluster":
        session = await cluster(0, "d" * 32)
    elif loss == "emptied":
        await session.store.commit(Transaction([], [Delete(KEYS.vdi(f"vm{n}.raw")) for n in "01"]))
    else:
        session = await cluster(1)
        # A key without a lease is no sign of a running leader, and must not block `accept`.
        await session.store.commit(Transaction([], [Put(KEYS.leader, b"")]))
        with pytest.raises(SheepError, match="knows less than the last export"):
            await back_up(session, tmp_path)
        assert disks_in(tmp_path) == [2]
    if loss == "accepted":
        await accept(session.store, await propose_acceptance(session.store, KEYS, 0.0))
    elif loss == "unnoticed":
        lease = await session.store.grant(600)
        await session.store.commit(Transaction([], [Put(KEYS.leader, b"", lease)]))
    for _ in range(30):
        await back_up(session, tmp_path)
    assert disks_in(tmp_path).count(2) == 1


@pytest.mark.parametrize("when", ["before", "during"])
async def test_a_full_drive_changes_nothing(tmp_path, monkeypatch, when):
    def fail(new, path):
        raise OSError(errno.ENOSPC, "No space left on device")

    session = await cluster(1)
    await back_up(session, tmp_path)
    files, noted = set(tmp_path.glob("*/*")), await session.setting(EXPORTS, ExportsRecord())
    if when == "before":
        usage = shutil.disk_usage(tmp_path)._replace(free=1 << 20)
        monkeypatch.setattr(shutil, "disk_usage", lambda path: usage)
    else:
        monkeypatch.setattr(durable, "replace", fail)
    with pytest.raises(SheepError, match="cannot export"):
        await back_up(session, tmp_path)
    assert set(tmp_path.glob("*/*")) == files
    assert await session.setting(EXPORTS, ExportsRecord()) == noted


async def test_a_damaged_export_hides_no_rollback(tmp_path):
    session = await cluster(2)
    await back_up(session, tmp_path)
    await trio.Path((await back_up(session, tmp_path)).file).write_text("{")
    with pytest.raises(SheepError, match="000001"):
        await back_up(await cluster(1), tmp_path)


def test_health_warns_only_of_exports_that_are_expected_and_overdue():
    def reasons(now, *records):
        return "".join(export_reasons([{}, *(record.status(now) for record in records)]))

    never, old, new = ExportsRecord(1), ExportsRecord(1, 1, "a"), ExportsRecord(1, 4 * HOUR, "b")
    assert not reasons(99 * HOUR, ExportsRecord())
    assert not reasons(60, never)
    assert "never exported" in reasons(HOUR, never)
    assert not reasons(5 * HOUR, old, new)
    assert "on b): on a metadata host, run `sheepctl metadata backup`" in reasons(
        9 * HOUR, old, new
    )


async def test_one_hosts_failure_is_not_hidden_by_anothers_success(tmp_path, monkeypatch):
    async def export_on(host, directory):
        monkeypatch.setattr(socket, "gethostname", lambda: host)
        await back_up(session, directory)

    async def failed():
        found = (await get_health(session)).findings
        return [each.subject for each in found if each.code == "export-failed"]

    session = await cluster(1)
    (tmp_path / "file").touch()
    for host in "ab":
        with pytest.raises(SheepError, match="cannot export"):
            await export_on(host, tmp_path / "file")
    await export_on("c", tmp_path)
    assert await failed() == ["a", "b"]
    await export_on("a", tmp_path)
    assert await failed() == ["b"]
    later = time.time() + 4 * HOUR
    monkeypatch.setattr(time, "time", lambda: later)
    assert not await failed(), "b has stopped trying, as a host that was removed"
