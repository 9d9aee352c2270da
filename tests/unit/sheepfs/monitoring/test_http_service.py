"""What the console and the EBS API have in common: an HTTP server."""

from __future__ import annotations

import socket

import pytest
import trio
from starlette.types import Receive, Scope, Send

from fakes.waiting import DEADLINE_S
from sheepfs.monitoring import http_service
from sheepfs.monitoring.http_service import Endpoint


async def test_who_asks_and_takes_nothing_is_let_go(monkeypatch: pytest.MonkeyPatch) -> None:
    """A browser whose download is paused: the disk that it downloads is wanted elsewhere."""
    monkeypatch.setattr(http_service, "STUCK_S", 1)
    is_over = trio.Event()

    async def app(scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] == "lifespan":
            while True:
                await send({"type": (await receive())["type"] + ".complete"})
        async with trio.open_nursery() as nursery:

            async def watch() -> None:
                while (await receive())["type"] != "http.disconnect":
                    pass
                nursery.cancel_scope.cancel()
                is_over.set()

            nursery.start_soon(watch)
            await send({"type": "http.response.start", "status": 200, "headers": []})
            part = {"type": "http.response.body", "body": bytes(1 << 20), "more_body": True}
            while True:
                await send(part)

    async with trio.open_nursery() as nursery:
        (url, *_) = await nursery.start(
            http_service.serve, app, Endpoint("127.0.0.1:0"), trio.sleep_forever
        )
        with socket.create_connection(("127.0.0.1", int(url.rpartition(":")[2]))) as client:
            client.sendall(b"GET / HTTP/1.1\r\nHost: localhost\r\n\r\n")
            with trio.fail_after(DEADLINE_S):
                await is_over.wait()
        nursery.cancel_scope.cancel()
