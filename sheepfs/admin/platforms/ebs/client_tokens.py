"""Idempotent creation: a retried request creates its resource only once.

Always holds:
- One transaction reserves the id and stores it with the client's token. The transaction that
  creates the resource consumes the reservation. So at most one resource gets that id, whatever
  fails in between and whichever service gets the retry.
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass
from typing import TypeVar

from sheepfs.admin.base.client import Client, with_catalog
from sheepfs.admin.platforms.ebs.records import TokenRecord
from sheepfs.core.errors import ConflictError, SheepError
from sheepfs.metadata.catalog import Catalog
from sheepfs.metadata.transactions import Draft

TOKEN_S = 24 * 3600
RESERVED_S = 600
"""Lifetime of a reservation without a client token, which no retry can refer to."""

_T = TypeVar("_T")


class TokenReusedError(ConflictError):
    """A client token was used with other parameters, or what it created is deleted."""

    def __init__(self, why: str) -> None:
        super().__init__(f"The client token cannot be used again: {why}")


@dataclass(frozen=True, slots=True)
class ClientToken:
    """Identifies a request across its retries, for `TOKEN_S`."""

    user: str
    action: str
    token: str
    """Chosen by the client; unique for one user and action."""
    parameters: Mapping[str, object]
    """As JSON can hold them. A retry must have the same."""


async def create_once(
    client: Client,
    token: ClientToken | None,
    find: Callable[[int], Awaitable[_T | None]],
    make: Callable[[int], Awaitable[object]],
) -> _T:
    """Create a VDI or snapshot, or find it if the request is a retry.

    Args:
        token: None: the request cannot be a retry.
        find: returns the resource with an id, or None.
        make: makes it under a reserved id.

    Raises:
        TokenReusedError: the token was used with other parameters, or its resource is deleted.
        SheepError: it could not be made.
    """
    catalog = client.catalog
    item, is_new = await _reserve(catalog, token) if token else (await reserve_id(catalog), True)
    made = None if is_new else await find(item)
    if made is not None:
        return made
    # The source may be too new for the cached listing.
    client.on_change()
    failed: SheepError | None = None
    try:
        await make(item)
    except SheepError as error:
        # A concurrent duplicate of this request may have finished first.
        failed = error
    made = await find(item)
    if made is not None:
        return made
    if not is_new and await catalog.store.get(catalog.keys.reserved_id(item)) is None:
        raise TokenReusedError("its resource was deleted")
    raise failed or SheepError("It was deleted just when it was made")


@with_catalog
async def reserve_id(catalog: Catalog) -> int:
    """Return an id for something that is made at once."""
    lease = await catalog.store.grant(RESERVED_S)
    return await catalog.records.commit(lambda draft: catalog.vdis.reserve_id(draft, lease))


async def _reserve(catalog: Catalog, token: ClientToken) -> tuple[int, bool]:
    """Return the id for a request, and whether it was reserved just now."""
    digest = _hash(dict(token.parameters))
    key = catalog.keys.ebs_tokens + _hash([token.user, token.action, token.token])
    found = await catalog.records.get(key, TokenRecord)
    lease = 0 if found else await catalog.store.grant(TOKEN_S)

    async def decide(draft: Draft) -> tuple[TokenRecord, bool]:
        there = await draft.get(key, TokenRecord)
        if there is not None:
            return there, False
        record = TokenRecord(await catalog.vdis.reserve_id(draft, lease), digest)
        draft.put(key, record, lease)
        return record, True

    record, is_new = (found, False) if found else await catalog.records.commit(decide)
    if record.parameters != digest:
        raise TokenReusedError("it was used with other parameters")
    return record.item, is_new


def _hash(content: object) -> str:
    return hashlib.sha256(json.dumps(content, sort_keys=True).encode()).hexdigest()
