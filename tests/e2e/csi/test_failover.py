"""Staging takes a shared volume from a host that has died."""

from e2e.csi.host import FOLDER, SHARED_BLOCK, WAIT_S, start_of, write
from e2e.soak import in_soak
from sheepctl.quickstart.processes import wait_for
from sheepfs.admin.disks import vdis

pytestmark = in_soak


async def has_lock(client, vdi) -> bool:
    return await client.catalog.store.get(client.catalog.keys.lock(vdi)) is not None


def test_a_volume_of_a_dead_host_is_snapshotted_before_its_next_write(cluster, a, b):
    b.create("moved", SHARED_BLOCK)
    vdi = cluster.run(vdis.get, f"{FOLDER}/moved.raw").id
    write(b.use("moved", SHARED_BLOCK), b"on b")
    b.cluster.kill_mount(b.mount)
    try:
        b.release("moved")
        wait_for(lambda: not cluster.run(has_lock, vdi), WAIT_S, "the lock to expire")
        with a.using("moved", SHARED_BLOCK) as device:
            assert str(b.mount) not in (cluster.run(vdis.get, vdi).held_by or "")
            assert a.code("CreateSnapshot", name="nightly", source_volume_id="moved") == "OK"
            assert start_of(device, 4) == b"on b"
    finally:
        b.cluster.mount(b.mount)
