"""The parameter `ClientToken`: a retried request creates its resource only once."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import TypeVar

from ebs.api_errors import from_sheepfs
from ebs.resources import Call, Service
from sheepfs.admin.platforms.ebs import client_tokens
from sheepfs.admin.platforms.ebs.client_tokens import ClientToken, TokenReusedError

_T = TypeVar("_T")


def token_of(call: Call) -> ClientToken | None:
    """Return what identifies a request across its retries, if it has a token."""
    parameters = {k: v for k, v in call.parameters.items() if k not in ("ClientToken", "DryRun")}
    text = call.get("ClientToken")
    return ClientToken(call.key, call.action, text, parameters) if text else None


async def make_once(
    service: Service,
    call: Call,
    find: Callable[[int], Awaitable[_T | None]],
    make: Callable[[int], Awaitable[object]],
) -> _T:
    """Run `create_once` with the request's token.

    Raises:
        ApiError: the token was used with other parameters, or its resource is deleted.
        SheepError: it could not be made.
    """
    try:
        return await client_tokens.create_once(service.client, token_of(call), find, make)
    except TokenReusedError as error:
        raise from_sheepfs(error) from error


async def reserve_id(service: Service) -> int:
    """Not used; kept for existing callers. See `client_tokens.reserve_id`."""
    return await client_tokens.reserve_id(service.catalog)
