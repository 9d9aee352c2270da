"""A stored data directory of format 10 (I17): its tokens include a range of ids.

Until the format is released, this makes it again:
`PYTHONPATH=tests python -m unit.storaged.offline.test_format_10`.
"""

import subprocess
from pathlib import Path
from tempfile import TemporaryDirectory

from sheepfs.core.fence_table import FenceTable, key_of
from sheepfs.core.geometry import BLOCK_SIZE, data_object
from storaged.offline.offline_directory import OfflineDirectory
from unit.storaged.offline.engines import node_at
from unit.storaged.store.segments.rig import block

ARCHIVE = Path(__file__).with_name("format_10") / "directory.tar.xz"
OID = data_object(0x42B, 0)


def make(path):
    with node_at(path, "segments") as node:
        node.put(OID, {0: block(1)}, 1)
        node.directory.set_tokens({1: 10, 2: 20, 3: 90})
        node.directory.set_tokens({key_of(2, 4): 50})


def test_it_opens_with_its_data_and_fences(tmp_path):
    subprocess.run(["tar", "-xf", ARCHIVE, "-C", tmp_path], check=True)
    with OfflineDirectory.open(tmp_path / "ranges") as offline:
        assert offline.superblock.format == 10
    with node_at(tmp_path / "ranges") as node:
        tokens = FenceTable(node.directory.tokens()).tokens
        assert [tokens[vdi] for vdi in range(1, 6)] == [10, 50, 90, 50, 0]
        assert node.call("read", [(OID, 0, BLOCK_SIZE)]) == [block(1)]


if __name__ == "__main__":
    with TemporaryDirectory() as folder:
        make(Path(folder, "ranges"))
        options = "--sparse", "--sort=name", "--owner=0", "--group=0", "--numeric-owner"
        subprocess.run(["tar", *options, "-cJf", ARCHIVE, "-C", folder, "ranges"], check=True)
