"""QEMU's monitor protocol (QMP): one connection, one command at a time.

Always holds:
- Replies are matched to commands by id, so the reply to an interrupted command is skipped.
Source: QEMU, docs/interop/qmp-spec.rst.
"""

from __future__ import annotations

import json
from collections import deque
from collections.abc import AsyncIterator, Iterator, Mapping
from contextlib import asynccontextmanager, contextmanager, suppress
from pathlib import Path
from typing import Any

import trio

from sheepfs.core.errors import RetryableError, SheepError

ANSWER_S = 5.0
EVENT_S = 5.0
MOST_BYTES = 16 << 20
"""Largest message; a peer that sends more is not a monitor."""
KEPT_EVENTS = 100
_CLOSED = (trio.BrokenResourceError, trio.ClosedResourceError)


class MonitorError(RetryableError):
    """No QEMU is at the other end any more."""


class SilentError(MonitorError):
    """QEMU does not answer: it hangs, or another program uses its monitor."""


class QemuError(SheepError):
    """QEMU refuses a command, for the reason in the message."""


class JsonSocket:
    """One JSON object per line, as the monitor and the guest agent speak. Raises only `_error`."""

    _peer: str
    _error: type[SheepError]
    _most_bytes: int

    def __init__(self, stream: trio.SocketStream, path: Path | str) -> None:
        self._stream = stream
        self._path = path
        self._buffer = bytearray()

    async def _send(self, request: dict[str, Any], prefix: bytes = b"") -> None:
        try:
            await self._stream.send_all(prefix + json.dumps(request).encode() + b"\n")
        except _CLOSED as error:
            raise self._error(f"{self._path}: QEMU closed the connection") from error

    async def _line(self) -> bytes:
        with suppress(*_CLOSED):
            while b"\n" not in self._buffer and (data := await self._stream.receive_some()):
                if len(self._buffer) > self._most_bytes:
                    raise self._error(f"{self._path}: the answer is too long")
                self._buffer += data
        line, end, self._buffer = self._buffer.partition(b"\n")
        if not end:
            raise self._error(f"{self._path}: QEMU closed the connection")
        return bytes(line)

    def _decode(self, line: bytes) -> dict[str, Any]:
        with suppress(ValueError, RecursionError):
            if isinstance(message := json.loads(line), dict):
                return message
        raise self._error(f"{self._path}: not a {self._peer}'s answer: {line[:80]!r}")


class Monitor(JsonSocket):
    """A connection to a QEMU. Not for two tasks at a time."""

    _peer, _error, _most_bytes = "QEMU monitor", MonitorError, MOST_BYTES

    def __init__(self, stream: trio.SocketStream, path: Path) -> None:
        super().__init__(stream, path)
        self._number = 0
        self._events: deque[Mapping[str, Any]] = deque(maxlen=KEPT_EVENTS)

    async def start(self) -> None:
        """Read the greeting and negotiate capabilities. Raises MonitorError."""
        with self._within(ANSWER_S):
            greeting = await self._receive()
        if "QMP" not in greeting:
            raise MonitorError(f"{self._path} is not a QEMU monitor (QMP)")
        await self.execute("qmp_capabilities")

    async def execute(self, command: str, arguments: Mapping[str, Any] | None = None) -> Any:
        """Run a command and return its result.

        Raises:
            QemuError: QEMU refuses it.
            MonitorError: QEMU has exited or is silent for `ANSWER_S`; the outcome is unknown.
        """
        self._number += 1
        self._events.clear()
        with self._within(ANSWER_S):
            await self._send({"execute": command, "arguments": arguments or {}, "id": self._number})
            while (answer := await self._receive()).get("id") != self._number:
                pass
        if "error" in answer:
            raise QemuError(str(answer["error"].get("desc")))
        return answer.get("return")

    async def event(self, name: str, value: str) -> bool:
        """Wait up to `EVENT_S` for an event with this value, since the last command began.

        Raises: MonitorError.
        """

        def is_it(event: Mapping[str, Any]) -> bool:
            return event["event"] == name and value in event.get("data", {}).values()

        try:
            with self._within(EVENT_S):
                while not any(map(is_it, self._events)):
                    await self._receive()
        except SilentError:
            return False
        return True

    @contextmanager
    def _within(self, seconds: float) -> Iterator[None]:
        """Turn a timeout into SilentError."""
        try:
            with trio.fail_after(seconds):
                yield
        except trio.TooSlowError as error:
            raise _silent(self._path) from error

    async def _receive(self) -> dict[str, Any]:
        """Return the next message; events are kept, too. Raises MonitorError."""
        message = self._decode(await self._line())
        if "event" in message:
            self._events.append(message)
        return message


@asynccontextmanager
async def connected(path: Path) -> AsyncIterator[Monitor]:
    """Connect to the monitor at a unix socket. Raises MonitorError."""
    try:
        stream = await trio.open_unix_socket(path)
    except BlockingIOError as error:  # The backlog is full, partly of our earlier attempts.
        raise _silent(path) from error
    except OSError as error:
        raise MonitorError(f"no QEMU listens at {path}: {error.strerror or error}") from error
    async with stream:
        monitor = Monitor(stream, path)
        await monitor.start()
        yield monitor


def _silent(path: Path | str) -> SilentError:
    return SilentError(
        f"the QEMU of {path} does not answer: it hangs, or another program is connected"
    )
