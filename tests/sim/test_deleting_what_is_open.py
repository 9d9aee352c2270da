"""No disk or snapshot is freed while a program on any host has it open."""

from __future__ import annotations

import os

import pytest
import trio

from e2e.soak import gate_cases, in_soak, slow
from sheepfs.cluster.host_sharing import ANNOUNCE_S, BRIEF_READER_S
from sheepfs.core.errors import OutcomeUnknownError, StillHeldError
from sheepfs.metadata.etcd_errors import DeniedError
from sheepfs.metadata.store import RETRY_S, StoreFullError
from sim.kernel import BACKING
from sim.open_files import DISK, LATE_S, close, on_two_hosts, restart, written

SNAPSHOT = "v1@night.raw"


async def open_snapshot(mount, tool):
    """Return an open snapshot whose first block no other disk or snapshot has."""
    await close(await written(mount, b"a"))
    await tool.snapshot((await tool.lookup(DISK)).id, "night")
    await close(await written(mount, b"b"))
    return await mount.open(SNAPSHOT, os.O_RDONLY)


async def purge(tool) -> set[int]:
    """Empty the trash as far as that is allowed, and return what stays."""
    await tool.catalog.trash.purge_all()
    while await tool.catalog.reclaim.all():
        await trio.sleep(1)
    return {item.id for item, _ in await tool.catalog.trash.all()}


async def stays_until_closed(file, tool) -> None:
    assert await purge(tool) == {file.vdi}
    with pytest.raises(StillHeldError, match=f"in use on {file.mount.owner}"):
        await tool.catalog.trash.purge(file.vdi)
    assert await file.read(0, 1) == b"a"
    await close(file)
    assert not await purge(tool)


async def replace_disk_and_delete_now(tool) -> None:
    await tool.create("new.raw", 0o600, 0, 0)
    await tool.rename("new.raw", DISK, True)
    await tool.catalog.snapshots.delete(DISK, "night", keep_s=0)


async def rename_over(tool) -> None:
    await tool.snapshot((await tool.lookup(DISK)).id, "day")
    await tool.rename("v1@day.raw", SNAPSHOT, True)


DELETIONS = {
    "rm": lambda tool: tool.delete(SNAPSHOT),
    "mv": rename_over,
    "now": lambda tool: tool.catalog.snapshots.delete(DISK, "night", keep_s=0),
    "with_disk": lambda tool: tool.catalog.vdis.delete(DISK, keep_s=0, with_snapshots=True),
    "inherited": replace_disk_and_delete_now,
}


@slow
@gate_cases("rm", "with_disk")
@pytest.mark.parametrize("how", DELETIONS)
def test_a_deleted_snapshot_stays_until_it_is_closed(how) -> None:
    @on_two_hosts
    async def story(a, b, tool) -> None:
        file = await open_snapshot(a, tool)
        await file.lock(BACKING)
        await DELETIONS[how](tool)
        await stays_until_closed(file, tool)


@slow
def test_a_disk_that_is_read_without_a_lock_can_be_deleted_but_is_not_freed() -> None:
    @on_two_hosts
    async def story(a, b, tool) -> None:
        await close(await written(a))
        await close(await b.open(DISK, os.O_RDONLY))
        file = await b.open(DISK, os.O_RDONLY)
        assert not await tool.catalog.open_files.users_of(file.vdi)
        await trio.sleep(2 * BRIEF_READER_S)
        await file.lock(BACKING)
        await file.unlock(BACKING)
        await tool.catalog.vdis.delete(DISK, keep_s=0)
        await stays_until_closed(file, tool)


@in_soak
def test_a_disk_that_is_locked_only_after_its_deletion_stays() -> None:
    @on_two_hosts
    async def story(a, b, tool) -> None:
        await close(await written(a))
        file = await b.open(DISK, os.O_RDONLY)
        await tool.delete(DISK)
        await file.lock(BACKING)
        await stays_until_closed(file, tool)


@slow
@gate_cases("kill-0", "leave-25.0")
@pytest.mark.parametrize("after_s", [0, LATE_S])
@pytest.mark.parametrize("how", ["kill", "leave"])
def test_the_next_process_of_a_mount_keeps_the_snapshot_and_lets_it_go(how, after_s) -> None:
    @on_two_hosts
    async def story(a, b, tool) -> None:
        file = await open_snapshot(a, tool)
        await tool.delete(SNAPSHOT)
        await restart(a, how, after_s)
        if after_s:
            await a.call(lambda cluster: trio.sleep(0.1))
        await stays_until_closed(file, tool)


@in_soak
def test_a_snapshot_that_is_closed_while_its_mount_is_killed_is_let_go() -> None:
    @on_two_hosts
    async def story(a, b, tool) -> None:
        file = await open_snapshot(a, tool)
        await tool.delete(SNAPSHOT)
        a.world.etcd.is_down = True
        await close(file)
        a.kill()
        a.world.etcd.is_down = False
        await a.start()
        await a.call(lambda cluster: trio.sleep(0.1))
        assert not await purge(tool)


@in_soak
def test_a_snapshot_is_read_without_etcd_and_kept_afterwards() -> None:
    @on_two_hosts
    async def story(a, b, tool) -> None:
        file = await open_snapshot(a, tool)
        await tool.delete(SNAPSHOT)
        a.world.etcd.is_down = True
        await trio.sleep(LATE_S)
        assert await file.read(0, 1) == b"a"
        a.world.etcd.is_down = False
        await trio.sleep(5)
        await stays_until_closed(file, tool)


@slow
def test_a_snapshot_stays_for_each_host_but_not_for_a_dead_one() -> None:
    @on_two_hosts
    async def story(a, b, tool) -> None:
        here, there = await open_snapshot(a, tool), await b.open(SNAPSHOT, os.O_RDONLY)
        await tool.delete(SNAPSHOT)
        await close(here)
        assert await purge(tool) == {there.vdi}
        b.kill()
        await trio.sleep(LATE_S)
        assert not await purge(tool)


@slow
@pytest.mark.parametrize("is_trashed", [False, True])
def test_a_reader_that_comes_just_before_the_commit_is_seen(is_trashed) -> None:
    @on_two_hosts
    async def story(a, b, tool) -> None:
        file = await open_snapshot(a, tool)
        await close(file)
        open_files, opened = tool.catalog.open_files, []
        users_of = open_files.users_of

        async def look_and_be_overtaken(item):
            found = await users_of(item)
            if not opened:
                opened.append(
                    await b.ask(0, 0, lambda handles, _: handles.open(item, 0, again=True))
                )
            return found

        open_files.users_of = look_and_be_overtaken
        await tool.catalog.snapshots.delete(DISK, "night", keep_s=3600 if is_trashed else 0)
        assert await purge(tool) == {file.vdi}


@slow
@gate_cases("StoreFullError")
@pytest.mark.parametrize("refusal", [StoreFullError, DeniedError])
def test_a_reader_does_not_wait_for_an_etcd_that_refuses(refusal) -> None:
    @on_two_hosts
    async def story(a, b, tool) -> None:
        await close(await open_snapshot(a, tool))
        store, refused = a.world.clients[a.host.name], []

        async def refuse(txn, *_):
            if "/readers/" in repr(txn):
                refused.append(txn)
            raise refusal("no")

        store.commit = refuse
        with trio.fail_after(RETRY_S):
            file = await a.open(SNAPSHOT, os.O_RDONLY)
        await close(file)
        await trio.sleep(3 * RETRY_S)
        assert len(refused) == 1

        file = await a.open(SNAPSHOT, os.O_RDONLY)
        del store.commit
        await trio.sleep(2 * RETRY_S)
        assert await tool.catalog.open_files.users_of(file.vdi)


@slow
def test_a_record_with_an_unknown_outcome_is_withdrawn() -> None:
    @on_two_hosts
    async def story(a, b, tool) -> None:
        await close(await open_snapshot(a, tool))
        store = a.world.clients[a.host.name]

        async def lose_the_answer(txn, *_):
            del store.commit
            await store.commit(txn)
            raise OutcomeUnknownError("no answer")

        store.commit = lose_the_answer
        await close(file := await a.open(SNAPSHOT, os.O_RDONLY))
        assert await tool.catalog.open_files.users_of(file.vdi)
        await trio.sleep(2 * RETRY_S)
        assert not await tool.catalog.open_files.users_of(file.vdi)


@in_soak
def test_an_etcd_that_hangs_delays_only_the_first_of_many_snapshots() -> None:
    @on_two_hosts
    async def story(a, b, tool) -> None:
        await close(await written(a))
        for number in range(4):
            await tool.snapshot((await tool.lookup(DISK)).id, f"s{number}")
        a.world.clients[a.host.name].commit = lambda *_: trio.sleep_forever()
        with trio.fail_after(2 * ANNOUNCE_S):
            for number in range(4):
                await close(await a.open(f"v1@s{number}.raw", os.O_RDONLY))
