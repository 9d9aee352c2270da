"""A stored data directory of format 9 (I17): a family with object ids of every form.

Until the format is released, this makes it again:
`PYTHONPATH=tests python -m unit.storaged.offline.test_format_9`.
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

ARCHIVE = Path(__file__).with_name("format_9") / "directory.tar.xz"
LAYERS = 0x42B, 0x80000202B, 0x80007F82B, 0x80017F02B
MAP = 0x80017F22B
OIDS = [data_object(layer, 0) for layer in LAYERS]


def make(path):
    with node_at(path, "segments") as node:
        node.directory.raise_format("has_wide_ids")
        node.put(OIDS[0], {0: block(1)}, 1)
        for n in range(1, len(OIDS)):
            node.write(OIDS[n], n * BLOCK_SIZE, block(n + 1), n + 1, OIDS[n - 1])
        node.put(map_object(MAP, 0), {0: array("Q", [LAYERS[-1]] + [0] * 511).tobytes()}, 9)


@pytest.fixture
def path(tmp_path):
    subprocess.run(["tar", "-xf", ARCHIVE, "-C", tmp_path], check=True)
    return tmp_path / "wide"


def test_it_opens_and_is_rescued_whole(path):
    out = path.with_name("out.img")
    assert main(["rescue", str(MAP), "--out", str(out), "--data", str(path)]) == 0
    assert out.read_bytes().startswith(b"".join(map(block, range(1, 5))))
    with node_at(path) as node:
        assert node.directory.superblock.format == 9
        assert node.store._catalog.last_layer == MAP
        assert node.call("family", OIDS[0]) == OIDS
        assert node.call("table", OIDS[-1]).sources[:4] == LAYERS
        node.call("settle")
        audit(node.store._segments._state)


def test_a_program_that_knows_only_format_8_refuses_it(path, monkeypatch):
    monkeypatch.setattr(superblock, "_NEWEST", 8)
    with pytest.raises(WrongClusterError, match="format 9"), OfflineDirectory.open(path):
        pass


if __name__ == "__main__":
    with TemporaryDirectory() as folder:
        make(Path(folder, "wide"))
        options = "--sparse", "--sort=name", "--owner=0", "--group=0", "--numeric-owner"
        subprocess.run(["tar", *options, "-cJf", ARCHIVE, "-C", folder, "wide"], check=True)
