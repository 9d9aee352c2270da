"""Idempotent creation: a retried request creates its resource only once.

Always holds:
- One transaction reserves the id and stores it with the client's token. The transaction that
  creates the resource consumes the reservation. So at most one resource gets that id, whatever
  fails in between and whichever service gets the retry.
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Awaitable, Callable
from typing import TypeVar

from ebs.api_errors import ApiError
from ebs.resources import Call, Service
from sheepfs.api.ebs_records import TokenRecord
from sheepfs.core.errors import SheepError
from sheepfs.metadata.transactions import Draft

TOKEN_S = 24 * 3600
RESERVED_S = 600
"""Lifetime of a reservation without a client token, which no retry can refer to."""

_T = TypeVar("_T")


async def make_once(
    service: Service,
    call: Call,
    find: Callable[[int], Awaitable[_T | None]],
    make: Callable[[int], Awaitable[object]],
) -> _T:
    """Create the requested resource, or find it if the request is a retry.

    Args:
        find: returns the resource with an id, or None.
        make: makes it under a reserved id.

    Raises:
        ApiError: the token was used with other parameters, or its resource is deleted.
        SheepError: it could not be made.
    """
    item, is_new = await _reserve(service, call)
    made = None if is_new else await find(item)
    if made is not None:
        return made
    # The source may be too new for the cached listing.
    service.cluster.names_changed()
    failed: SheepError | None = None
    try:
        await make(item)
    except SheepError as error:
        # A concurrent duplicate of this request may have finished first.
        failed = error
    made = await find(item)
    if made is not None:
        return made
    if (
        not is_new
        and await service.catalog.store.get(service.catalog.keys.reserved_id(item)) is None
    ):
        raise _mismatch("its resource was deleted")
    raise failed or ApiError("InternalError", "It was deleted just when it was made")


async def reserve_id(service: Service) -> int:
    """Return an id for something that is made at once."""
    catalog = service.catalog
    lease = await catalog.store.grant(RESERVED_S)
    return await catalog.records.commit(lambda draft: catalog.vdis.reserve_id(draft, lease))


async def _reserve(service: Service, call: Call) -> tuple[int, bool]:
    """Return the id for a request, and whether it was reserved just now."""
    catalog, token = service.catalog, call.get("ClientToken")
    if not token:
        return await reserve_id(service), True
    parameters = {k: v for k, v in call.parameters.items() if k not in ("ClientToken", "DryRun")}
    digest = _hash(parameters)
    key = catalog.keys.ebs_tokens + _hash([call.key, call.action, token])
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
        raise _mismatch("it was used with other parameters")
    return record.item, is_new


def _hash(content: object) -> str:
    return hashlib.sha256(json.dumps(content, sort_keys=True).encode()).hexdigest()


def _mismatch(why: str) -> ApiError:
    return ApiError("IdempotentParameterMismatch", f"The client token cannot be used again: {why}")
