"""A drive has lost the writes to one of the two manifests."""

import pytest

from sheepfs.core.errors import CorruptError
from sim.directories import copy_of, put_file
from sim.planted import planted
from storaged.store.rows import NOTHING
from unit.storaged.store.segments.rig import Rig, block, oid


@pytest.mark.parametrize("path", ["manifest", "manifest.second"])
def test_the_later_manifest_counts(path):
    rig = Rig()
    earlier = copy_of(rig.disk)
    # A start gives the log a new nonce, so the old manifest cannot catch up by replaying it.
    rig.restart()
    rig.write(oid(1), 0, block(1), NOTHING)
    rig.used()
    rig.disk.kill()
    put_file(rig.disk, path, earlier)
    rig.open()
    assert rig.read(oid(1), 0) == block(1)


def test_planted_bug_that_takes_the_first_manifest_is_found():
    with planted("take_the_first_manifest"), pytest.raises(CorruptError, match="older"):
        test_the_later_manifest_counts("manifest")
