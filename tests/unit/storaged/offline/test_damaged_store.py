"""Rescue from a segment store: whole, half converted, or too damaged for a daemon."""

import errno
import itertools
import json
import os
import random
import shutil
from contextlib import suppress

import pytest

from e2e.soak import gate_cases, slow
from sheepctl.__main__ import main
from sheepfs.core.geometry import BLOCK_SIZE, format_oid
from sheepfs.core.withheld import WITHHELD_HOLE, withheld_sum
from storaged.offline.damaged_store import DamagedStore
from storaged.offline.offline_directory import OfflineDirectory
from storaged.offline.readonly import ReadOnlyDisk
from storaged.store.format import block_sum
from storaged.store.rows import HIDDEN, NOTHING, Block, Write
from storaged.store.segments.files import TABLES
from storaged.store.segments.keys import record_key
from storaged.store.segments.record import FIRST_PAGE, PAGE_SLOTS
from unit.storaged.legacy.rig import NAMES, converting, history, twin
from unit.storaged.offline.engines import node_at, spoil
from unit.storaged.offline.rescuing import salvage_of
from unit.storaged.offline.test_offline_directory import change, salvage
from unit.storaged.store.helpers import Killed
from unit.storaged.store.segments.model import Story
from unit.storaged.store.segments.rig import block, oid, walk

pytestmark = slow


BASE, HEIR, LATE = oid(1), oid(2), oid(3)
SMALL = [oid(4, index) for index in range(1, 100)]
OLD = {n: block(n + 1) for n in range(100)} | {900: block(900)}
CONTENT = {BASE: OLD, HEIR: OLD | {1: block(201)}, LATE: {0: block(301)}}
CONTENT |= {name: {0: block(name)} for name in SMALL}
CHANGES = "pwrite punch truncate fdatasync fsync_dir syncfs rename unlink mkdir"


@pytest.fixture(scope="module")
def whole(tmp_path_factory):
    """A crashed directory. Only its log has `LATE`, and the heir's overwrite, which is in place."""
    path = tmp_path_factory.mktemp("segments") / "whole"
    with node_at(path, "segments") as node:
        node.put(BASE, OLD, 1)
        node.write(HEIR, BLOCK_SIZE, block(200), 2, BASE)
        node.apply(*[Write(name, 0, block(name), 0, 3, NOTHING) for name in SMALL])
    shutil.copytree(path, path.with_name("earlier"))
    with node_at(path, clean=False) as node:
        node.write(HEIR, BLOCK_SIZE, block(201), 4)
        for version, data in enumerate([block(300), block(301)], 5):
            node.write(LATE, 0, data, version)
    put_in_place(path.with_name("earlier"), path)
    return path


def put_in_place(earlier, path):
    store = DamagedStore(ReadOnlyDisk(earlier))
    change(path / "segments/0", store.slots(store.record(HEIR))[1][0] * BLOCK_SIZE, block(201))


@pytest.fixture
def path(whole, tmp_path):
    return shutil.copytree(whole, tmp_path / "disk")


def assert_whole(*paths):
    for name in BASE, HEIR, LATE, SMALL[-1]:
        found = salvage(*paths, oid=name)
        assert (found.blocks, found.lost, found.unverified) == (CONTENT[name], [], [])
        assert not found.outdated


def lose_page(path, address):
    for name in "tables/0", "tables/0.second":
        change(path / name, (address - TABLES) * BLOCK_SIZE, bytes(BLOCK_SIZE))


def inspected(path, capsys, *words):
    return main(["inspect", str(path), "--json", *words]), json.loads(capsys.readouterr().out)


def test_a_crash_leaves_nothing_doubtful(whole, capsys):
    assert_whole(whole)
    code, facts = inspected(whole, capsys, "--verify")
    assert (code, facts["format"], facts["clean"], facts["marked"]) == (0, 8, False, 0)
    (file,) = inspected(whole, capsys, "--object", format_oid(HEIR))[1]["files"]
    assert (file["bytes"], len(file["bases"])) == (BLOCK_SIZE, 1)


@pytest.mark.parametrize("name", ["manifest", "manifest.second", "tables/0", "tables/0.second"])
def test_one_file_of_a_pair_costs_nothing(path, name, capsys):
    (path / name).unlink()
    assert_whole(path)
    code, facts = inspected(path, capsys)
    assert (code, list(facts["unlisted"]), facts["damaged"]) == (1, [name], [])


@pytest.mark.parametrize("how", ["lost", "stale", "cut short", "unreadable"])
def test_without_its_log_all_is_outdated(path, whole, how, capsys):
    (path / "log").unlink()
    if how == "unreadable":
        (path / "log").mkdir()
    elif how != "lost":
        shutil.copy(whole.with_name("earlier") / "log", path)
    if how == "cut short":
        os.truncate(path / "log", BLOCK_SIZE)
    spoil(path, BASE, 7)
    found = salvage(path, oid=HEIR)
    assert (found.version, found.outdated, found.unverified, found.lost) == (2, True, [1], [7])
    assert found.blocks[1] == block(201)
    assert not salvage(path, oid=LATE).version
    code, facts = inspected(path, capsys, "--dump", format_oid(SMALL[0]), "--out", f"{path}.out")
    assert (code, facts["outdated"]) == (1, True)
    assert_whole(path, whole)


def test_appends_behind_a_gap_are_used(path):
    at = (path / "log").read_bytes().index(block(201)) // BLOCK_SIZE
    change(path / "log", (at - 2) * BLOCK_SIZE, bytes(3 * BLOCK_SIZE))
    found = salvage(path, oid=LATE)
    assert (found.blocks, found.outdated) == (CONTENT[LATE], True)
    assert salvage(path, oid=HEIR).unverified == [1]


def test_a_log_that_is_cut_off_between_appends_may_have_had_more(path):
    os.truncate(path / "log", (path / "log").read_bytes().index(block(300)) + BLOCK_SIZE)
    found = salvage(path, oid=LATE)
    assert (found.blocks, found.outdated) == ({0: block(300)}, True)


@pytest.mark.parametrize("has_log", [True, False])
def test_a_missing_segment_is_lost_blocks_and_never_zeros(path, whole, has_log):
    for name in ["segments/0"] + ["log"] * (not has_log):
        (path / name).unlink()
    found = salvage(path, oid=HEIR)
    assert found.blocks == ({1: block(201)} if has_log else {})
    assert sorted([*found.lost, *found.blocks]) == list(OLD)
    assert_whole(path, whole)


def test_without_table_files_the_log_gives_what_it_has(path, whole):
    shutil.rmtree(path / "tables")
    assert salvage(path, oid=LATE).blocks == CONTENT[LATE]
    assert not salvage(path, oid=BASE).version
    assert_whole(path, whole)


def test_a_lost_page_of_slots_is_taken_from_another_copy(path, whole):
    store = DamagedStore(ReadOnlyDisk(path))
    lose_page(path, store.record(BASE).slot(None, FIRST_PAGE)[0])
    found = salvage(path, oid=BASE)
    assert (found.lost, list(found.blocks)) == (list(range(PAGE_SLOTS)), [900])
    assert_whole(path, whole)
    found = salvage(path, whole.with_name("earlier"), oid=HEIR)
    assert (found.blocks, found.outdated) == (CONTENT[HEIR], True)


def test_a_lost_leaf_costs_only_its_records(path, whole):
    store = DamagedStore(ReadOnlyDisk(path))
    lose_page(path, store._index.path(record_key(SMALL[-1]))[0][-1][0])
    with OfflineDirectory.open(path) as directory:
        assert list(directory.unlisted) == ["tables"]
        assert SMALL[-1] not in directory
    found = salvage(path, oid=BASE)
    assert (found.blocks, found.outdated) == (OLD, False)
    assert_whole(path, whole)


@pytest.mark.parametrize("lost", ["root", "manifests"])
def test_records_are_searched_where_the_index_does_not_lead(path, whole, lost):
    store = DamagedStore(ReadOnlyDisk(path))
    if lost == "root":
        lose_page(path, store._index.root.address)
    else:
        for file in path.glob("manifest*"):
            file.unlink()
    with OfflineDirectory.open(path) as directory:
        assert {LATE, *directory.oids()} == CONTENT.keys()
    spoil(path, SMALL[0], 0)
    assert salvage(path, oid=SMALL[0]).lost == [0]
    found = salvage(path, oid=BASE)
    assert (found.blocks, found.outdated) == (OLD, True)
    assert_whole(path, whole)


@gate_cases("0", "1")
@pytest.mark.parametrize("seed", range(6))
def test_garbage_in_the_index_is_never_given_as_proven(path, whole, seed):
    rng, store = random.Random(seed), DamagedStore(ReadOnlyDisk(path))
    for address in walk(store._files, store._index.root)[0]:
        for name, _ in itertools.product(("tables/0", "tables/0.second"), range(12)):
            offset = (address - TABLES) * BLOCK_SIZE + rng.randrange(BLOCK_SIZE - 2)
            change(path / name, offset, rng.randbytes(2))
    damaged = salvage_of([ReadOnlyDisk(path)])
    both = salvage_of(map(ReadOnlyDisk, (path, whole)))
    for name in damaged.oids():
        found = damaged.object(name)
        assert found.outdated or found.blocks == CONTENT[name]
        assert name not in CONTENT or both.object(name).blocks == CONTENT[name]


def test_withheld_blocks_are_outdated_and_the_quarantine_is_only_named(path):
    with node_at(path) as node:
        withheld = Block(checksum=withheld_sum(block_sum(block(301))), holder=LATE)
        node.patch(LATE, {0: withheld, 1: Block(checksum=WITHHELD_HOLE)})
        node.quarantine(BASE)
    found = salvage(path, oid=LATE)
    assert (found.blocks, found.lost, found.outdated) == (CONTENT[LATE], [], True)
    assert salvage(path, oid=HEIR).blocks == CONTENT[HEIR]
    with OfflineDirectory.open(path) as directory:
        assert [name[:33] for name in directory.quarantined] == [f"{BASE:016x}.{1:016x}"]
        assert BASE not in directory


class Rescued(Story):
    def recover(self):
        disk, rig = self.rig.disk, self.rig
        disk.power_cut(self.rng)
        disk.fatal, disk.faults = None, dict.fromkeys(CHANGES.split(), errno.EROFS)
        store, found = DamagedStore(disk), {}
        for name in store.names:
            slots = store.slots(store.record(name))
            found[name] = [*zip(*slots, strict=True)], store.read(dict(enumerate(slots)))
        assert (store.damage, store.may_be_behind) == ({}, False)
        disk.faults = {}
        rig.open()
        for name, *_ in rig.call("list", range(HIDDEN), 100):
            table, data, _ = rig.call("contents", name, lambda _: range(1024))
            assert found.pop(name) == (list(table[1:4]), data)
        assert not found


@pytest.mark.parametrize("seed", range(4))
def test_a_crashed_store_reads_as_after_its_next_start(seed):
    Rescued(seed).run()


@pytest.mark.parametrize("seed", range(2))
def test_a_conversion_that_is_cut_off_anywhere_changes_no_rescue(seed, monkeypatch):
    monkeypatch.setattr("storaged.legacy.room.BATCH_FILES", 2)
    old, model = history(rng := random.Random(seed), crashes=seed)
    expected = {name: model[name] for name in NAMES if name in model}
    for cut in itertools.count(seed, 5):
        (disk := twin(old)).calls_left = cut
        with suppress(Killed):
            list(converting(disk))
        disk.power_cut(rng)
        rescue = salvage_of([disk])
        found = {name: rescue.object(name) for name in rescue.oids()}
        assert {name: each.blocks for name, each in found.items()} == expected, cut
        assert not any(f.lost or f.unverified or f.outdated or f.problems for f in found.values())
        (directory,) = rescue.directories
        assert (len(directory.quarantined), directory.marks_lost) == (1, False)
        if disk.calls_left >= 0:
            break
    assert cut > 20
