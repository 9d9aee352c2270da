"""The mount's table of open files, on a cluster in memory."""

from __future__ import annotations

import os

import pytest
import trio
from trio.testing import MockClock

from fakes.memory_backend import MemoryCluster, memory_namespace
from sheepfs.core.errors import (
    FencedError,
    OutcomeUnknownError,
    ProtocolError,
    SheepError,
    UnreachableError,
    VdiNotFoundError,
)
from sheepfs.mount.handles import Handles
from sheepfs.runtime.journal import Journal


@pytest.mark.parametrize(
    ("error", "is_lost"),
    [
        (UnreachableError("a node does not answer"), False),
        (OutcomeUnknownError("etcd took a change and did not answer"), False),
        (ProtocolError("what etcd has cannot be read"), False),
        (FencedError("taken over by another holder"), True),
        (VdiNotFoundError("deleted for good"), True),
    ],
    ids=lambda value: type(value).__name__ if isinstance(value, SheepError) else "",
)
async def test_a_program_loses_its_file_only_if_the_vdi_is_lost(
    nursery: trio.Nursery,
    autojump_clock: MockClock,
    monkeypatch: pytest.MonkeyPatch,
    error: SheepError,
    is_lost: bool,
) -> None:
    async with memory_namespace(MemoryCluster(), asynchronous=True) as namespace:
        vdi = (await namespace.create("vm.raw", 0o600, os.getuid(), os.getgid())).id
        handles = Handles(namespace, nursery, Journal())
        handle = await handles.open(vdi, os.O_RDWR)
        attach, errors = handle.node.volume.attach, [error, error]

        async def fail_twice() -> None:
            if errors:
                raise errors.pop()
            await attach()

        monkeypatch.setattr(handle.node.volume, "attach", fail_twice)
        await handles.go_on(vdi)
        assert (handle.fh not in handles.by_fh) == is_lost
        assert handle.node.attached != is_lost
        await handles.shut_down()


async def test_the_next_process_reopens_all_files_in_one_round_trip(nursery, autojump_clock):
    async with memory_namespace(MemoryCluster(), asynchronous=True) as namespace:
        journal, open_volume = Journal(), namespace.open
        former = Handles(namespace, nursery, journal)
        for number in range(5):
            vdi = (await namespace.create(f"vm{number}.raw", 0o600, 0, 0)).id
            for flags in (os.O_RDWR, os.O_RDONLY):
                former.opened((await former.open(vdi, flags)).fh, 0)

        async def open_after_a_round_trip(vdi, again):
            await trio.sleep(100)
            return await open_volume(vdi, again=again)

        namespace.open = open_after_a_round_trip
        handles = Handles(namespace, nursery, journal)
        with trio.fail_after(150):
            await handles.restore()
        assert handles.by_fh.keys() == former.by_fh.keys()
        assert [node.handles for node in handles.nodes.values()] == [2] * 5
