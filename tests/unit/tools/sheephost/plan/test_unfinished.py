"""The record of a procedure outlives its command, and health tells of it."""

import socket
from contextlib import nullcontext
from pathlib import Path

import pytest
import trio

from fakes.machine import FakeOperator
from fakes.snapshot_taker import KEYS
from sheepfs.admin.base.session import Session
from sheepfs.admin.health.health import get_health
from sheepfs.core.errors import TerminalError, UsageError
from sheepfs.core.kv import Put, Transaction
from sheepfs.core.records import ClusterConfig
from sheepfs.metadata.catalog import Catalog
from sheepfs.metadata.store import StoreFullError
from sheepfs.metadata.work_records import WorkRecord
from sheephost.machine.machine import Machine
from sheephost.plan import unfinished
from sheephost.plan.guard import recording_if_possible
from sheephost.plan.unfinished import forget, record_on, recorded
from sheephost.system.restart_turn import Turn

HOST = socket.gethostname()
A_DAY_S = 86400


@pytest.fixture
def session(fake_etcd):
    return Session.over(Catalog(fake_etcd, KEYS), ClusterConfig("ab" * 16))


async def told(session):
    health = await get_health(session)
    return [each.line for each in health.findings if each.code == "work-unfinished"]


def replacing(session):
    return recorded(
        Machine(Path("/nonexistent")), session, "drive replace", [3, "/dev/my drive"], "node 3"
    )


async def test_work_that_runs_or_has_succeeded_is_no_finding(session, autojump_clock):
    async with replacing(session):
        await trio.sleep(10 * unfinished.LEASE_S)
        assert not await told(session)
        assert not await forget(session, subjects=["node 3"])
    assert not (await session.store.list(KEYS.reserved))[0]


@pytest.mark.parametrize(
    ("error", "why"),
    [(TerminalError("no room"), "no room"), (KeyError("x"), "KeyError"), (SystemExit(), "interr")],
)
async def test_a_failure_is_a_finding_until_the_same_command_succeeds(
    session, autojump_clock, error, why
):
    with pytest.raises(type(error)):
        async with replacing(session):
            raise error
    await trio.sleep(A_DAY_S)
    (line,) = await told(session)
    assert why in line
    assert f"run `sheepctl drive replace 3 '/dev/my drive'` on {HOST}" in line
    async with replacing(session) as work:
        assert work.is_resumed
        assert not await told(session)
    assert not await told(session)


async def test_a_killed_command_keeps_the_turn_for_good_and_is_a_finding(session, autojump_clock):
    assert await Turn(session, "host1", "a").take(["etcd.service"])
    assert not await told(session)
    await trio.sleep(A_DAY_S)
    (line,) = await told(session)
    assert "no longer runs: run `sheepctl host restart` on host1" in line
    assert not await Turn(session, "host2", "b").take()
    assert not await forget(session, host="host2")
    assert await forget(session, host="host1")
    assert await Turn(session, "host2", "b").take()


async def test_a_command_that_has_lost_its_lease_takes_another(session, autojump_clock):
    async with replacing(session):
        (running,), _ = await session.store.list(KEYS.running_work)
        await session.store.revoke(running.lease)
        assert await told(session)
        await trio.sleep(2 * unfinished.RENEW_S)
        assert not await told(session)


@pytest.mark.parametrize("failure", ["", "no room"])
async def test_the_leased_turn_of_an_older_release_is_a_finding_only_after_a_failure(
    session, autojump_clock, failure
):
    record = WorkRecord("host1", failure=failure).encode()
    put = Put(KEYS.restart_turn, record, await session.store.grant(3600))
    await session.store.commit(Transaction((), [put]))
    assert len(await told(session)) == bool(failure)


@pytest.mark.parametrize("is_begun", [False, True])
@pytest.mark.parametrize("error", [StoreFullError("full"), UsageError("denied"), None])
async def test_a_command_for_emergencies_does_without_its_record(
    session, autojump_clock, error, is_begun
):
    async def refuse(*_):
        if error:
            raise error
        await trio.sleep_forever()

    class Host(Machine):
        def open_session(self, where):
            return nullcontext(session)

    if not is_begun:
        session.store.commit = refuse
    host, record = Host(Path("/nonexistent")), record_on(HOST, "join")
    with trio.fail_after(2 * unfinished.LAST_WORD_S):
        async with recording_if_possible(host, FakeOperator(), None, record):
            session.store.commit = refuse
    await trio.sleep(2 * unfinished.LEASE_S)
    assert len(await told(session)) == is_begun


def test_an_operator_dismisses_work_that_cannot_be_finished(sheepctl):
    sheepctl.put(KEYS.restart_turn, WorkRecord("renamed").encode())
    assert "no unfinished work" in sheepctl.bad(1, "host dismiss other")
    assert KEYS.restart_turn in sheepctl.server.keys
    done = sheepctl("host dismiss renamed --json")
    assert done.json == {"host": "renamed", "dismissed": ["sheepctl host restart"]}
    assert KEYS.restart_turn not in sheepctl.server.keys
