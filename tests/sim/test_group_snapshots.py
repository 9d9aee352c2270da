"""Snapshots of several VDIs as of one moment, while a virtual machine writes to all of them."""

from __future__ import annotations

import sys
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, nullcontext

import pytest
import trio

from e2e.soak import slow
from sheepfs.cluster.group_snapshots import Wanted
from sheepfs.cluster.holder_requests import RefusedByHolderError
from sheepfs.core.errors import OutcomeUnknownError, SheepError, UsageError
from sheepfs.runtime.callbacks import completion, read_bytes
from sheepfs.volume.together import Together
from sheepfs.volume.volume import Volume
from sim.stories import MIB, write
from sim.two_hosts import Two, tell_two

pytestmark = slow


GROUPS = 6


class Machine:
    """A VM that writes each number to its first disk, and only then to its second one."""

    def __init__(self, two: Two, second: Volume) -> None:
        self.two = two
        self.disks = (two.volume, second)
        self.number = 0

    async def run(self) -> None:
        while True:
            self.number += 1
            for disk in self.disks:
                await write(disk, 0, self.number.to_bytes(8, "little") * 512)
            if not self.number % 50:
                await completion(self.disks[0].flush)

    def group(self, tag: str) -> dict[int, Wanted]:
        return {disk.record.id: Wanted(tag) for disk in self.disks}

    async def numbers(self, tag: str) -> list[int]:
        """What the snapshots of a group have."""
        found = []
        for disk in self.disks:
            snapshot = await self.two.other.catalog.snapshots.get(disk.name, tag)
            async with self.two.other.opened(snapshot.record.id) as volume:
                found.append(int.from_bytes(await read_bytes(volume, 0, 8), "little"))
        return found


def tell_machine(story: Callable[[Machine], Awaitable[None]]) -> None:
    @asynccontextmanager
    async def second_disk(two: Two) -> AsyncIterator[Volume]:
        record = await two.one.catalog.vdis.create("v2.raw", 16 * MIB, 3)
        async with two.one.opened(record.id) as volume:
            assert isinstance(volume, Volume)
            await volume.attach()
            yield volume

    async def told(two: Two) -> None:
        async with second_disk(two) as second, trio.open_nursery() as nursery:
            machine = Machine(two, second)
            nursery.start_soon(machine.run)
            await story(machine)
            nursery.cancel_scope.cancel()

    tell_two(told)


async def take_groups(machine: Machine) -> None:
    """Take some from another host; of one moment, the second disk is at most one behind."""
    taken = []
    for number in range(GROUPS):
        tag = f"t{number}"
        await machine.two.other.snapshot_group(machine.group(tag))
        first, second = await machine.numbers(tag)
        assert first - second in (0, 1), "not of one moment"
        taken.append(first)
    assert taken == sorted(set(taken))


def test_snapshots_of_a_group_are_of_one_moment() -> None:
    tell_machine(take_groups)


@pytest.mark.planted
def test_snapshots_that_do_not_wait_for_each_other_are_found_out(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def go_on(together: Together) -> None:
        pass

    monkeypatch.setattr(Together, "meet", go_on)
    monkeypatch.setattr(sys.modules[__name__], "GROUPS", 100)  # It ends with the first one found.
    with pytest.raises(AssertionError, match="not of one moment"):
        tell_machine(take_groups)


def test_there_is_a_snapshot_of_each_or_of_none() -> None:
    async def story(machine: Machine) -> None:
        other = machine.two.other
        await other.snapshot(machine.disks[1].record.id, "taken")
        with pytest.raises(RefusedByHolderError, match="has a snapshot 'taken' already"):
            await other.snapshot_group(machine.group("taken"))
        assert [found.file for found in await other.catalog.snapshots.all()] == ["v2@taken.raw"]
        before = machine.number
        await trio.sleep(1)
        assert machine.number > before

    tell_machine(story)


def test_disks_of_different_hosts_have_no_moment_in_common() -> None:
    async def story(machine: Machine) -> None:
        other = machine.two.other
        record = await other.catalog.vdis.create("v3.raw", MIB, 3)
        async with other.opened(record.id) as volume:
            assert isinstance(volume, Volume)
            await volume.attach()
            group = {**machine.group("daily"), record.id: Wanted("daily")}
            for mount in (machine.two.one, other):
                with pytest.raises(SheepError, match="not in use by the same host"):
                    await mount.snapshot_group(group)
        assert await other.catalog.snapshots.all() == []
        free = await other.catalog.vdis.create("v4.raw", MIB, 3)
        group = {free.id: Wanted("daily"), **machine.group("daily")}
        made = await other.snapshot_group(group)
        assert [one.name for one in made] == ["v4@daily.raw", "v1@daily.raw", "v2@daily.raw"]
        with pytest.raises(UsageError, match="is a snapshot itself"):
            await other.snapshot_group({made[0].id: Wanted("x"), free.id: Wanted("x")})

    tell_machine(story)


def test_a_refused_group_gives_its_free_disks_back_clean() -> None:
    async def story(two: Two) -> None:
        records = two.other.catalog.vdis
        free = [(await records.create(f"d{n}.raw", MIB, 3)).id for n in range(3)]
        used = (await records.create("used.raw", MIB, 3)).id
        async with two.other.opened(used) as volume:
            await volume.attach()
            with pytest.raises(UsageError, match="not in use by the same host"):
                await two.one.snapshot_group(dict.fromkeys([two.vdi, *free, used], Wanted("x")))
            assert (await records.locks()).keys() == {two.vdi, used}
        for vdi in free:
            assert (await records.find(vdi))[1].clean

    tell_two(story)


@pytest.mark.parametrize("fault", ["lose_next_reply", "fail_next_commit"])
@pytest.mark.parametrize("for_good", [False, True])
def test_etcd_never_has_a_part_of_a_group(
    monkeypatch: pytest.MonkeyPatch, fault: str, for_good: bool
) -> None:
    async def story(two: Two) -> None:
        catalog, client = two.one.catalog, two.world.clients["mount"]
        vdis = [(await catalog.vdis.create(f"d{n}.raw", MIB, 3)).id for n in range(4)]
        group = dict.fromkeys([two.vdi, *vdis], Wanted("daily"))
        keys = {catalog.keys.snapshot(vdi, "daily") for vdi in group}
        counts = []
        client.server.listen(lambda _: counts.append(len(keys & client.server.keys.keys())))
        usual = client.commit

        async def commit(txn, *arguments):
            if any(change.key in keys for change in txn.changes):
                getattr(client, fault)(for_good=for_good)
            return await usual(txn, *arguments)

        monkeypatch.setattr(client, "commit", commit)
        with pytest.raises(OutcomeUnknownError) if for_good else nullcontext():
            await two.one.snapshot_group(group)
        await two.goes_on()
        assert set(counts) <= {0, len(group)}, "a kill at that revision leaves a part"
        assert counts[-1] == (0 if for_good and fault == "fail_next_commit" else len(group))

    tell_two(story)
