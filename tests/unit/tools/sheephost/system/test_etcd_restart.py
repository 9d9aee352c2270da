"""Etcd on a host restarts when nobody else's does, and the others can do without it."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import pytest
import trio

from fakes.machine import FakeMachine
from fakes.memory_etcd import FakeEtcd
from fakes.snapshot_taker import KEYS
from sheepfs.core.errors import TerminalError
from sheepfs.core.kv import Put, Transaction
from sheepfs.identity.credentials import Peer
from sheepfs.identity.roles import Role
from sheepfs.metadata.etcd_identity import EtcdMember
from sheephost.system.etcd_restart import EtcdRestart

HOSTS = ("10.0.0.1", "10.0.0.2", "10.0.0.3")


class Hosts(FakeMachine):
    """Three hosts, each with a member of etcd."""

    def __init__(self, root: Path) -> None:
        super().__init__(root)
        self.away: set[str] = set()
        self.restarted = 0

    async def members(self) -> list[EtcdMember]:
        return [EtcdMember(host, (host,), host not in self.away) for host in HOSTS]

    def run(self, *command: str) -> None:
        assert command == ("systemctl", "restart", "etcd")
        assert not self.away, "one after the other"
        self.restarted += 1

    async def do(self, host: str) -> None:
        store = FakeEtcd(self.server)
        cast(Any, store).members = self.members
        session = SimpleNamespace(store=store, keys=KEYS)
        me = Peer(f"node-{host}", Role.NODE, host, 0.0, (host, "127.0.0.1"))
        await EtcdRestart(self, cast(Any, session), me).do()


@pytest.fixture
def hosts(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Hosts:
    async def at_once(function: Callable[..., object], *arguments: object, **_) -> object:
        return function(*arguments)

    hosts = Hosts(tmp_path)
    # The clock would jump while a thread restarts etcd.
    monkeypatch.setattr("trio.to_thread.run_sync", at_once)
    return hosts


def restart_one_at_a_time(monkeypatch: pytest.MonkeyPatch, takes_s: float) -> None:
    """Have each turn take so long, and fail if there are two at once."""
    check, at_once = EtcdRestart._check_others, 0

    async def check_slowly(one: EtcdRestart) -> None:
        nonlocal at_once
        at_once += 1
        await trio.sleep(takes_s)
        assert at_once == 1
        at_once -= 1
        await check(one)

    monkeypatch.setattr(EtcdRestart, "_check_others", check_slowly)


async def test_members_restart_one_after_the_other(
    hosts: Hosts, monkeypatch: pytest.MonkeyPatch, autojump_clock: trio.testing.MockClock
) -> None:
    restart_one_at_a_time(monkeypatch, 1)
    async with trio.open_nursery() as nursery:
        for host in HOSTS:
            nursery.start_soon(hosts.do, host)
    assert hosts.restarted == len(HOSTS)


async def test_none_restarts_that_the_others_need(hosts: Hosts) -> None:
    hosts.away = {HOSTS[2]}
    with pytest.raises(TerminalError, match=HOSTS[2]):
        await hosts.do(HOSTS[0])
    assert not hosts.restarted


def test_only_an_etcd_that_goes_by_this_identity_is_restarted(machine, tmp_path: Path) -> None:
    assert not EtcdRestart.is_needed(machine, tmp_path)
    machine.write(machine.etcd_settings, f"ETCD_TRUSTED_CA_FILE={tmp_path}/authority.crt\n")
    assert EtcdRestart.is_needed(machine, tmp_path)
    assert not EtcdRestart.is_needed(machine, tmp_path / "other")


async def test_who_waits_long_for_his_turn_still_has_it_alone(
    hosts: Hosts, monkeypatch: pytest.MonkeyPatch, autojump_clock: trio.testing.MockClock
) -> None:
    """A host was killed when it restarted its etcd: its turn ends by itself."""
    store = FakeEtcd(hosts.server)
    lease = await store.grant(60)
    await store.commit(Transaction([], [Put(KEYS.etcd_restart, b"killed", lease)]))
    restart_one_at_a_time(monkeypatch, 40)
    await trio.sleep(0.7)
    async with trio.open_nursery() as nursery:
        for host in HOSTS[1:]:
            nursery.start_soon(hosts.do, host)
    assert hosts.restarted == 2
