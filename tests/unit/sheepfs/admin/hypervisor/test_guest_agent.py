"""Freezing a guest, with a fake guest agent on a unix socket."""

from __future__ import annotations

import json
import os
import signal
import threading
from pathlib import Path

import pytest
import trio

from fakes.guest_agent import Answer, FakeAgent, running
from sheepfs.admin.hypervisor import guest_agent
from sheepfs.admin.hypervisor.guest_agent import GuestAgentError, frozen


async def silence(agent: FakeAgent, stream: trio.SocketStream) -> None:
    pass


async def death(agent: FakeAgent, stream: trio.SocketStream) -> None:
    await stream.aclose()


async def refusal(agent: FakeAgent, stream: trio.SocketStream) -> None:
    agent.frozen = False
    error = {"class": "GenericError", "desc": "failed to open /boot"}
    await stream.send_all(json.dumps({"error": error}).encode() + b"\n")


@pytest.fixture
def path(tmp_path: Path) -> Path:
    return tmp_path / "qga"


async def freeze(path: Path) -> None:
    async with frozen(str(path)):
        raise AssertionError("the block must not run")


async def test_the_guest_is_frozen_during_the_block_and_only_then(path: Path) -> None:
    async with running(path) as agent:
        async with frozen(str(path)) as state:
            assert agent.frozen
            assert state.file_systems == 2
        assert agent.commands == ["freeze", "thaw"]
        assert not state.thawed_early


async def test_what_an_earlier_client_left_unread_is_skipped(path: Path) -> None:
    async with running(path) as agent:
        agent.greeting = b'{"return": 7}\n{"ret\xff{"return": 12345}\n'
        async with frozen(str(path)):
            assert agent.frozen
        assert not agent.frozen


async def test_a_guest_that_thawed_by_itself_is_told(path: Path) -> None:
    async with running(path) as agent:
        async with frozen(str(path)) as state:
            agent.frozen = False
        assert state.thawed_early


async def test_an_error_in_the_block_thaws_and_comes_out(path: Path) -> None:
    async def fail() -> None:
        async with frozen(str(path)):
            raise ValueError("snapshot failed")

    async with running(path) as agent:
        with pytest.raises(ValueError, match="snapshot failed"):
            await fail()
        assert agent.commands == ["freeze", "thaw"]


async def test_a_cancelled_block_thaws(path: Path, autojump_clock) -> None:
    async with running(path) as agent:
        with trio.move_on_after(0.05) as scope:
            async with frozen(str(path)):
                await trio.sleep_forever()
        assert scope.cancelled_caught
        assert agent.commands == ["freeze", "thaw"]


async def test_a_cancelled_freeze_thaws(path: Path, autojump_clock) -> None:
    async with running(path) as agent:
        agent.misfortunes["freeze"] = silence
        with trio.move_on_after(0.05) as scope:
            await freeze(path)
        assert scope.cancelled_caught
        assert agent.commands == ["freeze", "thaw"]
        assert not agent.frozen


@pytest.mark.parametrize(
    ("misfortune", "what"),
    [(silence, "not frozen within"), (death, "closed the connection"), (refusal, "open /boot")],
)
async def test_a_freeze_whose_answer_is_lost_or_bad_is_taken_back(
    path: Path, misfortune: Answer, what: str, autojump_clock
) -> None:
    async with running(path) as agent:
        agent.misfortunes["freeze"] = misfortune
        with pytest.raises(GuestAgentError, match=what):
            await freeze(path)
        assert agent.commands == ["freeze", "thaw"]
        assert not agent.frozen


@pytest.mark.parametrize("misfortune", [death, refusal])
async def test_a_thaw_that_fails_is_tried_again(
    path: Path, misfortune: Answer, autojump_clock
) -> None:
    async with running(path) as agent:
        agent.misfortunes["thaw"] = misfortune
        async with frozen(str(path)):
            pass
        assert agent.commands == ["freeze", "thaw", "thaw"]


async def test_a_guest_that_cannot_be_thawed_is_said_loudly(path: Path, autojump_clock) -> None:
    async def run(agent: FakeAgent) -> None:
        async with frozen(str(path)):
            agent.silent = True

    async with running(path) as agent:
        with pytest.raises(GuestAgentError, match="MAY STILL BE FROZEN"):
            await run(agent)


@pytest.mark.parametrize("where", ["in the block", "while it waits"])
def test_ctrl_c_thaws(path: Path, where: str) -> None:
    async def main() -> None:
        async with running(path) as agent:
            agents.append(agent)
            async with frozen(str(path)):
                if where == "in the block":
                    signal.raise_signal(signal.SIGINT)
                threading.Timer(0.05, os.kill, (os.getpid(), signal.SIGINT)).start()
                await trio.sleep_forever()

    agents: list[FakeAgent] = []
    with pytest.raises(KeyboardInterrupt):
        trio.run(main)
    assert agents[0].commands == ["freeze", "thaw"]


async def test_nobody_listening_is_one_sentence(path: Path) -> None:
    with pytest.raises(GuestAgentError, match="no QEMU listens there"):
        await freeze(path)
    path.touch()
    with pytest.raises(GuestAgentError, match="no QEMU listens there"):
        await freeze(path)


async def test_an_agent_that_does_not_run_is_told_and_nothing_is_frozen(
    path: Path, autojump_clock
) -> None:
    async with running(path) as agent:
        agent.silent = True
        with pytest.raises(GuestAgentError, match="is qemu-guest-agent running"):
            await freeze(path)
        assert agent.commands == []


async def test_a_monitor_instead_of_an_agent_is_told(path: Path) -> None:
    async with running(path) as agent:
        agent.greeting = b'{"QMP": {"version": {}, "capabilities": []}}\r\n'
        agent.silent = True
        with pytest.raises(GuestAgentError, match="QEMU's monitor"):
            await freeze(path)


@pytest.mark.parametrize(
    ("sent", "told"),
    [
        pytest.param(b"nonsense\n", "not a guest agent's answer", id="text"),
        pytest.param(b"[]\n", "not a guest agent's answer", id="list"),
        pytest.param(b"[" * 100_000 + b"\n", "not a guest agent's answer", id="nested"),
        pytest.param(b" " * (2 << 20), "too long", id="endless"),
    ],
)
async def test_junk_instead_of_an_answer_is_told(path: Path, sent: bytes, told: str) -> None:
    async def junk(agent: FakeAgent, stream: trio.SocketStream) -> None:
        await stream.send_all(sent)

    async with running(path) as agent:
        agent.misfortunes["freeze"] = junk
        with pytest.raises(GuestAgentError, match=told):
            await freeze(path)
        assert not agent.frozen


def test_ctrl_c_during_a_thaw_that_fails_keeps_the_warning(monkeypatch: pytest.MonkeyPatch) -> None:
    signals = [signal.SIGINT]

    def connect(_: str) -> None:
        if signals:
            signal.raise_signal(signals.pop())
        raise GuestAgentError("gone")

    monkeypatch.setattr(guest_agent, "_connect", connect)
    monkeypatch.setattr(guest_agent, "THAW_S", 1.0)
    before = signal.signal(signal.SIGINT, signal.default_int_handler)
    try:
        with pytest.raises(KeyboardInterrupt, match="MAY STILL BE FROZEN"):
            trio.run(guest_agent._thaw_shielded, "agent", None)
    finally:
        signal.signal(signal.SIGINT, before)
