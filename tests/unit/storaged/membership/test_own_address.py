"""The address that a daemon announces. No packet is sent: routes are only looked up."""

from __future__ import annotations

import socket
from collections.abc import Callable
from types import SimpleNamespace

import pytest
import trio
from trio.testing import MockClock

from fakes.memory_etcd import FakeEtcd
from sheepfs.core.clustermap import ClusterMap
from sheepfs.core.records import AliveRecord
from storaged.leader.liveness import Liveness
from storaged.membership import own_address
from storaged.membership.membership import Announcer
from storaged.membership.own_address import follow_address, listen_address, own_host
from unit.storaged.membership.announcing import (
    CLUSTER,
    KEYS,
    alive_record,
    put_config,
    until_announced,
)

NOT_OURS = "192.0.2.77"
"""Reserved for documentation (RFC 5737)."""


def test_the_address_is_that_of_the_route_to_etcd() -> None:
    assert own_host("0.0.0.0:7000", "127.0.0.1:2379") == "127.0.0.1"
    assert own_host("10.0.0.5:7000", "127.0.0.1:2379") == "10.0.0.5"


def test_etcd_at_an_ipv6_address_gives_an_ipv6_address() -> None:
    try:
        with socket.socket(socket.AF_INET6) as sock:
            sock.bind(("::1", 0))
    except OSError:
        pytest.skip("not applicable: this host has no IPv6")
    assert own_host("0.0.0.0:7000", "https://[::1]:2379") == "::1"


@pytest.mark.parametrize(
    ("listen", "host", "expected"),
    [
        ("0.0.0.0:7000", "fd00::1", "[::]:7000"),
        ("[::]:7000", "10.0.0.1", "0.0.0.0:7000"),
        ("0.0.0.0:7000", "10.0.0.1", "0.0.0.0:7000"),
        ("[::]:7000", "host1", "[::]:7000"),
        (":7000", "fd00::1", ":7000"),
        ("10.0.0.1:7000", "fd00::1", "10.0.0.1:7000"),
    ],
)
def test_everywhere_is_in_the_family_of_the_announced_address(
    listen: str, host: str, expected: str
) -> None:
    assert listen_address(listen, host) == expected


async def test_the_same_run_announces_another_address_when_its_own_is_gone(
    fake_etcd: FakeEtcd, monkeypatch: pytest.MonkeyPatch
) -> None:
    if not own_address._is_gone(NOT_OURS, socket.AF_INET):
        pytest.skip("not applicable: this host binds to any address")
    monkeypatch.setattr(own_address, "CHECK_EVERY_S", 0.01)
    put_config(fake_etcd)
    announcer = Announcer(fake_etcd, KEYS, CLUSTER, 1, f"tls://{NOT_OURS}:7000", "zone", 1.0)
    async with trio.open_nursery() as nursery:
        await nursery.start(announcer.run)
        before = await until_announced(fake_etcd)
        nursery.start_soon(follow_address, announcer, "127.0.0.1:2379")
        with trio.fail_after(60):
            while (after := await alive_record(fake_etcd, 1)) in (None, before):
                await trio.sleep(0.01)
        nursery.cancel_scope.cancel()
    assert (after.address, after.incarnation) == ("tls://127.0.0.1:7000", before.incarnation)


async def test_an_address_of_another_network_is_announced_only_until_the_first_is_back(
    monkeypatch: pytest.MonkeyPatch, autojump_clock: MockClock
) -> None:
    addresses = ["10.0.0.1", "192.168.0.1"]

    async def change_address(address: str) -> None:
        announcer.address = address

    async def in_place(function: Callable[..., str], *arguments: object, **_: object) -> str:
        return function(*arguments)

    async def announced_with(*now: str) -> str:
        addresses[:] = now
        await trio.sleep(3 * own_address.CHECK_EVERY_S)
        return announcer.address

    announcer = SimpleNamespace(address="10.0.0.1:7000", change_address=change_address)
    monkeypatch.setattr(own_address, "_is_gone", lambda host, _: host not in addresses)
    monkeypatch.setattr(own_address, "_towards", lambda *_: addresses[0])
    monkeypatch.setattr(trio.to_thread, "run_sync", in_place)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(follow_address, announcer, "10.0.0.2:2379")
        assert await announced_with("192.168.0.1", "10.0.0.1") == "10.0.0.1:7000"
        assert await announced_with("192.168.0.1") == "192.168.0.1:7000"
        assert await announced_with("10.0.0.1", "192.168.0.1") == "10.0.0.1:7000"
        nursery.cancel_scope.cancel()


async def test_a_run_is_not_over_because_another_one_took_its_former_address() -> None:
    async def ping(address: str, incarnation: int) -> bool:
        return address == "new:7000"

    liveness = Liveness(1, ping, heard=dict, has_company=lambda: True, on_news=lambda: None)
    liveness.watch([AliveRecord(2, 5, "old:7000", "zone", 1.0)])
    await liveness.ask_all()
    assert liveness.is_over((2, 5))
    liveness.watch([AliveRecord(2, 5, "new:7000", "zone", 1.0)])
    await liveness.ask_all()
    assert not liveness.unreachable(ClusterMap(0, CLUSTER))
