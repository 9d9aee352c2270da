"""A program only reads a disk whose holder died, and the disk cannot be attached for its resync."""

import os

import trio

from e2e.soak import in_soak
from sheepfs.core.geometry import BLOCK_SIZE
from sim.truth.story import DISK, tell
from sim.world import down


@in_soak
def test_a_read_that_waits_for_an_attach_is_named():
    async def story(site, admin, file):
        mount = file.mount
        (only_member,) = mount.cluster.router.map.pools[1][0].sync
        (drive,) = (each for each in site.nodes if each.node == only_member)
        mount.reboot()
        with down(drive):
            await drive.kill(power=False)
            await trio.sleep(15)  # The dead holder's lock expires.
            await mount.start()
            reader = await mount.open(DISK, os.O_RDONLY)
            async with trio.open_nursery() as nursery:
                nursery.start_soon(reader.read, 0, BLOCK_SIZE)
                await trio.sleep(10)
                _, status = await admin.run("cluster status")
                assert f"{DISK}: a read waits: the disk must be" in " ".join(status.split()), status

    problem = tell(story, copies=1).problem
    assert not problem, problem
