"""The superblock's formats."""

from __future__ import annotations

import json

import pytest

from fakes.faulty_disk import FaultyDisk
from sheepfs.core.errors import CorruptError
from storaged.store import superblock
from storaged.store.disk import read_file, replace_file
from storaged.store.superblock import Superblock


def _written(block: Superblock) -> FaultyDisk:
    disk = FaultyDisk()
    superblock.make_directories(disk)
    superblock.write(disk, block)
    return disk


@pytest.mark.parametrize(
    ("log", "has_packs", "number"), [(0, False, 2), (7, False, 3), (0, True, 4), (7, True, 4)]
)
def test_only_the_format_tells_of_packs(log: int, has_packs: bool, number: int) -> None:
    disk = _written(block := Superblock("c0ffee", "ab", log=log, has_packs=has_packs))
    fields = json.loads(read_file(disk, superblock.NAME))
    assert (fields.pop("format"), fields.pop("log", 0)) == (number, log)
    assert fields.keys() == {"cluster", "uuid", "node", "epoch", "ended", "check"}
    assert superblock.read(disk) == block


@pytest.mark.parametrize("digit", b"0235678")
def test_a_rotten_format_4_is_damage_and_no_other_format(digit: int) -> None:
    disk = _written(block := Superblock("c0ffee", "ab", log=7, has_packs=True))
    data = read_file(disk, superblock.NAME).replace(b'"format": 4', b'"format": %c' % digit)
    replace_file(disk, superblock.NAME, data)
    assert superblock.read(disk) == block
    disk.unlink(superblock.SECOND)
    with pytest.raises(CorruptError):
        superblock.read(disk)
