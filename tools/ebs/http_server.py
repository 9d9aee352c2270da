"""HTTP for the API.

Always holds:
- What strangers send costs little: it is small, comes within a minute, and is nobody's until its
  signature was checked. Of a block that is done before it is read.
- Memory is bounded however many blocks come and go: only a few are here at the same time.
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
from ebs.pending import BLOCK
from ebs.signature import Request, is_block

MOST_BYTES = 64 << 10
"""Of a request's body, if that is no block."""
MOST_BLOCKS = 16
"""That are read, worked on or sent at the same time; who brings or wants another one waits."""
MOST_IGNORED_BYTES = 1 << 20
"""So much of one that is too large is read: who still sends might not see the answer."""
MOST_REQUESTS = 100
"""That are worked on at the same time."""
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
        raise ApiError("RequestEntityTooLarge", f"This request has up to {most} bytes")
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
                # Before it has a slot: strangers who send slowly must not keep others out.
                request = await self._let_in(http, request)
                async with self._slot(request):
                    if is_block(request):
                        request = request._replace(body=await _body(http, BLOCK))
                    await _send(await self._api.answer(request), scope, receive, send)
            except ApiError as error:
                await _send(self._api.refuse(error, request), scope, receive, send)

    async def _let_in(self, http: HttpRequest, request: Request) -> Request:
        """Read a request; of one that brings a block, only who sends it. Raises ApiError."""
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
        """Have a place among the requests under way. Raises ApiError: there is none."""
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
    """Send an answer, unless it is not taken for too long."""
    with trio.move_on_after(REQUEST_S):
        await Response(reply.body, reply.status, dict(reply.headers))(scope, receive, send)


def application(api: Api) -> Starlette:
    """Return the API as an ASGI application."""
    return Starlette(routes=[Mount("/", app=_Application(api))])
