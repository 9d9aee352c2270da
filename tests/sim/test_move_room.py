"""Stories about moves that do not fit, at their start or later."""

from contextlib import asynccontextmanager
from dataclasses import replace
from functools import partial
from unittest.mock import Mock, patch

import pytest
import trio
from trio.testing import MockClock

from e2e.soak import in_soak, slow
from sheepfs.admin.disks import snapshots, vdis
from sheepfs.cluster import move_room
from sheepfs.cluster.connecting import join
from sheepfs.cluster.room_reports import SILENT_S, statuses_since
from sheepfs.core.errors import NoSpaceError, SheepError, UnreachableError
from sheepfs.core.pools import make_pool
from sheepfs.core.room import rebuild_headroom, room_of
from sheepfs.core.wire import Op
from sheepfs.runtime.callbacks import completion, read_bytes
from sheepfs.volume import attached
from sim.class_moves import pools_named_by
from sim.class_site import OBJECT, ON_HDD, ON_SSD, on_site
from sim.full_drives import RESERVE
from sim.stories import MIB, change, write
from sim.world import CLUSTER

pytestmark = slow
OBJECTS, PIECE = 32, MIB // 8
DATA = OBJECTS * PIECE


@pytest.fixture(autouse=True)
def look_before_each_copy():
    """These moves take less than the time between two looks."""
    with patch.object(move_room, "LOOK_EVERY_S", 0):
        yield


async def write_pieces(volume):
    for index in range(OBJECTS):
        await write(volume, index * OBJECT, bytes([index + 1]) * PIECE)
    await completion(volume.flush)


async def thin_disk(site, name="v.raw"):
    made = await vdis.create(site.client, name, OBJECTS * OBJECT, device_class="hdd")
    async with site.cluster.opened(made.id) as volume:
        await write_pieces(volume)
    return made


@asynccontextmanager
async def vm_on_another_host(site, disk):
    host = site.world.network.host("other")
    async with (
        join(site.world.etcd_client(host), CLUSTER, "other", network=host) as other,
        other.opened(disk.id) as volume,
    ):
        await volume.attach()
        yield volume


async def leave(site, number, room_bytes, headroom=rebuild_headroom):
    """Resize a drive, so that it has so much room beyond its headroom."""
    disk, node = site.world.nodes[number].disk, (*site.ssds, *site.hdds)[number]
    disk.fill(2 * RESERVE)
    for _ in range(8):  # The headroom shrinks with the drive.
        room = room_of(await site.cluster.router.link(node).call_json(Op.STATUS))
        disk.capacity -= room.free - headroom(room.total) - room_bytes


def takes_room(site, number, size_bytes):
    """Return a progress callback that, like another VM, takes room on a drive during a move."""

    def on_progress(done, _total):
        if done == OBJECTS // 4:
            site.world.nodes[number].disk.capacity -= size_bytes

    return on_progress


@on_site
async def test_a_move_is_admitted_by_what_the_nodes_have_and_the_fullest_drive(site, client):
    disk = await vdis.create(client, "v.raw", OBJECTS * OBJECT, device_class="hdd")
    await leave(site, 1, DATA // 2)
    async with vm_on_another_host(site, disk) as volume:
        await write_pieces(volume)
        await volume.attachment.commit(lambda record: replace(record, allocated=0))
        refusal = f"stays as it is: 4 MiB of data .* the drive of node {site.ssds[1]}"
        with pytest.raises(NoSpaceError, match=refusal):
            await vdis.set_class(client, disk.id, "ssd")
        with pytest.raises(SheepError, match=refusal):  # As an older sheepctl asks the holder.
            await site.cluster.change_class(disk.id, "ssd")
        with pytest.raises(NoSpaceError, match=refusal):
            await snapshots.clone(client, disk.id, "clone.raw", device_class="ssd")
        assert [each.name for each in await vdis.list_all(client)] == ["v.raw"]
        await site.check_in(ON_HDD, disk)
        await leave(site, 1, 2 * DATA)  # Far less than its objects would take if they were full.
        await vdis.set_class(client, disk.id, "ssd")
    await site.check_in(ON_SSD, disk)


@on_site
async def test_a_move_stops_when_others_take_its_room_and_goes_on_later(site, client):
    disk = await thin_disk(site)
    await leave(site, 0, 2 * DATA)
    advice = "the move goes on by itself"
    with pytest.raises(NoSpaceError, match=f"has stopped: .* get 2 copies on hdd.*{advice}"):
        await vdis.set_class(client, disk.id, "ssd", takes_room(site, 0, 3 * DATA))
    assert await pools_named_by(site.cluster, disk.id) == {ON_SSD, ON_HDD}
    await site.check(disk)
    await leave(site, 0, MIB, headroom=lambda _: 0)
    async with site.cluster.opened(disk.id) as volume:
        await write_pieces(volume)  # Its VM does not continue the move.
    await leave(site, 0, 2 * DATA)
    await site.check_in(ON_SSD, await vdis.set_class(client, disk.id, "ssd"))


@on_site
async def test_a_stopped_move_can_go_back_to_drives_that_are_nearly_full(site, client):
    disk = await thin_disk(site)
    await leave(site, 0, 2 * DATA)
    await leave(site, 2, -8 * DATA)
    with pytest.raises(NoSpaceError, match="its new writes get 2 copies on hdd"):
        await vdis.set_class(client, disk.id, "ssd", takes_room(site, 0, 3 * DATA))
    await site.check_in(ON_HDD, await vdis.set_class(client, disk.id, "hdd"))


@on_site
async def test_a_stopped_move_to_more_copies_turns_back_without_any_room(site, client):
    disk = await thin_disk(site)
    await vdis.set_copies(client, disk.id, 1)
    await leave(site, 2, 2 * DATA)
    with (
        patch.object(move_room, "last_headroom", lambda total_bytes: total_bytes),
        pytest.raises(NoSpaceError, match="its new writes get 1 cop"),
    ):
        await vdis.set_copies(client, disk.id, 2, takes_room(site, 2, 4 * DATA))
    await site.check_in(make_pool(1, "hdd"), await vdis.set_copies(client, disk.id, 1))


async def leave_room_for_a_window(site):
    """Leave room for 7/8 of a disk with one copy, of which each hard disk takes half."""
    for number in (2, 3):
        await leave(site, number, DATA * 7 // 16, move_room.last_headroom)


@on_site
async def test_lowering_copies_waits_for_the_room_that_it_frees(site, client):
    disk = await thin_disk(site)
    await leave_room_for_a_window(site)
    with pytest.raises(NoSpaceError, match="stays as it is"):
        await vdis.set_copies(client, disk.id, 1)
    with (
        patch.object(attached, "RECLAIM_EVERY_S", 5),
        patch.multiple(move_room, WINDOW_BYTES=DATA // 2, RECLAIM_POLL_S=1, RECLAIM_WAIT_S=30),
    ):
        async with vm_on_another_host(site, disk):
            await vdis.set_copies(client, disk.id, 1)
    await site.check_in(make_pool(1, "hdd"), disk)


@on_site
async def test_lowering_copies_stops_if_nothing_is_freed(site, client):
    disk = await thin_disk(site)
    await leave_room_for_a_window(site)
    with (
        patch.multiple(move_room, WINDOW_BYTES=DATA // 2, RECLAIM_POLL_S=1, RECLAIM_WAIT_S=1),
        pytest.raises(NoSpaceError, match="has stopped"),
    ):
        await vdis.set_copies(client, disk.id, 1)
    await site.check(disk)


def test_moves_share_reports_and_wait_only_once_for_a_silent_node():
    asked = []

    async def answer(node, _op, timeout_s):
        asked.append(node)
        await trio.sleep(timeout_s if node == 2 else 0.01)
        if node == 2:
            raise UnreachableError("silent")
        return {"total": 9, "free": 5}

    async def story():
        router = Mock(link=lambda node: Mock(call_json=partial(answer, node)))
        async with trio.open_nursery() as nursery:
            for _ in range(3):
                nursery.start_soon(statuses_since, router, (1, 2), -1)
        assert sorted(asked) == [1, 2]
        found = await statuses_since(router, (1, 2), trio.current_time())
        assert (found, asked[2:]) == ({1: {"total": 9, "free": 5}}, [1])
        await trio.sleep(SILENT_S)
        await statuses_since(router, (2,), trio.current_time())
        assert asked[3:] == [2]

    trio.run(story, clock=MockClock(autojump_threshold=0))


@on_site
async def test_an_interrupted_move_is_checked_again_by_its_holder(site, client):
    disk = await thin_disk(site)
    await site.move_half(disk, "ssd")
    await leave(site, 0, 0)
    async with vm_on_another_host(site, disk) as volume:
        with pytest.raises(NoSpaceError, match="has stopped"):
            await vdis.set_class(client, disk.id, "ssd")
        assert volume.record.pool == ON_HDD
        await vdis.set_class(client, disk.id, "hdd")
    await site.check_in(ON_HDD, disk)


@in_soak
@on_site
async def test_a_disk_that_grows_while_it_moves_stops_its_move(site, client):
    disk, begun = await thin_disk(site), trio.Event()
    await vdis.resize(client, disk.id, (OBJECTS + 2) * OBJECT)
    await leave(site, 0, 2 * DATA)
    before_copy = move_room.MoveRoom.before_copy

    async def grow_first(room, index):
        if index == OBJECTS // 4:
            for at in range(0, 2 * OBJECT, MIB):
                await write(volume, OBJECTS * OBJECT + at, b"x" * MIB)
            await completion(volume.flush)
            begun.set()
        elif index > OBJECTS // 4:
            await begun.wait()
        await before_copy(room, index)

    async with site.cluster.opened(disk.id) as volume:
        await volume.attach()
        with (
            patch.object(move_room.MoveRoom, "before_copy", grow_first),
            pytest.raises(NoSpaceError, match="has stopped"),
        ):
            await vdis.set_class(client, disk.id, "ssd")
        assert await read_bytes(volume, (OBJECTS + 1) * OBJECT, 4) == b"xxxx"
    await site.check(disk)


@in_soak
@on_site
async def test_two_moves_that_fit_only_alone_leave_the_headroom(site, client):
    disks, stopped = [await thin_disk(site, name) for name in ("a.raw", "b.raw")], []
    await leave(site, 0, DATA * 5 // 4)

    async def move(disk):
        try:
            await vdis.set_class(client, disk.id, "ssd")
        except NoSpaceError:
            stopped.append(disk)

    async with trio.open_nursery() as nursery:
        for disk in disks:
            nursery.start_soon(move, disk)
    assert stopped
    room = room_of(await site.cluster.router.link(site.ssds[0]).call_json(Op.STATUS))
    assert room.free >= rebuild_headroom(room.total)
    for disk in disks:
        await site.check(disk)


@on_site
async def test_nearly_full_drives_take_only_a_change_of_copies_that_frees_space(site, client):
    disk, kept = await thin_disk(site), await thin_disk(site, "kept.raw")
    await snapshots.create(client, kept.id, "keeps-the-copies")
    await leave(site, 2, -DATA)
    await site.check_in(make_pool(1, "hdd"), await vdis.set_copies(client, disk.id, 1))
    for refused, copies in ((disk, 2), (kept, 1)):
        with pytest.raises(NoSpaceError, match="stays as it is"):
            await vdis.set_copies(client, refused.id, copies)


@in_soak
@on_site
async def test_flattening_needs_room_only_for_data_in_another_pool(site, client):
    disk = await thin_disk(site)
    plain = await snapshots.clone(client, disk.id, "plain.raw")
    await site.move_half(disk, "ssd")
    mixed = await snapshots.clone(client, disk.id, "mixed.raw")
    for number in (0, 2):
        await leave(site, number, 0)
    await site.check_in(ON_HDD, await vdis.flatten(client, plain.id))
    with pytest.raises(NoSpaceError, match="was not flattened"):
        await vdis.flatten(client, mixed.id)
    await change(site.cluster, "mixed.raw", PIECE, b"x" * 4096)
    await site.check(mixed)
