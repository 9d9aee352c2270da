"""Fill the drives of a cluster with packed data, and free space on them again."""

from sheepfs.core.geometry import BLOCK_SIZE
from sheepfs.runtime.callbacks import completion
from sim.packed_cluster import DISK

RESERVE = 1 << 30
BLOCKS = 128


def fill(nodes, left=RESERVE):
    for node in nodes:
        node.disk.fill(left)


async def discard(cold, blocks):
    size = blocks * BLOCK_SIZE
    async with cold.attached() as volume:
        await volume.punch(0, size)
        await completion(volume.flush)
    cold.content[DISK][:size] = bytes(size)


async def until_freed(cold, before):
    await cold.until("there is room", lambda: cold.cold_blocks() < 0.6 * before, 20)
    await cold.check_copies()
