"""HTTP for the API.

Always holds:
- Unauthenticated requests are cheap: they are small, must arrive within a minute, and are not
  trusted until their signature is checked. For a block, that happens before the body is read.
- Memory is bounded: only a few blocks are in flight at a time.
"""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress

import trio
from starlette.applications import Starlette
from starlette.requests import ClientDisconnect
from starlette.requests import Request as HttpRequest
from starlette.responses import Response
from starlette.routing import Mount
from starlette.types import Receive, Scope, Send
from starlette.websockets import WebSocketClose

from ebs.api import Api
from ebs.api_errors import ApiError, Reply
from ebs.signature import Request, is_block
from sheepfs.admin.platforms.ebs.pending_snapshots import BLOCK

MOST_BYTES = 64 << 10
"""Largest request body, except for blocks."""
MOST_BLOCKS = 16
"""Blocks being received, processed or sent at a time; further requests wait."""
MOST_IGNORED_BYTES = 1 << 20
"""How much of an oversized body is drained: a client still sending might miss the response."""
MOST_REQUESTS = 100
"""Requests processed at a time."""
REQUEST_S = 60


def _head(request: HttpRequest) -> Request:
    """Return a request as it came, without its body."""
    scope = request.scope
    return Request(
        scope["method"],
        scope["raw_path"].decode("latin-1"),
        scope["query_string"].decode("latin-1"),
        [(name.decode("latin-1"), value.decode("latin-1")) for name, value in scope["headers"]],
        b"",
    )


async def _body(request: HttpRequest, most: int) -> bytes:
    """Return a request's body. Raises ApiError: it is too large, or too slow."""
    chunks, size = list[bytes](), 0
    with trio.move_on_after(REQUEST_S) as limit:
        async for chunk in request.stream():
            size += len(chunk)
            if size <= most:
                chunks.append(chunk)
            elif size > MOST_IGNORED_BYTES:
                break
    if limit.cancelled_caught:
        raise ApiError("RequestExpired", f"The request did not come within {REQUEST_S} s")
    if size > most:
        raise ApiError("RequestEntityTooLarge", f"This request is limited to {most} bytes")
    return b"".join(chunks)


class _Application:
    """Carries requests from HTTP to the API, and answers back."""

    def __init__(self, api: Api) -> None:
        self._api = api
        self._requests = trio.CapacityLimiter(MOST_REQUESTS)
        self._blocks = trio.CapacityLimiter(MOST_BLOCKS)

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] != "http":
            await WebSocketClose()(scope, receive, send)
            return
        http = HttpRequest(scope, receive)
        request = _head(http)
        with suppress(ClientDisconnect):
            try:
                # Read before taking a slot, so that slow strangers cannot lock others out.
                request = await self._let_in(http, request)
                async with self._slot(request):
                    if is_block(request):
                        request = request._replace(body=await _body(http, BLOCK))
                    await _send(await self._api.answer(request), scope, receive, send)
            except ApiError as error:
                await _send(self._api.refuse(error, request), scope, receive, send)

    async def _let_in(self, http: HttpRequest, request: Request) -> Request:
        """Read the body or, for a block upload, only authenticate the sender. Raises ApiError."""
        if not is_block(request):
            return request._replace(body=await _body(http, MOST_BYTES))
        try:
            self._api.check_sender(request)
        except ApiError:
            with suppress(ApiError):
                await _body(http, 0)
            raise
        return request

    @asynccontextmanager
    async def _slot(self, request: Request) -> AsyncIterator[None]:
        """Hold a request slot. Raises ApiError if none is free."""
        if request.path != "/":
            async with self._blocks:
                yield
            return
        try:
            self._requests.acquire_nowait()
        except trio.WouldBlock:
            raise ApiError("RequestLimitExceeded", "Too many requests: try again") from None
        try:
            yield
        finally:
            self._requests.release()


async def _send(reply: Reply, scope: Scope, receive: Receive, send: Send) -> None:
    """Send a response; give up if the client reads too slowly."""
    with trio.move_on_after(REQUEST_S):
        await Response(reply.body, reply.status, dict(reply.headers))(scope, receive, send)


def application(api: Api) -> Starlette:
    """Return the API as an ASGI application."""
    return Starlette(routes=[Mount("/", app=_Application(api))])
