"""The file that is prepared for an object that is made again."""

import pytest

from fakes.faulty_disk import FaultyDisk
from sheepfs.core.errors import NoSpaceError
from sheepfs.core.geometry import BLOCK_SIZE, OBJECT_SIZE
from store.packs import BASE, plain


def recreate(store):
    entry = store.get(BASE)
    version, data = entry.version + 1, b"x" * OBJECT_SIZE
    store.replacements.prepare(entry, version)
    store.write(BASE, 0, data, version, create=True, pool=entry.pool, pg=entry.pg)


@pytest.mark.parametrize("free_blocks", [1, 8])
def test_a_refused_creation_leaves_no_file_in_the_reserve(free_blocks):
    store = plain(disk := FaultyDisk())
    store.mark([BASE])
    before = set(disk.paths())
    disk.fill(free_blocks * BLOCK_SIZE)
    with pytest.raises(NoSpaceError):
        recreate(store)
    assert set(disk.paths()) <= before
