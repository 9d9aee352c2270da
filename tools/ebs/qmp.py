"""QEMU's monitor protocol (QMP): one connection, one command at a time.

Always holds:
- Replies are matched to commands by id, so the reply to an interrupted command is skipped.
Source: QEMU, docs/interop/qmp-spec.rst.
"""

from __future__ import annotations

import json
from collections import deque
from collections.abc import AsyncIterator, Iterator, Mapping
from contextlib import asynccontextmanager, contextmanager
from pathlib import Path
from typing import Any

import trio

from sheepfs.core.errors import RetryableError, SheepError

ANSWER_S = 5.0
EVENT_S = 5.0
MOST_BYTES = 16 << 20
"""Largest message; a peer that sends more is not a monitor."""
KEPT_EVENTS = 100


class MonitorError(RetryableError):
    """No QEMU is at the other end any more."""


class SilentError(MonitorError):
    """QEMU does not answer: it hangs, or another program uses its monitor."""


class QemuError(SheepError):
    """QEMU refuses a command, for the reason in the message."""


class Monitor:
    """A connection to a QEMU. Not for two tasks at a time."""

    def __init__(self, stream: trio.SocketStream, path: Path) -> None:
        self._stream = stream
        self._path = path
        self._buffer = bytearray()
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
        request = {"execute": command, "arguments": arguments or {}, "id": self._number}
        with self._within(ANSWER_S):
            await self._stream.send_all(json.dumps(request).encode() + b"\n")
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
        """Turn a timeout or a broken connection into MonitorError."""
        try:
            with trio.fail_after(seconds):
                yield
        except trio.TooSlowError as error:
            raise _silent(self._path) from error
        except (trio.BrokenResourceError, trio.ClosedResourceError) as error:
            raise MonitorError(f"the QEMU of {self._path} has ended") from error

    async def _receive(self) -> dict[str, Any]:
        """Return the next message; events are kept, too. Raises MonitorError."""
        while (end := self._buffer.find(b"\n")) < 0:
            data = await self._stream.receive_some()
            if not data or len(self._buffer) > MOST_BYTES:
                raise MonitorError(f"the QEMU of {self._path} has ended")
            self._buffer += data
        line = bytes(self._buffer[:end])
        del self._buffer[: end + 1]
        try:
            message = json.loads(line)
        except ValueError:
            message = None
        if not isinstance(message, dict):
            raise MonitorError(f"{self._path} is not a QEMU monitor (QMP)")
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


def _silent(path: Path) -> SilentError:
    return SilentError(
        f"the QEMU of {path} does not answer: it hangs, or another program is connected"
    )
