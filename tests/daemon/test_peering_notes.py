"""The files that peering keeps in a data directory: their bytes are a promise (I17)."""

from types import SimpleNamespace
from unittest.mock import DEFAULT, patch

import pytest

from sheepfs.core.clustermap import ClusterMap, PlacementGroup, Split
from sheepfs.core.errors import DiskError
from sheepfs.core.geometry import pg_of
from storaged.engine.directory import SegmentDirectory
from storaged.peering.evidence import Baseline, Served
from storaged.peering.peering_notes import Kept, Notes

FILES = {
    "served": b'{"format":1,"content":[[[3,7,[12,[1,2]]]],[[3,7,9]]]}\n7db75355809d657c\n',
    "baseline.3.7": b'{"format":1,"content":[[3,12,[[8,[1,2,3]]],[[77,5]]]]}\n0e79caf8dfd2b2bd\n',
    "diverged": b'{"format":1,"content":[[77,6,[true,false]]]}\nce1d535638e789cb\n',
}
FILES["overruled"] = FILES["overruled.second"] = FILES["diverged.second"] = FILES["diverged"]


@pytest.fixture
def local(tmp_path):
    directory = SegmentDirectory.open(tmp_path, cluster="c", create=True)
    for name, data in FILES.items():
        directory.write_note(name, data)
    yield SimpleNamespace(store=SimpleNamespace(directory=directory))
    directory.close()


async def test_format_1_is_read_and_written_as_it_was(local, tmp_path):
    notes = Notes(local)
    assert (notes.served, notes.examined) == ({(3, 7): Served(12, (1, 2))}, {(3, 7): 9})
    assert notes.baselines == {(3, 7): {3: Baseline(12, [Served(8, (1, 2, 3))], {77: 5})}}
    for name in FILES:
        (tmp_path / name).unlink()
    notes.served_changed()
    notes.diverged_changed()
    notes.overruled_changed()
    notes.set_baselines((3, 7), notes.baselines[3, 7])
    await notes.save()
    assert {name: (tmp_path / name).read_bytes() for name in FILES} == FILES


@pytest.mark.parametrize("name", FILES)
def test_a_damaged_file_is_ignored_and_no_diverged_copy_is_forgotten(local, tmp_path, name):
    (tmp_path / name).write_bytes(FILES[name].replace(b"7", b"6", 1))
    notes = Notes(local)
    assert bool(notes.served) == (name != "served")
    assert bool(notes.baselines) == (name != "baseline.3.7")
    assert notes.diverged == notes.overruled == {(77, 6): Kept(is_newer=True, was_suspect=False)}


def after_split(local, count):
    local.gate = SimpleNamespace(node=1)
    pools = {3: (PlacementGroup(20, (1, 2)),) * count}
    notes = Notes(local)
    notes.follow_splits(ClusterMap(20, "c", pools=pools, splits={3: Split(8, 20)}))
    return notes


async def test_children_inherit_once_in_format_2(local, tmp_path):
    notes = after_split(local, 16)
    await notes.save()
    assert (tmp_path / "served").read_bytes() == (
        b'{"format":2,"groups":{"3":16},'
        b'"content":[[[3,7,[12,[1,2]]],[3,15,[12,[1,2]]]],[[3,7,9],[3,15,9]]]}\n31347eb01cd56d31\n'
    )
    notes.set_baselines((3, 15), {})
    await notes.save()
    notes = after_split(local, 32)
    assert notes.baselines.keys() == {(3, 7), (3, 23)}
    assert notes.examined == {(3, pg): 9 for pg in (7, 15, 23, 31)}


@pytest.mark.parametrize("written", range(5))
async def test_a_crash_while_children_are_saved_loses_no_baseline(local, written):
    versions = {oid: 5 for oid in range(200) if pg_of(oid, 8) == 7}
    notes = Notes(local)
    notes.set_baselines((3, 7), {3: Baseline(12, [], versions)})
    await notes.save()
    notes = after_split(local, 32)
    crash = [DEFAULT] * written + [DiskError("crash")]
    with (
        patch.object(notes, "_write", wraps=notes._write, side_effect=crash),
        pytest.raises(DiskError),
    ):
        await notes.save()
    found = after_split(local, 64).baselines
    assert len(found) == 8
    assert all(found[3, pg_of(oid, 64)][3].versions[oid] == 5 for oid in versions)
