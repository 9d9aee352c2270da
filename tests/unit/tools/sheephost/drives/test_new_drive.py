"""Which drives of its own cluster `drive add` and `join` erase."""

import pytest

from sheephost.drives.drive_content import erasure_warning
from sheephost.drives.new_drive import plan_drive
from storaged.store import superblock


@pytest.mark.parametrize(("removed", "is_erased"), [([], False), ([3, 5], False), ([3, 4], True)])
async def test_only_the_drive_of_a_removed_node_is_erased(machine, tmp_path, removed, is_erased):
    content = superblock.Superblock("ours", "uuid", 4)
    (tmp_path / superblock.NAME).write_bytes(superblock._encode(content))
    plan = await plan_drive(machine, tmp_path, tmp_path, "ours", removed)
    assert bool(plan.erases) == bool(plan.steps) == is_erased
    assert bool(erasure_warning(tmp_path, 4, removed)) == is_erased
