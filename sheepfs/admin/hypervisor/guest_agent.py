"""Freezing a guest's file systems for a snapshot, through QEMU's guest agent.

Start QEMU with the agent's own socket, and qemu-guest-agent inside the guest:

    -chardev socket,path=/run/vm1.qga,server=on,wait=off,id=qga0
    -device virtio-serial
    -device virtserialport,chardev=qga0,name=org.qemu.guest_agent.0

Always holds:
- Every freeze is followed by a thaw, even after an error, a cancellation, Ctrl-C, a lost reply or a
  broken connection. The thaw is retried for `THAW_S`; then its failure is reported prominently.
Source: QEMU, qga/qapi-schema.json and docs/interop/qemu-ga.rst (guest-sync-delimited).
"""

from __future__ import annotations

import secrets
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass

import trio

from sheepfs.admin.hypervisor.qmp import JsonSocket
from sheepfs.core.errors import SheepError
from sheepfs.runtime.tasks import plain_errors

SYNC_S = 5.0
"""Timeout for the agent's first answer."""
FREEZE_S = 30.0
"""Timeout for the freeze: the guest writes out its caches first."""
THAW_S = 30.0
_RETRY_S = 0.5
_DELIMITER = b"\xff"


class GuestAgentError(SheepError):
    """The guest cannot be frozen (or thawed); the text says why."""


@dataclass(slots=True)
class Frozen:
    """A frozen guest."""

    file_systems: int
    thawed_early: bool = False
    """Set after the block: the guest had already thawed by itself, so the freeze was useless."""


class _Agent(JsonSocket):
    """One connection to the agent."""

    _peer, _error, _most_bytes = "guest agent", GuestAgentError, 1 << 20

    async def sync(self) -> None:
        """Synchronize: skip whatever an earlier client left unread or half-written."""
        number = secrets.randbits(31)
        request = {"execute": "guest-sync-delimited", "arguments": {"id": number}}
        # The leading delimiter makes the agent discard an earlier client's partial request.
        await self._send(request, _DELIMITER)
        while b'"QMP"' not in (line := await self._line()):
            _, delimiter, answer = line.rpartition(_DELIMITER)
            if delimiter and self._decode(answer).get("return") == number:
                return
        raise GuestAgentError(
            f"{self._path} is QEMU's monitor (QMP); the guest agent's own socket is"
            " needed: start QEMU with -chardev socket,path=...,server=on,wait=off,id=qga0"
            " -device virtio-serial -device virtserialport,chardev=qga0,name=org.qemu.guest_agent.0"
        )

    async def is_frozen(self) -> bool:
        """Return whether the guest says that its file systems are frozen."""
        await self._send({"execute": "guest-fsfreeze-status"})
        return self._decode(await self._line()).get("return") == "frozen"

    async def execute(self, command: str) -> int:
        """Run a command that returns a number. Raises GuestAgentError."""
        await self._send({"execute": command})
        answer = self._decode(await self._line())
        if "error" in answer:
            error = answer["error"]
            reason = error.get("desc", error) if isinstance(error, dict) else error
            raise GuestAgentError(f"{self._path}: the guest refused {command}: {reason}")
        result = answer.get("return")
        if not isinstance(result, int):
            raise GuestAgentError(f"{self._path}: {command} returned {result!r}, no number")
        return result


@asynccontextmanager
async def _connect(path: str) -> AsyncIterator[_Agent]:
    """Connect and synchronize with the agent. Raises GuestAgentError."""
    try:
        stream = await trio.open_unix_socket(path)
    except OSError as error:
        raise GuestAgentError(
            f"{path}: no QEMU listens there: {error.strerror or error}"
        ) from error
    async with stream:
        agent = _Agent(stream, path)
        with trio.move_on_after(SYNC_S) as scope:
            await agent.sync()
        if scope.cancelled_caught:
            raise GuestAgentError(
                f"{path}: no answer within {SYNC_S:g} s: is qemu-guest-agent running in the"
                " guest (and no other program connected to the socket)?"
            )
        yield agent


@asynccontextmanager
async def frozen(path: str) -> AsyncIterator[Frozen]:
    """Keep a guest's file systems frozen while the block runs.

    Args:
        path: unix socket of the guest agent's chardev.

    Raises:
        GuestAgentError: not frozen (the block does not run), or possibly not thawed.

    Cancellation: the guest is thawed first; that takes up to `THAW_S`.
    """
    sent = False
    try:
        async with _connect(path) as agent:
            with trio.move_on_after(FREEZE_S) as scope:
                sent = True
                state = Frozen(await agent.execute("guest-fsfreeze-freeze"))
        if scope.cancelled_caught:
            raise GuestAgentError(f"{path}: the guest was not frozen within {FREEZE_S:g} s")
        # Disconnected meanwhile: QEMU serves one client at a time, and the thaw reconnects anyway.
        yield state
    except BaseException as error:
        if sent:
            await _thaw_shielded(path, error)
        raise
    else:
        thawed = await _thaw_shielded(path, None)
        state.thawed_early = bool(state.file_systems) and not thawed


async def ping(path: str) -> None:
    """Raise GuestAgentError unless the agent answers, and the guest is not frozen.

    Proxmox VE shares the socket, and a thaw from here would end the freeze of its backup.
    """
    async with _connect(path) as agent:
        with trio.move_on_after(SYNC_S) as scope:
            is_frozen = await agent.is_frozen()
    if scope.cancelled_caught:
        raise GuestAgentError(f"{path}: no answer within {SYNC_S:g} s")
    if is_frozen:
        raise GuestAgentError(f"{path}: another program has frozen the guest")


async def thaw(path: str) -> None:
    """Thaw a guest that another process has frozen, if its QEMU still runs (GuestAgentError)."""
    try:
        await (await trio.open_unix_socket(path)).aclose()
    except (FileNotFoundError, ConnectionRefusedError):
        return
    except OSError:
        pass  # The thaw reports it.
    await _thaw_shielded(path, None)


async def _thaw_shielded(path: str, because: BaseException | None) -> int:
    """Thaw in a shielded task: Ctrl-C is then raised only in the main task, afterwards."""
    results: list[int | GuestAgentError] = []
    try:
        with plain_errors():
            async with trio.open_nursery() as nursery:
                nursery.start_soon(_thaw, path, results)
    except KeyboardInterrupt as interrupt:
        if results and isinstance(results[0], GuestAgentError):
            interrupt.add_note(str(results[0]))
        raise
    result = results[0]
    if isinstance(result, GuestAgentError):
        if because is None:
            raise result
        because.add_note(str(result))
        return 0
    return result


@trio.lowlevel.enable_ki_protection
async def _thaw(path: str, results: list[int | GuestAgentError]) -> None:
    problem: GuestAgentError | None = None
    with trio.CancelScope(shield=True):
        with trio.move_on_after(THAW_S):
            while True:
                try:
                    async with _connect(path) as agent:
                        results.append(await agent.execute("guest-fsfreeze-thaw"))
                    return
                except GuestAgentError as error:
                    problem = error
                await trio.sleep(_RETRY_S)
        results.append(
            GuestAgentError(
                f"THE GUEST MAY STILL BE FROZEN: {problem or f'{path}: no answer to the thaw'};"
                " thaw it with: virsh domfsthaw, or fsfreeze -u in the guest, or reset it"
            )
        )
