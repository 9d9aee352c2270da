"""What a directory keeps for a restore stays readable: its saved map and its dropped shards.

`restore_files_1.tar.xz` has them in format 1. Its shard was first seen at 100 s, of 600 s so far.
"""

import subprocess
from pathlib import Path

import pytest
from xxhash import xxh3_64_hexdigest

from fakes.changing_maps import large_map, one_word_changed
from fakes.faulty_disk import FaultyDisk
from sheepfs.core.clustermap import ClusterMap, Node, NodeState, PlacementGroup
from sheepfs.core.map_delta import record_delta
from sheepfs.core.restore import Restore
from sheepfs.core.seen import HighestSeen
from storaged.space import quarantine
from storaged.store.disk import FileDisk
from storaged.store.saved_map import NOTE, MapSaver, save_map, saved_map
from unit.storaged.cold.test_shards import FILE, NAME, listed, start
from unit.storaged.legacy.serving import started
from unit.storaged.store.helpers import CLUSTER

MAP = ClusterMap(
    9,
    CLUSTER,
    {1: Node(1, NodeState.ACTIVE, "127.0.0.1:1", 5, "z", 9.0)},
    {1: (PlacementGroup(3, (1,)),)},
    restore=Restore(7, 8, HighestSeen(1, 2, 3), HighestSeen(4, 5, 6), True),
)


@pytest.fixture
def stored(tmp_path):
    archive = Path(__file__).with_name("restore_files_1.tar.xz")
    subprocess.run(["tar", "-xf", archive, "-C", tmp_path], check=True)
    return tmp_path


def test_a_saved_map_is_read_unless_it_is_damaged_or_newer(stored):
    directory, data = started(FaultyDisk()).directory, (stored / NOTE).read_bytes()
    newer = MAP.encoded.replace(b'"format":1', b'"format":2')
    newer += b"\n%b\n" % xxh3_64_hexdigest(newer).encode()
    for content, expected in (data, MAP), (data.replace(b'"z"', b'"y"'), None), (newer, None):
        directory.write_note(NOTE, content)
        assert saved_map(directory) == expected


def test_a_large_map_is_saved_as_deltas_and_seldom_whole():
    directory = started(FaultyDisk()).directory
    saver, current, bases = MapSaver(directory), large_map(3, 2048), set()
    for _ in range(16):
        record_delta(current, current := one_word_changed(current), chained=True)
        saver.save(current)
        assert saved_map(directory) == current
        bases.add(directory.note(NOTE))
    assert len(bases) == 2


def test_a_full_drive_keeps_the_former_map():
    directory = started(disk := FaultyDisk()).directory
    save_map(directory, MAP)
    disk.fill(0)
    save_map(directory, MAP.with_changes())
    assert (saved_map(directory), directory.health.failed) == (MAP, None)


def test_a_dropped_shard_returns_when_it_is_read(stored):
    store = start(FileDisk(stored))
    assert listed(store) == []
    assert store.whole(NAME) == FILE
    assert listed(store) == [NAME]


@pytest.mark.parametrize(("keep_s", "left"), [(501, 1), (500, 0)])
def test_a_dropped_shard_keeps_its_age(stored, keep_s, left):
    clock_s = float(quarantine._parsed((stored / quarantine.NOTE).read_bytes())[quarantine.SHARDS])
    dropped = start(FileDisk(stored)).dropped
    dropped.keep_s = lambda: keep_s
    dropped.find()
    dropped.expire(*dropped.due(clock_s), clock_s)
    assert len(dropped) == left
