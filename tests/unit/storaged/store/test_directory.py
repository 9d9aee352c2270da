"""A data directory: whose it is, how it is made, and what it knows of its stops."""

import random
from contextlib import closing, suppress
from itertools import count
from pathlib import Path

import pytest

from e2e.soak import slow
from fakes.drive import answer
from fakes.faulty_disk import FaultyDisk
from sheepfs.core.errors import CorruptError, DiskError, UsageError, WrongClusterError
from storaged.store.directory import Directory
from storaged.store.disk import FileDisk
from storaged.store.rows import NOTHING, Write
from unit.storaged.legacy.serving import serving, started
from unit.storaged.store.helpers import CLUSTER, DyingDisk, Killed
from unit.storaged.store.packs import BASE, NEW, plain


def _open(path, cluster=CLUSTER):
    return started(FileDisk(path), cluster=cluster).store


def test_a_foreign_directory_is_refused(tmp_path: Path) -> None:
    (tmp_path / "thesis.tex").write_text("years of work")
    with pytest.raises(WrongClusterError, match="thesis"):
        _open(tmp_path)
    assert [p.name for p in tmp_path.iterdir()] == ["thesis.tex"]


def test_a_directory_that_is_no_store_is_refused_without_create(tmp_path: Path) -> None:
    with pytest.raises(WrongClusterError):
        Directory.open(tmp_path)
    assert list(tmp_path.iterdir()) == []


def test_another_clusters_or_nodes_directory_is_refused(tmp_path: Path) -> None:
    _open(tmp_path).close()
    with pytest.raises(WrongClusterError, match="decaf"):
        _open(tmp_path, cluster="decaf")
    with pytest.raises(WrongClusterError):
        Directory.open(tmp_path, node_uuid="somebody")
    _open(tmp_path, cluster="").close()


def test_another_format_or_damaged_superblock_is_refused(tmp_path: Path) -> None:
    _open(tmp_path).close()
    path = tmp_path / "sheepfs.json"
    text = path.read_text()
    path.write_text('{"format": 99}')
    with pytest.raises(WrongClusterError, match="format 99"):
        _open(tmp_path)
    path.write_text('{"format": 1}')
    with pytest.raises(WrongClusterError, match="never released"):
        _open(tmp_path)
    path.write_text(text.replace('"node": null', '"node": 5'))
    (tmp_path / "tmp/superblock.second").write_text("")
    with pytest.raises(CorruptError):
        _open(tmp_path)
    path.write_text("{}")
    with pytest.raises(CorruptError):
        _open(tmp_path)


def test_two_daemons_cannot_share_a_directory(tmp_path: Path) -> None:
    with closing(_open(tmp_path)), pytest.raises(UsageError, match="in use"):
        _open(tmp_path)


@pytest.mark.parametrize("is_old", [False, True])
def test_a_store_without_its_superblock_is_not_made_anew(tmp_path, is_old):
    (plain(FileDisk(tmp_path)) if is_old else _open(tmp_path)).close(clean=False)
    (tmp_path / "sheepfs.json").unlink()
    with pytest.raises(WrongClusterError):
        _open(tmp_path)


def test_a_directory_keeps_its_node_and_loses_its_leftovers(tmp_path):
    with closing(_open(tmp_path)) as store:
        store._directory.set_node_id(12)
    (tmp_path / "tmp/junk").write_bytes(b"x")
    with closing(_open(tmp_path)) as store, pytest.raises(UsageError, match="node 12"):
        store._directory.set_node_id(13)
    assert not (tmp_path / "tmp/junk").exists()


@slow
@pytest.mark.parametrize("seed", range(3))
async def test_a_power_cut_while_a_store_is_made_leaves_one_that_can_be_made(seed):
    for cut in count():
        disk = DyingDisk()
        disk.calls_left = cut
        with suppress(Killed):
            started(disk)
            break
        disk.calls_left = 1 << 40
        disk.power_cut(random.Random(f"{seed} {cut}"))
        async with serving(disk) as node:
            await node.put(BASE, 0, NEW)
            assert await node.content(BASE) == {0: NEW}
            assert not node.directory.superblock.is_converting
    assert cut > 20


def test_a_store_knows_which_runs_lost_nothing():
    disk = FaultyDisk()

    def after(run, stop=lambda store: store.close()):
        store = started(disk).store
        store._directory.run = run
        answer(store._segments.apply, [Write(BASE + run, 0, b"x", 0, 1, NOTHING)])
        stop(store)
        store = started(disk).store
        store.close()
        return store._directory.ended

    def fail(store) -> None:
        disk.faults["fdatasync"] = 5
        with pytest.raises(DiskError):
            store.close()
        disk.faults.clear()

    def lose_power(store) -> None:
        store.close()
        disk.power_cut(random.Random(1))

    assert after(7) == (7,)
    assert after(0) == (7,), "one that ended before it had a number changes nothing"
    assert after(8, lose_power) == (7, 8)
    for stop in (lambda store: store.close(clean=False), fail):
        assert after(9, stop) == ()
        assert after(0) == (), "what stopped cleanly before a crash does not count again"
        assert after(10) == (10,)
