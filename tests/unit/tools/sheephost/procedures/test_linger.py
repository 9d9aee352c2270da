"""`sheepctl host linger` and `await-locks`; whole hosts are in tests/e2e/test_three_hosts.py."""

from __future__ import annotations

import shlex
import subprocess
from argparse import Namespace
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest
import trio
from trio.testing import MockClock

from fakes.memory_etcd import FakeEtcd
from fakes.snapshot_taker import KEYS, put
from harness.paths import REPOSITORY
from sheepctl.commands import host_linger, host_locks
from sheepfs.admin.nodes.host_states import Host
from sheepfs.core.clustermap import ClusterMap, Node, NodeState, PlacementGroup
from sheepfs.core.errors import UnreachableError, UsageError
from sheepfs.core.records import LockRecord
from sheepfs.metadata.catalog import Catalog
from sheepfs.metadata.etcd_identity import EtcdMember
from sheephost.procedures import linger as procedure

HOSTS = [Host(f"host{n}", f"10.0.0.{n}", (), True) for n in (1, 2, 3)]
NODES = {n: Node(n, NodeState.ACTIVE, f"10.0.0.{n}:7000", n, f"host{n}", 1.0) for n in (1, 2, 3)}


class Site:
    """Three members of etcd and a disk in use, as host1 sees them."""

    def __init__(self, store: FakeEtcd, machine) -> None:
        self.arguments = {"etcd": "etcd:2379", "cluster": "test", "json": False, "machine": machine}
        self.store, self.keys = store, KEYS
        self.catalog = Catalog(store, KEYS)
        self.catalog.vdis = self
        self.held = {1: LockRecord(1, 1, "host3:1:/mnt")}
        self.answers = True

    async def cluster_map(self) -> Any:
        if not self.answers:
            raise UnreachableError("no answer")
        return ClusterMap(1, "c" * 32, NODES, {3: (PlacementGroup(1, (1, 2, 3)),)})

    async def statuses(self, _: Any) -> dict[int, Any]:
        return {n: {"incarnation": n} for n in NODES}

    async def members(self) -> list[EtcdMember]:
        return [EtcdMember(host.name, (host.address,), True) for host in HOSTS]

    async def locks(self) -> dict[int, LockRecord]:
        return self.held

    async def pools_of(self, _: int) -> set[int]:
        return {3}

    async def find(self, _: int) -> tuple[str]:
        return ("vm1.raw",)

    async def announce(self, address: str) -> None:
        await put(self.store, KEYS.stopping + address, address.encode())


@pytest.fixture
def site(fake_etcd: FakeEtcd, machine) -> Site:
    made = Site(fake_etcd, machine)

    @asynccontextmanager
    async def open_session(_: Namespace) -> AsyncIterator[Site]:
        yield made

    fake_etcd.members, machine.open_session = made.members, open_session
    return made


async def linger(site: Site, length: str = "5m") -> tuple[int, int]:
    """Return the exit code, and the seconds on the simulated clock."""
    start = trio.current_time()
    code = await host_linger.host_linger(Namespace(length=length, **site.arguments))
    return code, round(trio.current_time() - start)


async def test_the_first_host_goes_at_once_and_says_so(
    site: Site, autojump_clock: MockClock
) -> None:
    assert await linger(site) == (0, 0)
    assert await site.store.get(KEYS.stopping + "10.0.0.1")


async def test_the_second_one_waits_for_a_bounded_time(
    site: Site, autojump_clock: MockClock
) -> None:
    await site.announce("10.0.0.2")
    assert await linger(site, "2m") == (1, 120)


async def test_it_goes_when_the_disks_are_closed(site: Site, autojump_clock: MockClock) -> None:
    async def close() -> None:
        await trio.sleep(100)
        site.held = {}

    await site.announce("10.0.0.2")
    async with trio.open_nursery() as nursery:
        nursery.start_soon(close)
        code, waited_s = await linger(site)
    assert code == 0
    assert 100 <= waited_s < 110


async def test_without_etcd_it_gives_up_early(site: Site, autojump_clock: MockClock) -> None:
    site.answers = False
    start = trio.current_time()
    with pytest.raises(UnreachableError, match="etcd does not answer"):
        await linger(site)
    assert trio.current_time() - start == pytest.approx(procedure.WITHOUT_ETCD_S)


async def test_no_wait_is_longer_than_systemd_allows(site: Site, autojump_clock: MockClock) -> None:
    with pytest.raises(UsageError, match="15m"):
        await linger(site, "1h")


@pytest.mark.parametrize(
    ("state", "code", "calls"),
    [
        ("running", 0, []),
        ("stopping", 1, ["host linger --for 1h"]),
        ("stopping", 2, ["host linger --for 1h", "host linger"]),
    ],
)
def test_the_unit_waits_at_shutdown_only_and_despite_wrong_options(
    tmp_path: Path, state: str, code: int, calls: list[str]
) -> None:
    for name, script in (("systemctl", f"echo {state}"), ("sheepctl", f'echo "$*"; exit {code}')):
        (tmp_path / name).write_text(f"#!/bin/sh\n{script}\n")
        (tmp_path / name).chmod(0o755)
    unit = (REPOSITORY / "systemd/sheepfs-linger.service").read_text()
    line = unit.partition("\nExecStop=")[2].partition("\n")[0].replace("$$", "$")
    line = line.replace("/opt/sheepfs/.venv/bin/", "").replace("$LINGER_OPTIONS", "--for 1h")
    done = subprocess.run(
        shlex.split(line), env={"PATH": str(tmp_path)}, capture_output=True, text=True
    )
    assert (done.returncode, done.stdout.splitlines()) == (code, calls)


async def test_the_locks_of_a_former_mount_are_awaited_under_any_name_of_its_path(
    site: Site, tmp_path: Path, autojump_clock: MockClock
) -> None:
    (tmp_path / "link").symlink_to(tmp_path / "mnt")
    arguments = Namespace(mount=tmp_path / "link", **site.arguments)
    assert await host_locks.host_await_locks(arguments) == 0
    site.held[2] = LockRecord(2, 1, f"host1:1:{tmp_path}/mnt")
    assert await host_locks.host_await_locks(arguments) == 1
