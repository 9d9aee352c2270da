"""Reads forms, with a timeout and a size limit, and only from the console's own pages."""

from __future__ import annotations

import hmac
from collections.abc import Mapping
from contextlib import aclosing
from urllib.parse import parse_qsl, urlsplit

import trio
from starlette.requests import Request

from console.logins import Login
from sheepfs.core.errors import UsageError

MOST_BYTES = 16 << 10
"""Of a form."""
MOST_FIELDS = 20
FORM_S = 10.0


def is_own(token: str, login: Login) -> bool:
    """Return whether a CSRF token belongs to this login."""
    return hmac.compare_digest(token.encode(), login.token.encode())


def demand_right(token: str, login: Login) -> None:
    """Require a valid CSRF token and a user who may write (UsageError)."""
    if not is_own(token, login):
        raise UsageError("this page was too old, and nothing was changed: try again")
    demand_writer(login)


def demand_writer(login: Login) -> None:
    """Require a user who may write (UsageError)."""
    if not login.may_write:
        raise UsageError(f"{login.name} is a read-only user")


def demand_own_site(request: Request) -> None:
    """Refuse cross-origin requests (UsageError)."""
    origin = request.headers.get("origin")
    if origin is not None and urlsplit(origin).netloc != request.headers.get("host"):
        raise UsageError("this form came from another site, so nothing was changed")


async def read_form(request: Request, most_fields: int = MOST_FIELDS) -> Mapping[str, str]:
    """Read a form (UsageError)."""
    demand_own_site(request)
    body = bytearray()
    with trio.move_on_after(FORM_S) as limit:
        async with aclosing(request.stream()) as stream:
            async for chunk in stream:
                body += chunk
                if len(body) > MOST_BYTES:
                    raise UsageError("the form is too large")
    if limit.cancelled_caught:
        raise UsageError("the form took too long to arrive: try again")
    try:
        found = parse_qsl(body.decode(), keep_blank_values=True, max_num_fields=most_fields)
    except ValueError as error:
        raise UsageError("the form cannot be read") from error
    return dict(found)
