"""The stored directories of format 8, and what is in them.

    PYTHONPATH=tests .venv/bin/python -m unit.storaged.offline.segment_directories

makes them again. Never do so once the format is released (I17).
"""

import shutil
import subprocess
from array import array
from pathlib import Path
from tempfile import TemporaryDirectory

from sheepfs.core.geometry import BLOCK_SIZE, data_object, map_object
from sheepfs.core.withheld import withheld_sum
from storaged.store.format import block_sum
from storaged.store.rows import Block
from unit.storaged.cold.samples import MIXED
from unit.storaged.offline.engines import node_at
from unit.storaged.offline.packed_directories import BASE, FROZEN, HEIR, MAP, OPEN, PACK, put_shards
from unit.storaged.store.segments.rig import block

ARCHIVE = Path(__file__).with_name("format_8") / "directories.tar.xz"
WITHHELD, STRAY, LATE = (data_object(OPEN, index) for index in (1, 2, 3))
SMALL = [data_object(FROZEN, index) for index in range(1, 41)]
"""Enough for an index with two levels."""
_BASE = MIXED | {n: block(n) for n in range(150, 250)}
CLEAN = {oid: {7: block(oid)} for oid in (*SMALL, WITHHELD)} | {
    BASE: _BASE,
    HEIR: _BASE | {1: block(1)},
    map_object(MAP, 0): {0: array("Q", [OPEN] + [0] * 511).tobytes()},
}
_LOGGED = dict.fromkeys([1, *range(180, 220)], block(2))
CRASHED = {oid: blocks for oid, blocks in CLEAN.items() if oid != BASE} | {
    HEIR: _BASE | _LOGGED,
    LATE: dict.fromkeys(range(64), block(3)),
}


def make(root):
    """Make `clean`, and `crashed`, which logs a deletion, spills, and small and large writes."""
    with node_at(root / "clean", "segments") as node:
        node.directory.set_node_id(1)
        node.directory.set_token(3, 99)
        for oid in sorted(CLEAN.keys() - {HEIR}):
            node.put(oid, CLEAN[oid], 1)
        put_shards([node.store] * 3, MIXED, "2+1")
        node.adopt(BASE, MIXED, PACK)
        node.write(HEIR, BLOCK_SIZE, block(1), 2, BASE)
        checksum = withheld_sum(block_sum(block(WITHHELD)))
        node.patch(WITHHELD, {7: Block(checksum=checksum, holder=WITHHELD)})
        node.put(STRAY, {0: block(4)}, 3)
        node.quarantine(STRAY)
    with node_at(shutil.copytree(root / "clean", root / "crashed"), clean=False) as node:
        node.delete(BASE)
        node.write(LATE, 0, block(3) * 64, 4)
        node.write(HEIR, 180 * BLOCK_SIZE, block(2) * 40, 5)
        node.write(HEIR, BLOCK_SIZE, block(2), 6)


if __name__ == "__main__":
    with TemporaryDirectory() as folder:
        make(Path(folder))
        options = "--sparse", "--sort=name", "--owner=0", "--group=0", "--numeric-owner"
        subprocess.run(
            ["tar", *options, "-cJf", ARCHIVE, "-C", folder, "clean", "crashed"], check=True
        )
