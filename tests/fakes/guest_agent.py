"""A stand-in for the QEMU guest agent."""

from __future__ import annotations

import json
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path
from typing import Any

import trio

from sheepfs.runtime.tasks import plain_errors

Answer = Callable[["FakeAgent", trio.SocketStream], Awaitable[None]]


class FakeAgent:
    """Answers as qemu-ga does; `misfortunes` replaces what happens for a command, once."""

    def __init__(self) -> None:
        self.frozen = False
        self.commands: list[str] = []
        self.misfortunes: dict[str, Answer] = {}
        self.greeting = b""
        self.silent = False
        self.clients = 0

    async def serve(self, stream: trio.SocketStream) -> None:
        buffer = b""
        self.clients += 1
        try:
            await stream.send_all(self.greeting)
            async for data in stream:
                *lines, buffer = (buffer + data).split(b"\n")
                for line in lines:
                    await self._answer(stream, json.loads(line.lstrip(b"\xff")))
        except (trio.BrokenResourceError, trio.ClosedResourceError):
            pass
        finally:
            self.clients -= 1

    async def _answer(self, stream: trio.SocketStream, request: dict[str, Any]) -> None:
        command = request["execute"]
        if self.silent:
            return
        if command == "guest-sync-delimited":
            reply = b"\xff" + json.dumps({"return": request["arguments"]["id"]}).encode()
        elif command == "guest-fsfreeze-status":
            reply = json.dumps({"return": "frozen" if self.frozen else "thawed"}).encode()
        else:
            self.commands.append(command.removeprefix("guest-fsfreeze-"))
            count = 2 if self.frozen or command.endswith("freeze") else 0
            self.frozen = command.endswith("-freeze")
            if misfortune := self.misfortunes.pop(command.removeprefix("guest-fsfreeze-"), None):
                await misfortune(self, stream)
                return
            reply = json.dumps({"return": count}).encode()
        await stream.send_all(reply + b"\n")


@asynccontextmanager
async def running(path: Path) -> AsyncIterator[FakeAgent]:
    agent = FakeAgent()
    listener = trio.socket.socket(trio.socket.AF_UNIX)
    await listener.bind(str(path))
    listener.listen()
    with plain_errors():
        async with trio.open_nursery() as nursery:
            serve = partial(trio.serve_listeners, agent.serve, [trio.SocketListener(listener)])
            nursery.start_soon(serve)
            yield agent
            nursery.cancel_scope.cancel()
