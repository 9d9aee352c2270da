"""A VM keeps its disk: nobody but who wants to write takes a VDI from a holder that may live."""

from __future__ import annotations

from contextlib import asynccontextmanager, suppress
from functools import partial

import pytest
import trio

from e2e.soak import gate_cases, in_soak, slow
from sheepfs.cluster.connecting import join
from sheepfs.cluster.holder_requests import delete_vdi
from sheepfs.core.errors import HeldElsewhereError, SheepError
from sheepfs.metadata import claims
from sheepfs.runtime.callbacks import OperationError, completion, read_bytes
from sheepfs.volume import mapping
from sheepfs.volume.volume import Volume
from sim.machine import HOST
from sim.planted import planted
from sim.stories import MIB
from sim.two_hosts import BACK_S, LEASE_OVER_S, Two, tell_two
from sim.world import CLUSTER

TOLD = "take_whatever_has_no_lock"
"""A planted bug that a story here finds."""


async def read_on_another_host(two: Two) -> None:
    two.lose_etcd()
    await trio.sleep(LEASE_OVER_S)
    await two.write(b"b")
    async with two.on_the_other() as volume:
        assert await read_bytes(volume, 0, 1) == b"b"
    await two.write(b"c")
    await two.goes_on()


def test_a_disk_is_read_on_another_host_while_its_vm_has_no_etcd() -> None:
    tell_two(read_on_another_host)


@pytest.mark.planted
def test_a_reader_that_takes_the_disk_is_found_out() -> None:
    with planted(TOLD), pytest.raises(OperationError, match="EIO"):
        tell_two(read_on_another_host)


def test_a_snapshot_waits_for_a_vm_that_has_no_etcd() -> None:
    async def story(two: Two) -> None:
        two.lose_etcd()
        await trio.sleep(LEASE_OVER_S)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(two.other.snapshot, two.vdi, "daily")
            await trio.sleep(5)
            await two.write(b"b")
            await two.goes_on()
        assert (await two.one.catalog.snapshots.get("v1.raw", "daily")).record.size == 16 * MIB

    tell_two(story)


@pytest.mark.parametrize("asked", [True, False], ids=["of the VM's host", "of an idle disk"])
def test_a_vm_starts_elsewhere_while_a_snapshot_waits_for_equal_replicas(asked: bool) -> None:
    """After a crash that takes minutes, with a large disk."""

    async def story(two: Two) -> None:
        record = await two.one.catalog.vdis.create("v2.raw", 16 * MIB, 3)
        volume = await two.one.open(record.id)
        assert isinstance(volume, Volume)
        await (volume.attach() if asked else volume.borrow())
        assert volume.attached is not None
        volume.attached.crash_resync.ended = trio.Event()
        async with trio.open_nursery() as nursery:
            taker = two.other if asked else two.one
            nursery.start_soon(taker.snapshot, record.id, "daily")
            await trio.sleep(1)
            if asked:
                await volume.close()
            async with two.other.opened(record.id) as there:
                assert isinstance(there, Volume)
                with trio.fail_after(10):
                    await there.attach()
                with trio.fail_after(30):
                    while not await two.one.catalog.snapshots.all():
                        await trio.sleep(0.1)
        if not asked:
            await volume.close()

    tell_two(story)


@in_soak
@pytest.mark.parametrize("commit_s", [2, 8])
def test_only_a_long_wait_for_a_new_map_is_a_stall(monkeypatch, commit_s) -> None:
    surely, reasons = mapping._surely, set()

    async def story(two: Two) -> None:
        async def slowly(held, commit):
            async def late():
                for _ in range(commit_s):
                    await trio.sleep(1)
                    reasons.add(two.volume.stalled)
                return await commit()

            return await surely(held, late)

        await two.one.snapshot(two.vdi, "daily")
        snapshot = await two.one.catalog.snapshots.get("v1.raw", "daily")
        monkeypatch.setattr(mapping, "_surely", slowly)
        await two.one.rollback(two.vdi, snapshot.record)
        assert not two.volume.stalled

    tell_two(story)
    assert reasons == ({"", "it waits for etcd to record a new map"} if commit_s > 5 else {""})


def test_a_disk_cannot_be_deleted_while_its_vm_has_no_etcd() -> None:
    async def story(two: Two) -> None:
        two.lose_etcd()
        await trio.sleep(LEASE_OVER_S)
        with pytest.raises(HeldElsewhereError, match="in use by mount, which does not reach etcd"):
            await delete_vdi(two.other.catalog, "v1.raw")
        await two.goes_on()

    tell_two(story)


def test_a_vm_that_has_no_etcd_goes_on_when_its_disk_is_deleted_and_when_it_is_back() -> None:
    async def story(two: Two) -> None:
        two.lose_etcd()
        await trio.sleep(LEASE_OVER_S)
        await two.other.delete("v1.raw")
        await two.goes_on()
        assert [name for name, _ in await two.other.catalog.vdis.deleted()] == ["v1.raw"]

    tell_two(story)


@gate_cases("both")
@slow
@pytest.mark.parametrize("how", ["both", "there", "back"])
def test_a_vm_goes_on_after_its_host_was_cut_off_for_a_minute(how: str) -> None:
    async def story(two: Two) -> None:
        two.volume.write(4 * MIB, b"n" * 4096, lambda code: None)  # Not flushed, a new object.
        await trio.sleep(0.1)
        two.isolate(how)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(two.write, b"b")
            await trio.sleep(60)
            async with two.on_the_other() as volume:
                assert await read_bytes(volume, 0, 1) in (b"a", b"b")
            with pytest.raises(HeldElsewhereError, match=r"vdi unlock --force v1\.raw"):
                await delete_vdi(two.other.catalog, "v1.raw")
            await two.goes_on()
        assert await read_bytes(two.volume, 4 * MIB, 1) == b"n"

    tell_two(story, idle=True)


@in_soak
def test_a_vm_without_etcd_keeps_its_disk_though_all_daemons_were_restarted() -> None:
    async def story(two: Two) -> None:
        for node in two.world.nodes:
            await node.stop()
            await trio.sleep(3)
            await two.world.wait_whole()
        await two.write(b"b")
        two.lose_etcd()
        await trio.sleep(60)
        await two.write(b"c")
        await two.goes_on()

    tell_two(story, idle=True)


def test_who_wants_to_write_takes_the_disk_of_a_host_that_is_cut_off() -> None:
    async def story(two: Two) -> None:
        two.isolate()
        await trio.sleep(LEASE_OVER_S)
        async with two.on_the_other() as volume:
            assert await read_bytes(volume, 0, 1) == b"a"
            assert volume._reads.objects.compares, "copies may differ"
            await volume.attach()
            assert not volume._reads.objects.compares
            await completion(partial(volume.write, 0, b"o" * 4096))
        two.heal()
        with pytest.raises(OperationError, match="EIO"):
            await two.write(b"b")

    tell_two(story)


def test_a_disk_that_was_let_go_while_etcd_was_away_is_free_when_it_is_back() -> None:
    async def story(two: Two) -> None:
        two.lose_etcd()
        with suppress(SheepError):
            await two.volume.detach()
        two.heal()
        async with two.on_the_other() as volume:
            with trio.fail_after(BACK_S):
                while volume.attachment is None:
                    with suppress(HeldElsewhereError):
                        await volume.attach()
                    await trio.sleep(0.1)

    tell_two(story)


@in_soak
def test_a_disk_is_read_while_it_is_let_go_and_deleted_right_after_that() -> None:
    async def story(two: Two) -> None:
        for turn in range(100):
            vdi = (await two.one.create("again.raw", 0o644, 0, 0)).id
            volume = await two.one.open(vdi)
            assert isinstance(volume, Volume)
            await volume.attach()
            await completion(partial(volume.write, 0, b"%04d" % turn))
            await completion(volume.flush)
            async with trio.open_nursery() as nursery:
                async with trio.open_nursery() as letting_go:
                    letting_go.start_soon(volume.close)
                    there = await two.other.open(vdi)
                    await trio.sleep(turn / 200)
                    assert await read_bytes(there, 0, 4) == b"%04d" % turn
                nursery.start_soon(there.close)
                await two.one.delete("again.raw")

    tell_two(story)


@slow
def test_a_holder_that_nobody_has_heard_for_long_is_given_up(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(claims, "GIVEN_UP_S", 100.0)

    async def story(two: Two) -> None:
        two.isolate()
        await trio.sleep(90)
        with pytest.raises(HeldElsewhereError):
            await delete_vdi(two.other.catalog, "v1.raw")
        await trio.sleep(20)
        await delete_vdi(two.other.catalog, "v1.raw")

    tell_two(story)


@asynccontextmanager
async def just_started(two: Two, delay_s: float):
    """Yield a command that has reached n1, and needs `delay_s` longer for the other nodes."""
    host = two.world.network.host("command")
    connect = host.connect

    async def connect_to_n1_first(address: str):
        await trio.sleep(0 if address.startswith("n1:") else delay_s)
        return await connect(address)

    host.connect = connect_to_n1_first
    HOST.set(host)
    async with join(two.world.etcd_client(host), CLUSTER, "command", network=host) as command:
        assert len(command.router.links) == 1
        yield command
    HOST.set(two.world.network.host("mount"))


@in_soak
@pytest.mark.parametrize(("delay_s", "refusal"), [(0.3, "is in use"), (1.5, "may be in use")])
@pytest.mark.parametrize("hearing", ["n2", "n3"])
def test_some_nodes_cannot_give_up_a_holder(monkeypatch, hearing, delay_s, refusal) -> None:
    monkeypatch.setattr(claims, "GIVEN_UP_S", 20.0)
    monkeypatch.setattr(claims, "ASKED", 1)

    async def story(two: Two) -> None:
        two.lose_etcd()
        for node in two.world.nodes:
            if node.name != hearing:
                two.world.network.cut("mount", node.name)
        await trio.sleep(30)
        async with just_started(two, delay_s) as command:
            with pytest.raises(HeldElsewhereError, match=f"{refusal} by mount"):
                await delete_vdi(command.catalog, "v1.raw")
        await two.goes_on()

    tell_two(story)


@in_soak
def test_a_command_compares_its_clock_with_more_than_its_first_node() -> None:
    async def story(two: Two) -> None:
        for name in "command", "n1":
            two.world.network.host(name).clock_s = 86_400.0
        async with just_started(two, 0.3) as command:
            assert "ahead of" in await command.catalog.records.compare_clocks()

    tell_two(story)
