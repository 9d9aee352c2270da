"""The async operations on a simulated cluster, called from a host that does not hold the disk."""

from __future__ import annotations

import errno
from pathlib import Path

import pytest
import trio

from sheepfs.admin.base.client import Client
from sheepfs.admin.disks import snapshots, trash, vdis
from sheepfs.admin.disks.open_vdi import open_vdi
from sheepfs.admin.repair.cluster_check import CheckFindings, ClusterCheck
from sheepfs.cluster.birth import Birth
from sheepfs.core.errors import CorruptError
from sheepfs.core.geometry import data_object
from sheepfs.metadata import vdi_records
from sim.two_hosts import Two
from unit.sheepfs.admin.simulated import MIB, code_of, read, simulated


@simulated
async def test_the_same_create_succeeds_again_and_another_is_a_conflict(
    client: Client, two: Two
) -> None:
    request = {"copies": 2, "mode": 0o640, "attributes": {"pvc": "1"}, "exist_ok": True}
    made = await vdis.create(client, "k8s/a", MIB, **request)
    assert (made.name, made.mode, made.attributes) == ("k8s/a", 0o640, {"pvc": "1"})
    await vdis.set_attributes(client, made.id, {"later": "x"})
    assert (await vdis.create(client, "k8s/a", MIB, **request)).id == made.id
    for other in ({"copies": 3}, {"mode": 0o600}, {"attributes": {"pvc": "2"}}):
        assert await code_of(vdis.create(client, "k8s/a", MIB, **request | other)) == "conflict"
    assert await code_of(vdis.create(client, "k8s/a", 2 * MIB, **request)) == "conflict"
    assert await code_of(vdis.create(client, "k8s/a", MIB)) == "exists"
    assert await code_of(vdis.create(client, "k8s", MIB, exist_ok=True)) == "exists"


@simulated
async def test_rivals_with_one_request_get_one_result(client: Client, two: Two) -> None:
    found: dict[str, set[int]] = {"create": set(), "clone": set(), "snapshot": set()}

    async def rival() -> None:
        found["create"].add((await vdis.create(client, "a", MIB, exist_ok=True)).id)
        found["clone"].add((await snapshots.clone(client, two.vdi, "b", exist_ok=True)).id)
        found["snapshot"].add((await snapshots.create(client, two.vdi, "t", exist_ok=True)).id)

    async with trio.open_nursery() as nursery:
        for _ in range(3):
            nursery.start_soon(rival)
    assert [len(ids) for ids in found.values()] == [1, 1, 1]


@simulated
async def test_a_clone_has_its_size_mode_and_attributes_from_its_first_revision(
    client: Client, two: Two
) -> None:
    snapshot = await snapshots.create(client, "v1.raw", "t")
    for name, source in (("held.img", two.vdi), ("frozen.img", snapshot.id)):
        request = {"size": 9 << 30, "mode": 0o660, "attributes": {"pvc": name}}
        made = await snapshots.clone(client, source, name, **request)
        assert (made.name, made.size, made.mode) == (name, 9 << 30, 0o660)
        assert made.attributes == {"pvc": name}
        stored = await client.catalog.store.get(client.catalog.keys.vdi(name))
        assert stored.create_revision == stored.mod_revision
        assert (await snapshots.clone(client, source, name, exist_ok=True, **request)) == made
        async with open_vdi(client, name, writable=True) as opened:
            await opened.write(8 << 30, b"far")
        assert await read(client, name, 4095, 2) == b"a\0"
        assert await read(client, name, (8 << 30) - 1, 5) == b"\0far\0"
    other_source = snapshots.clone(client, snapshot.id, "held.img", exist_ok=True)
    assert await code_of(other_source) == "conflict"
    assert await code_of(snapshots.clone(client, two.vdi, "small", size=MIB)) == "invalid"
    assert await code_of(vdis.create(client, "held.img", 9 << 30, exist_ok=True)) == "conflict"


@simulated
async def test_a_clone_of_a_template_is_private(client: Client, two: Two) -> None:
    await two.one.set_attributes(two.vdi, mode=0o444)
    await vdis.set_attributes(client, two.vdi, {"os": "debian"})
    snapshot = await snapshots.create(client, two.vdi, "t")
    for name, source in (("a", two.vdi), ("b", snapshot.name)):
        made = await snapshots.clone(client, source, name)
        assert (made.mode, made.attributes) == (0o600, {"os": "debian"})


@simulated
async def test_a_clone_keeps_the_users_of_an_ordinary_disk(client: Client, two: Two) -> None:
    for mode, of_snapshot in ((0o660, 0o640), (0o600, 0o600), (0o644, 0o600)):
        await two.one.set_attributes(two.vdi, mode=mode, uid=0, gid=36)
        snapshot = await snapshots.create(client, two.vdi, str(mode))
        for source, expected in ((two.vdi, mode), (snapshot.id, of_snapshot)):
            made = await snapshots.clone(client, source, f"{source}-{mode}")
            assert (made.mode, made.uid, made.gid) == (expected, 0, 36)
    assert (await snapshots.clone(client, two.vdi, "closed", mode=0)).mode == 0


def test_an_older_holder_is_never_sent_a_mode_that_it_would_ignore() -> None:
    assert Birth(origin=7).clone_request == "clone"
    assert Birth(mode=0o600).clone_request == "clone with size and mode"


@simulated
async def test_an_error_at_the_holder_keeps_its_code(client: Client, two: Two) -> None:
    await snapshots.create(client, two.vdi, "t")
    assert await code_of(snapshots.create(client, two.vdi, "t")) == "exists"
    assert await code_of(snapshots.clone(client, two.vdi, "v1.raw")) == "exists"
    again = snapshots.create(client, two.vdi, "t", attributes={"a": "b"}, exist_ok=True)
    assert await code_of(again) == "conflict"


@simulated
async def test_a_group_of_which_only_some_have_the_tag_is_a_conflict(
    client: Client, two: Two
) -> None:
    group = [two.vdi, (await vdis.create(client, "log", MIB)).id]
    made = await snapshots.create_group(client, group, "t")
    assert await snapshots.create_group(client, group, "t", exist_ok=True) == made
    await snapshots.delete(client, made[1].id)
    assert await code_of(snapshots.create_group(client, group, "t", exist_ok=True)) == "conflict"


@simulated
async def test_delete_with_snapshots_takes_all_or_nothing(client: Client, two: Two) -> None:
    await vdis.create(client, "a", MIB)
    for vdi, tag in (("v1.raw", "t"), ("a", "one"), ("a", "two")):
        await snapshots.create(client, vdi, tag)
    await snapshots.protect(client, "a@two")
    assert await code_of(vdis.delete(client, "v1.raw", with_snapshots=True)) == "in_use"
    assert await code_of(vdis.delete(client, "a", with_snapshots=True)) == "protected"
    assert len(await snapshots.list_all(client)) == 3

    await snapshots.unprotect(client, "a@two")
    done = await vdis.delete(client, "a", with_snapshots=True)
    assert done.deleted_snapshots == ("a@one", "a@two")
    assert len({revision for _, revision in await client.catalog.trash.all()}) == 1
    assert await vdis.delete(client, "a", with_snapshots=True, missing_ok=True) is None
    assert await code_of(vdis.delete(client, "a")) == "not_found"
    for name in ("a@one", "a", "a@two"):
        await trash.restore(client, name)
    assert [each.vdi_deleted for each in await snapshots.list_all(client, "a")] == [False, False]
    await vdis.delete(client, "a", keep_s=0, with_snapshots=True)
    assert (await vdis.create(client, "a", MIB)).id != done.id


def test_snapshots_that_do_not_fit_follow_and_a_repeated_delete_finishes(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(vdi_records, "SNAPSHOTS_AT_ONCE", 1)

    @simulated
    async def story(client: Client, two: Two) -> None:
        for is_interrupted in (False, True):
            await vdis.create(client, "a", MIB)
            for tag in "xyz":
                await snapshots.create(client, "a", tag)
            if is_interrupted:
                await client.catalog.vdis.delete("a", with_snapshots=True)
                assert len(await snapshots.list_all(client, "a")) == 2
            await vdis.delete(client, "a", with_snapshots=True, missing_ok=True)
            assert await snapshots.list_all(client) == []
        await vdis.create(client, "a", MIB)

    story()


@simulated
async def test_unlock_spares_a_holder_that_was_not_named(client: Client, two: Two) -> None:
    assert await code_of(vdis.unlock(client, two.vdi)) == "in_use"
    for wrong in ("moun", "other", ""):
        spared = await vdis.unlock(client, two.vdi, holder=wrong, force=True)
        assert (spared.taken_from, spared.held_by) == (None, "mount")
    await two.write(b"b")
    assert (await vdis.unlock(client, two.vdi, holder="mount")).taken_from == "mount"
    async with open_vdi(client, two.vdi, writable=True) as opened:
        assert (await vdis.unlock(client, two.vdi, holder="mount")).held_by == "other"
        await opened.write(0, b"c")


@simulated
async def test_a_float_never_reaches_a_record(client: Client, two: Two) -> None:
    for call in (
        vdis.create(client, "a", 1e9),
        vdis.create(client, "a", MIB, copies=2.0),
        vdis.create(client, "a", MIB, attributes={"n": 1}),
        vdis.create(client, "a", MIB, attributes={"sheepfs.origin": "1"}),
        vdis.create(client, "a", MIB, mode=644),
        vdis.resize(client, two.vdi, 1e9),
        vdis.limit(client, two.vdi, iops=-1),
        snapshots.clone(client, two.vdi, "a", size=1e9),
    ):
        assert await code_of(call) == "invalid"
    assert [vdi.name for vdi in await vdis.list_all(client)] == ["v1.raw"]


@simulated
async def test_a_writer_is_alone_and_keeps_its_disk_from_a_rollback(
    client: Client, two: Two
) -> None:
    async def open_for_writing(name: str) -> None:
        async with open_vdi(client, name, writable=True):
            pass

    assert await code_of(open_for_writing("v1.raw")) == "in_use"
    await vdis.create(client, "a", MIB)
    await snapshots.create(client, "a", "empty")
    assert await code_of(open_for_writing("a@empty")) == "read_only"
    data = bytes(range(251)) * 25_000
    async with open_vdi(client, "a") as reader:
        async with open_vdi(client, "a", writable=True) as writer:
            await writer.write(777, data)
            assert await code_of(open_for_writing("a")) == "in_use"
            assert await code_of(snapshots.rollback(client, "a", "empty")) == "in_use"
            assert await code_of(vdis.delete(client, "a")) == "in_use"
            assert await code_of(reader.write(0, b"x")) == "read_only"
        assert (await vdis.get(client, "a")).held_by is None
        assert await reader.read(777, 2 * len(data)) == data
    assert (await snapshots.rollback(client, "a", "empty")).size == MIB


@simulated
async def test_a_writer_that_lost_its_disk_fails_for_good(client: Client, two: Two) -> None:
    made = await vdis.create(client, "a", MIB)
    there = Client.over(two.one, client.session.config)
    codes = []

    async def lose() -> None:
        async with open_vdi(client, "a", writable=True) as opened:
            await vdis.unlock(there, made.id, force=True)
            async with open_vdi(there, "a", writable=True) as successor:
                await successor.write(0, b"new")
            for _ in range(2):
                codes.extend(
                    [await code_of(opened.write(0, b"old")), await code_of(opened.flush())]
                )

    assert [await code_of(lose()), *codes] == ["fenced"] * 5
    async with open_vdi(client, "a", writable=True) as again:
        assert await again.read(0, 3) == b"new"


@simulated
async def test_a_cancelled_write_does_not_overtake_the_next(client: Client, two: Two) -> None:
    await vdis.create(client, "a", MIB)
    async with open_vdi(client, "a", writable=True) as opened:
        for node in ("n1", "n2", "n3"):
            two.world.network.cut("other", node)
        with trio.move_on_after(1) as waiting:
            await opened.write(0, b"1" * 3 * MIB)
        assert waiting.cancelled_caught
        two.world.network.repair()
        await opened.write(MIB - 1, b"22")
    assert await read(client, "a", MIB - 2, 4) == b"1221"


@simulated
async def test_a_buffer_is_the_callers_again_after_a_cancelled_write(
    client: Client, two: Two
) -> None:
    await vdis.create(client, "a", MIB)
    buffer = bytearray(b"1" * 4096)
    async with open_vdi(client, "a", writable=True) as opened:
        for node in ("n1", "n2", "n3"):
            two.world.network.cut("other", node)
        with trio.move_on_after(1):
            await opened.write(0, memoryview(buffer))
        buffer[:] = b"2" * 4096
        two.world.network.repair()
        with pytest.raises(TypeError):
            await opened.write(0, "text")
        assert await code_of(opened.truncate(1e6)) == "invalid"
    assert await read(client, "a", 0, 4096) == b"1" * 4096


@simulated
async def test_the_error_of_a_cancelled_flush_is_not_dropped(client: Client, two: Two) -> None:
    await vdis.create(client, "a", MIB)
    codes = []

    async def write() -> None:
        async with open_vdi(client, "a", writable=True) as opened:
            await opened.write(0, b"1")
            waiting = []
            opened._volume.flush = waiting.append
            with trio.move_on_after(1):
                await opened.flush()
            del opened._volume.flush
            waiting[0](errno.EIO)
            codes.append(await code_of(opened.flush()))

    assert [await code_of(write()), *codes] == ["io_error"] * 2


@simulated
async def test_a_wrong_type_is_invalid_and_never_missing(client: Client, two: Two) -> None:
    snapshot = await snapshots.create(client, two.vdi, "t")
    for call in (
        snapshots.delete(client, snapshot, missing_ok=True),
        vdis.delete(client, None, missing_ok=True),
        vdis.create(client, Path("a"), MIB),
        vdis.create(client, "a", MIB, attributes=["a=b"]),
        vdis.list_all(client, None),
        vdis.list_all(client, attributes={"pvc": 17}),
        vdis.rename(client, two.vdi, 5),
        vdis.unlock(client, two.vdi, holder=5),
        snapshots.create(client, two.vdi, 5),
        snapshots.create_group(client, "v1.raw"),
        snapshots.list_all(client, 1.5),
        snapshots.clone(client, two.vdi, None),
        snapshots.rename(client, snapshot.id, b"t"),
        snapshots.rollback(client, two.vdi, snapshot),
        snapshots.protect(client, snapshot.id, until=86400),
        trash.purge(client, [[1]]),
        trash.restore(client, 1, 5),
    ):
        assert await code_of(call) == "invalid"
    assert await snapshots.list_all(client) == [snapshot]


@simulated
async def test_a_writer_respects_a_vm_that_has_not_written_yet(client: Client, two: Two) -> None:
    async def write() -> None:
        async with open_vdi(client, "a", writable=True) as opened:
            await opened.write(0, b"1")

    made = await vdis.create(client, "a", MIB)
    two.one.sharing.announce(made.id, writable=True, denies_writers=False)
    await two.one.sharing.wait_announced(made.id)
    assert await code_of(write()) == "in_use"
    assert await read(client, "a", 0, 1) == b"\0"
    two.one.sharing.announce(made.id, writable=False, denies_writers=False)
    await two.one.sharing.wait_announced(made.id)
    await write()


@simulated
async def test_a_disk_with_a_lost_map_does_not_end_the_repair_of_the_others(client, two):
    disks, swept = [await vdis.create(client, name, MIB) for name in ("a", "b")], []

    async def sweep(_, vdi):
        swept.append(vdi)
        raise CorruptError("its map is damaged")

    check = ClusterCheck(two.other)
    orphans = {data_object(disk.record.layer, 0): [1] for disk in disks}
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(type(two.other), "sweep", sweep)
        await check.repair(CheckFindings(orphans=orphans))
    assert swept == list(check.left_alone) == [disk.id for disk in disks]
