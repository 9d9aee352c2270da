"""`sheepctl host linger`; whole hosts shut down in tests/e2e/test_three_hosts.py."""

from __future__ import annotations

from argparse import Namespace
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from types import SimpleNamespace
from typing import Any

import pytest
import trio
from trio.testing import MockClock

from fakes.memory_etcd import FakeEtcd
from fakes.snapshot_taker import KEYS, put
from sheepctl.analysis.hosts import Host
from sheepctl.commands import host_linger
from sheepfs.core.errors import UnreachableError, UsageError
from sheepfs.core.records import LockRecord
from sheepfs.metadata.etcd_identity import EtcdMember

HOSTS = [Host(f"host{n}", f"10.0.0.{n}", (), True) for n in (1, 2, 3)]


class Site:
    """Three members of etcd and a disk in use, as host1 sees them."""

    def __init__(self, store: FakeEtcd) -> None:
        self.store, self.keys = store, KEYS
        self.catalog = SimpleNamespace(vdis=self)
        self.held = {1: LockRecord(1, 1, "host3:1:/mnt")}
        self.answers = True

    async def cluster_map(self) -> Any:
        if not self.answers:
            raise UnreachableError("no answer")
        return SimpleNamespace(pools={3: None}, nodes={})

    async def statuses(self, _: Any) -> dict[int, Any]:
        return {}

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
def site(fake_etcd: FakeEtcd, monkeypatch: pytest.MonkeyPatch) -> Site:
    made = Site(fake_etcd)

    @asynccontextmanager
    async def open_session(_: Namespace) -> AsyncIterator[Site]:
        yield made

    async def hosts_with(*_: Any, **__: Any) -> list[Host]:
        return HOSTS

    monkeypatch.setattr(fake_etcd, "members", made.members, raising=False)
    monkeypatch.setattr(host_linger, "open_session", open_session)
    monkeypatch.setattr(host_linger, "hosts_with", hosts_with)
    monkeypatch.setattr(host_linger, "without", lambda *_: SimpleNamespace(stopped={}))
    monkeypatch.setattr(host_linger, "own_address", lambda hosts: hosts == ["10.0.0.1"])
    return made


async def linger(length: str = "5m") -> tuple[int, int]:
    """Return the exit code, and the seconds on the simulated clock."""
    start = trio.current_time()
    code = await host_linger.host_linger(Namespace(length=length, json=False))
    return code, round(trio.current_time() - start)


async def test_the_first_host_goes_at_once_and_says_so(
    site: Site, autojump_clock: MockClock
) -> None:
    assert await linger() == (0, 0)
    assert await site.store.get(KEYS.stopping + "10.0.0.1")


async def test_the_second_one_waits_for_a_bounded_time(
    site: Site, autojump_clock: MockClock
) -> None:
    await site.announce("10.0.0.2")
    assert await linger("2m") == (1, 120)


async def test_it_goes_when_the_disks_are_closed(site: Site, autojump_clock: MockClock) -> None:
    async def close() -> None:
        await trio.sleep(100)
        site.held = {}

    await site.announce("10.0.0.2")
    async with trio.open_nursery() as nursery:
        nursery.start_soon(close)
        code, waited_s = await linger()
    assert code == 0
    assert 100 <= waited_s < 110


async def test_without_etcd_it_gives_up_early(site: Site, autojump_clock: MockClock) -> None:
    site.answers = False
    start = trio.current_time()
    with pytest.raises(UnreachableError, match="etcd does not answer"):
        await linger()
    assert trio.current_time() - start == pytest.approx(host_linger.WITHOUT_ETCD_S)


async def test_no_wait_is_longer_than_systemd_allows(site: Site, autojump_clock: MockClock) -> None:
    with pytest.raises(UsageError, match="15m"):
        await linger("1h")
