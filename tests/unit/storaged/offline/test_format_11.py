"""A stored data directory of format 11 (I17): a family on hard disks, with ids of format 3.

Until the format is released, this makes it again:
`PYTHONPATH=tests python -m unit.storaged.offline.test_format_11`.
"""

import subprocess
from array import array
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

from sheepctl.__main__ import main
from sheepfs.core.errors import WrongClusterError
from sheepfs.core.geometry import BLOCK_SIZE, data_object, map_object
from storaged.offline.offline_directory import OfflineDirectory
from storaged.store import superblock
from unit.storaged.offline.engines import node_at
from unit.storaged.store.segments.rig import audit, block

ARCHIVE = Path(__file__).with_name("format_11") / "directory.tar.xz"
LAYERS = 0x8602F, 0x27002F, 0x28402F
MAP = 0x284A2F
OIDS = [data_object(layer, 0) for layer in LAYERS]


def make(path):
    with node_at(path, "segments") as node:
        node.directory.raise_format("has_wide_ids", "has_fence_ranges", "has_class_ids")
        node.put(OIDS[0], {0: block(1)}, 1)
        for n in range(1, len(OIDS)):
            node.write(OIDS[n], n * BLOCK_SIZE, block(n + 1), n + 1, OIDS[n - 1])
        node.put(map_object(MAP, 0), {0: array("Q", [LAYERS[-1]] + [0] * 511).tobytes()}, 9)


@pytest.fixture
def path(tmp_path):
    subprocess.run(["tar", "-xf", ARCHIVE, "-C", tmp_path], check=True)
    return tmp_path / "classes"


def test_it_opens_and_is_rescued_whole(path):
    out = path.with_name("out.img")
    assert main(["rescue", str(MAP), "--out", str(out), "--data", str(path)]) == 0
    assert out.read_bytes().startswith(b"".join(map(block, range(1, 4))))
    with node_at(path) as node:
        assert node.directory.superblock.format == 11
        assert node.store._catalog.last_layer == MAP
        assert node.call("family", OIDS[0]) == OIDS
        assert node.call("table", OIDS[-1]).sources[:3] == LAYERS
        node.call("settle")
        audit(node.store._segments._state)


def test_a_program_that_knows_only_format_10_refuses_it(path, monkeypatch):
    monkeypatch.setattr(superblock, "_NEWEST", 10)
    with pytest.raises(WrongClusterError, match="format 11"), OfflineDirectory.open(path):
        pass


if __name__ == "__main__":
    with TemporaryDirectory() as folder:
        make(Path(folder, "classes"))
        options = "--sparse", "--sort=name", "--owner=0", "--group=0", "--numeric-owner"
        subprocess.run(["tar", *options, "-cJf", ARCHIVE, "-C", folder, "classes"], check=True)
