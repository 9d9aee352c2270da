"""Zeroing a few blocks takes the way of a write: QEMU's `detect-zeroes` makes it common."""

import pytest
import trio

from e2e.soak import slow
from sheepfs.core.geometry import OBJECT_SIZE
from sim.full_drives import fill
from sim.open_files import BLOCK, commit, on_two_hosts, restart, written

pytestmark = slow


@pytest.mark.parametrize("is_killed", [False, True])
def test_it_waits_for_no_node_and_frees_its_block(is_killed):
    async def story(mount, _other, _tool):
        file = await written(mount)
        await commit(file, b"b", BLOCK)
        began = trio.current_time()
        await file.punch(0, BLOCK)
        assert trio.current_time() == began
        if is_killed:
            await restart(mount)
        assert await file.read(0, BLOCK + 1) == bytes(BLOCK) + b"b"
        await file.fsync()
        assert await mount.cluster.volumes.get(file.vdi).seek_data(0) == BLOCK

    on_two_hosts(story)


def test_it_makes_no_object_in_a_hole():
    async def story(mount, _other, _tool):
        file = await written(mount)
        await file.punch(OBJECT_SIZE, BLOCK)
        await file.fsync()
        assert not mount.cluster.volumes.get(file.vdi).attached.map.get(1)

    on_two_hosts(story)


def test_it_works_on_drives_that_have_filled_up_since_the_last_write():
    async def story(mount, _other, _tool):
        file = await written(mount)
        await commit(file, b"b", BLOCK)
        fill(mount.world.nodes, 0)
        await trio.sleep(10)
        with trio.fail_after(1):
            await file.punch(0, BLOCK)
            await file.fsync()
        assert await file.read(0, BLOCK) == bytes(BLOCK)

    on_two_hosts(story)
