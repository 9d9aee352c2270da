"""A mount in use is not left to a process that could not attach its disks."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Iterator

import pytest
import trio
from trio.testing import wait_all_tasks_blocked

from fakes.waiting import wait_until
from sheepfs.core.errors import UnreachableError
from sheepfs.mount import keeper
from sheepfs.mount.handover import Handover, is_awaited
from sheepfs.runtime.journal import create_file


class Server:
    """The process that serves a mount, while etcd is away."""

    def __init__(self, journal: int) -> None:
        self.journal = journal
        self.has_etcd = self.has_left = False
        self.is_in_use = True
        self.probes = 0
        self.handover = Handover(self._probe)

    async def _probe(self) -> None:
        self.probes += 1
        if not self.has_etcd:
            raise UnreachableError("no etcd")

    async def run(self) -> None:
        await self.handover.wait(self.journal, lambda: self.is_in_use)
        self.has_left = True

    async def postpone(self, nursery: trio.Nursery) -> None:
        nursery.start_soon(self.run)
        self.handover.ask()
        await wait_until(lambda: self.probes)
        await wait_all_tasks_blocked()
        assert not self.has_left


@pytest.fixture
def server() -> Iterator[Server]:
    journal = create_file()
    assert keeper.become_server(journal, wait=False)
    yield Server(journal)
    os.close(journal)


async def test_a_mount_that_nobody_uses_is_left_without_etcd(server: Server) -> None:
    server.is_in_use = False
    server.handover.ask()
    await server.run()
    assert not server.probes


async def test_once_etcd_is_back_it_leaves_when_asked_again(
    server: Server, nursery: trio.Nursery
) -> None:
    await server.postpone(nursery)
    server.has_etcd = True
    server.handover.ask()
    await wait_until(lambda: server.has_left)
    assert server.probes == 2


async def test_it_leaves_to_a_process_that_has_reached_etcd_at_another_address(
    server: Server, nursery: trio.Nursery
) -> None:
    await server.postpone(nursery)
    assert not is_awaited(server.journal)
    code = f"import fcntl; fcntl.lockf({server.journal}, fcntl.LOCK_EX)"
    with subprocess.Popen([sys.executable, "-c", code], pass_fds=[server.journal]) as successor:
        try:
            await wait_until(lambda: server.has_left, 60)
        finally:
            successor.kill()
