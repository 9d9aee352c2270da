"""The files that peering keeps in a data directory: their bytes are a promise (I17)."""

from types import SimpleNamespace

import pytest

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
